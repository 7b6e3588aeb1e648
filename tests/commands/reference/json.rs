//! Generates the page on JSON output, for authors of programs that read it.

use std::fmt::Write;
use std::path::Path;

use anyhow::Result;

use super::types::{Described, describe};

/// Example of a status, with every field.
pub(super) const STATUS: &str = include_str!("../../../docs/status.json");

const HEAD: &str = "\
<!-- Made by `cargo xtask reference` from the types that are written; do not edit. -->

# JSON output

These formats are for programs. Within a major version, fields may be added but not renamed or removed, so a
program should ignore fields that it does not know. Numbers have enough digits to read back to the same bits. A
file whose name ends in `.jsonl` has one object per line.
";

const STATUS_TEXT: &str = "\
`m2t status --json` prints the status as one line. With `--watch` it prints a new line after each change. Of a run
that has stopped or finished, `m2t status RUN --json` has `phase`, `reason`, `verdicts`, `comparison`, `miou_comparison`, `closeness`,
`mismatches` and the `step` of its newest checkpoint. The web page serves the status at `/api/status`. In gRPC it is the message `m2t.v1.RunStatus`.";
const LOG_TEXT: &str = "\
With `--log json` or `M2T_LOG=json`, `m2t-coordinator`, `m2t-worker` and `m2t-trainer` write each log line as an
object. A worker's log includes the lines of its trainers.

| field | type | meaning |
| --- | --- | --- |
| `time` | text | Time in UTC (RFC 3339). |
| `level` | text | `error`, `warn`, `info`, `debug` or `trace`. `RUST_LOG` sets the lowest level that is written. |
| `program` | text | Name of the program. |
| `message` | text | The message. |
| `run` | text; may be absent | Name of the experiment, once it is known. |
| `generation` | whole number; may be absent | Current generation of the process, or the generation that an event is about. |
| `step` | whole number; may be absent | Current step. |
| `machine` | text; may be absent | Name of the machine, in lines of workers and trainers. |
| `device` | whole number; may be absent | Index of the device, in lines of trainers. |
| `ranks` | array of whole number; may be absent | Ranks that the device hosts, in lines of trainers. |
| `kind` | text; may be absent | Kind of the event, as in `events.jsonl`, in lines of the coordinator; also `stopping` and `waiting`. `unformatted` marks what a trainer printed outside its log. |
";

/// A section of the page: title, introduction, and types (source file and name), outermost first.
type Part = (
    &'static str,
    &'static str,
    &'static [(&'static str, &'static str)],
);

const PARTS: [Part; 5] = [
    (
        "The status",
        STATUS_TEXT,
        &[
            ("common/src/protocol/status.rs", "Status"),
            ("common/src/protocol/status.rs", "PhaseName"),
            ("common/src/protocol/status.rs", "PauseCause"),
            ("common/src/protocol/status.rs", "MachineStatus"),
            ("common/src/protocol/status.rs", "MachineActivity"),
            ("common/src/protocol/status.rs", "LostMachine"),
            ("common/src/protocol/gpu.rs", "GpuNetwork"),
            ("common/src/protocol/status.rs", "DeviceStatus"),
            ("common/src/protocol/report.rs", "LoaderStage"),
            ("common/src/protocol/pace.rs", "StepTimes"),
            ("common/src/protocol/pace.rs", "Goodput"),
            ("common/src/protocol/pace.rs", "Traffic"),
            ("common/src/protocol/status.rs", "RunProgress"),
            ("common/src/protocol/report.rs", "CheckpointReport"),
            ("common/src/protocol/report.rs", "CheckpointCost"),
            ("common/src/protocol/status.rs", "WorkAtRisk"),
            ("common/src/protocol/status.rs", "MirrorStatus"),
            ("common/src/protocol/status.rs", "VerificationStatus"),
            ("common/src/protocol/verification.rs", "MismatchReport"),
            ("common/src/protocol/report.rs", "TeacherPass"),
            ("common/src/quality/evaluation.rs", "EvaluationLine"),
            ("common/src/recipe/run_config.rs", "EncoderKind"),
            ("common/src/quality/evaluation.rs", "Method"),
            ("common/src/recipe/run_config.rs", "KnnSettings"),
            ("common/src/quality/evaluation.rs", "AccuracyContext"),
            ("common/src/quality/evaluation/head_test.rs", "HeadTest"),
            ("common/src/quality/evaluation/head_test.rs", "HeadChoice"),
            ("common/src/quality/evaluation/outcomes.rs", "Outcomes"),
            ("common/src/quality/evaluation/segmentation.rs", "Segmentation"),
            ("common/src/quality/verdict.rs", "Verdict"),
            ("common/src/quality/verdict.rs", "VerdictKind"),
            ("common/src/quality/verdict/comparison.rs", "Comparison"),
            ("common/src/quality/verdict/comparison.rs", "Change"),
            ("common/src/quality/verdict/comparison.rs", "Figure"),
            ("common/src/quality/verdict/closeness.rs", "Closeness"),
            ("common/src/quality/verdict/closeness.rs", "Approach"),
            ("common/src/protocol/status.rs", "RunEvent"),
        ],
    ),
    (
        "`metrics.jsonl`",
        "One line per committed step, in the output folder. If a run resumes from a checkpoint, the lines of later \
         steps are removed, and written again when the steps are repeated. A step has no line if its \
         [report was lost](operating.md#what-an-audit-proves).",
        &[
            ("common/run-files/src/metrics.rs", "MetricsLine"),
            ("common/run-files/src/metrics.rs", "RegroupPhases"),
        ],
    ),
    (
        "`events.jsonl`",
        "One line per event, in the output folder. Lines are never removed.",
        &[
            ("common/run-files/src/events.rs", "LoggedEvent"),
            ("common/run-files/src/events.rs", "Severity"),
        ],
    ),
    (
        "`evaluations.jsonl`",
        "One line per evaluation result, in the output folder: an [`EvaluationLine`](#evaluationline).",
        &[],
    ),
    (
        "`results.jsonl`",
        "One line per [result](evaluation.md#the-table-of-results) that a command has measured, in the output folder of the encoder's run. \
         `m2t metrics RUN --results` prints these and the run's own.",
        &[("common/run-files/src/results.rs", "ResultRecord")],
    ),
];

pub(super) fn page(root: &Path) -> Result<String> {
    let mut text = HEAD.to_owned();
    for (title, first, types) in PARTS {
        // Writing to a String cannot fail.
        let _ = write!(text, "\n## {title}\n\n{first}\n");
        for (path, name) in types {
            append(&mut text, &describe(root, path, name)?);
        }
        if title == "The status" {
            text.push_str("\n[status.json](status.json) is an example with every field.\n");
        }
    }
    let _ = write!(text, "\n## Lines of the log\n\n{LOG_TEXT}");
    Ok(text)
}

/// Returns the documented fields of the status as pairs of type and field.
pub(super) fn names_of_status(root: &Path) -> Result<Vec<(String, String)>> {
    let mut names = Vec::new();
    for (path, name) in PARTS[0].2 {
        let described = describe(root, path, name)?;
        let fields = described.entries.iter().filter(|entry| entry.kind.is_some());
        names.extend(fields.map(|entry| (described.name.clone(), entry.name.clone())));
    }
    Ok(names)
}

fn append(text: &mut String, described: &Described) {
    let Described { name, doc, entries } = described;
    let _ = write!(text, "\n### {name}\n\n{doc}\n\n");
    let is_structure = entries.iter().any(|entry| entry.kind.is_some());
    text.push_str(if is_structure {
        "| field | type | meaning |\n| --- | --- | --- |\n"
    } else {
        "| text | meaning |\n| --- | --- |\n"
    });
    for entry in entries {
        let kind = entry
            .kind
            .as_ref()
            .map_or_else(String::new, |kind| format!(" {kind} |"));
        let _ = writeln!(
            text,
            "| `{}` |{kind} {} |",
            entry.name,
            entry.doc.replace('|', "\\|")
        );
    }
}
