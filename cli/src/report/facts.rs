//! The tables of facts, with a column per run. They name no file and no machine.

use std::time::Duration;

use itertools::Itertools;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::recipe::EncoderKind;
use m2t_common::{counted, some_of, span};
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::imported::ImportRecord;
use m2t_run_files::results::ResultRecord;

use super::run::{RunReport, weights_name};
use crate::table::{shares, short, utc};

/// Computes one fact of a run. `None` if unknown.
type Fact = fn(&RunReport) -> Option<String>;

type Row = (&'static str, Vec<Option<String>>);

/// What a comparison shows below the accuracies.
const COSTS: [(&str, Fact); 2] = [
    ("Training time", |run| {
        seconds(run.stepping_seconds).filter(|_| run.stepping_seconds > 0.0)
    }),
    ("Steps", steps),
];
/// What it shows above the recipe keys, if the runs differ in it.
const SETTINGS: [(&str, Fact); 5] = [
    ("Method", method),
    ("Branch of", branch_of),
    ("Initial weights", |run| match ImportRecord::of(&run.folder) {
        Some(record) => Some(weights_name(&record.source, &record.blake3)),
        None if run.full_recipe()?.is_from_weights() => Some("pretrained".to_owned()),
        None => Some("random".to_owned()),
    }),
    ("Distilled from", distilled_from),
    ("Data", |run| {
        let n_images = run.account.as_ref()?.n_samples;
        Some(format!(
            "{n_images} images, fingerprint {:.8}",
            run.fingerprint()?
        ))
    }),
];

const FACTS: [(&str, Fact); 32] = [
    ("Segmentation mIoU", |run| {
        run.quality().accuracy(Method::Segmentation)
    }),
    ("Result", |run| compared(run, "result")),
    ("Baseline", |run| compared(run, "baseline")),
    ("Frozen teacher", |run| compared(run, "teacher")),
    ("k-NN accuracy", |run| run.quality().accuracy(Method::Knn)),
    ("Probe accuracy", |run| run.quality().accuracy(Method::Probe)),
    ("Online linear probe", |run| {
        run.quality().accuracy(Method::Online)
    }),
    ("Linear evaluation", |run| {
        Some(run.linear_results().map(linear).join(" · ")).filter(|all| !all.is_empty())
    }),
    ("Held out", |run| run.quality().context()),
    ("Features", |run| run.quality().features()),
    ("Recipe", |run| Some(run.full_recipe()?.public_name().to_owned())),
    ("Recipe digest", |run| Some(short(&run.full_recipe()?.digest().0))),
    ("Encoder", encoder),
    ("Branch of", branch_of),
    ("Initial weights", initial_weights),
    ("Distilled from", distilled_from),
    ("World", world),
    ("Data", data),
    ("Steps", steps),
    ("State", state),
    ("Time", time),
    ("Loss, first and last", losses),
    ("Speed", speed),
    ("Goodput", |run| {
        run.account.as_ref()?.goodput.as_ref().map(shares::goodput)
    }),
    ("Elastic batches", elastic_steps),
    ("Evaluations", evaluations),
    ("Regroups", regroups),
    ("Machines", machines),
    ("Checkpoints", checkpoints),
    ("Mismatches", mismatches),
    ("Replaced files", |run| {
        Some(run.account.as_ref()?.replaced.len().to_string())
    }),
    ("Final state digest", |run| {
        run.events.state_digest.as_deref().map(short)
    }),
];

/// Returns the facts that are known of any run.
pub(super) fn rows(runs: &[RunReport]) -> Vec<Row> {
    known(&FACTS, runs)
}

/// Returns the rows of the table that compares the runs, except for accuracies and recipe keys.
pub(super) fn overview(runs: &[RunReport]) -> Vec<Row> {
    let mut settings = known(&SETTINGS, runs);
    settings.retain(|(_, values)| !values.iter().all_equal());
    [known(&COSTS, runs), settings].concat()
}

fn known(facts: &[(&'static str, Fact)], runs: &[RunReport]) -> Vec<Row> {
    let row = |(name, of): &(_, Fact)| (*name, runs.iter().map(of).collect_vec());
    let mut rows = facts.iter().map(row).collect_vec();
    rows.retain(|(_, values)| values.iter().any(Option::is_some));
    rows
}

pub(super) fn summary(run: &RunReport) -> String {
    let loss = run.last_loss.map(|loss| format!("loss {loss:.4}"));
    let method = Method::leading(&run.evaluations);
    let label = method.label();
    let course = run
        .quality()
        .accuracy(method)
        .map(|course| format!("{label} {course}"));
    let against = compared(run, "result").zip(compared(run, "baseline"));
    let against = against.map(|(result, baseline)| format!("{label} {result} · baseline {baseline}"));
    let quality = against
        .or(course)
        .or_else(|| best(run))
        .or_else(|| run.quality().features());

    let mut mismatches = run.account.iter().flat_map(|account| &account.mismatches);
    let doubt = mismatches
        .find(|mismatch| mismatch.is_open)
        .map(|open| format!("the steps after {} are in doubt", open.counts));

    // Of several, none is the run's.
    let of_teacher = run
        .linear_results()
        .filter(|record| record.evaluation.encoder == EncoderKind::Teacher);
    let linear = of_teacher.exactly_one().ok();
    let linear = linear.map(|record| {
        format!(
            "linear evaluation {:.1} % on {}",
            100.0 * record.evaluation.top1,
            record.data
        )
    });

    [doubt, quality, linear, steps(run), state(run), loss]
        .iter()
        .flatten()
        .join(" · ")
}

/// Returns a row of the comparison with what the run began with.
fn compared(run: &RunReport, row: &str) -> Option<String> {
    let rows = run.quality().judgement(run.stage()).leading()?.rows();
    rows.into_iter()
        .find_map(|(name, text)| (name == row).then_some(text))
}

fn linear(record: &ResultRecord) -> String {
    let ResultRecord {
        data,
        protocol,
        evaluation,
        ..
    } = record;
    format!(
        "{:.1} % on {} images at step {} ({data}: {protocol})",
        100.0 * evaluation.top1,
        evaluation.n_images,
        evaluation.step
    )
}

fn method(run: &RunReport) -> Option<String> {
    let recipe = run.full_recipe()?;
    Some(match recipe.training.linear {
        Some(_) => "linear evaluation".to_owned(),
        None => recipe.method().to_string(),
    })
}

fn mismatches(run: &RunReport) -> Option<String> {
    let all = &run.account.as_ref()?.mismatches;
    let mut shown = all.iter().map(|one| match one.is_open {
        true => format!(
            "at step {}; the steps after {} are in doubt",
            one.step, one.counts
        ),
        false => format!("at step {}; the steps up to {} were kept", one.step, one.counts),
    });
    Some(shown.join(" · ")).filter(|text| !text.is_empty())
}

fn encoder(run: &RunReport) -> Option<String> {
    let [arch, channels, pixels, dtype] = ["arch", "channels", "pixels", "dtype"].map(|key| run.key(key));
    Some(format!(
        "{}, {} channels, {} pixels, {}",
        arch?, channels?, pixels?, dtype?
    ))
}

fn branch_of(run: &RunReport) -> Option<String> {
    Some(run.branch.as_ref()?.to_string())
}

fn initial_weights(run: &RunReport) -> Option<String> {
    let record = ImportRecord::of(&run.folder)?;
    Some(with_licence(
        &weights_name(&record.source, &record.blake3),
        &record.licence,
    ))
}

fn distilled_from(run: &RunReport) -> Option<String> {
    let recipe = run.full_recipe()?;
    let name = weights_name(&recipe.inputs.teacher, &recipe.training.distill.as_ref()?.digest);
    Some(with_licence(&name, &recipe.inputs.teacher_licence))
}

fn with_licence(name: &str, licence: &str) -> String {
    match licence {
        "" => format!("{name}, licence not stated"),
        _ => format!("{name}, licence {licence}"),
    }
}

fn world(run: &RunReport) -> Option<String> {
    let world = run.number("world")?;
    let batch = run.number("batch")?;
    let each = batch.checked_div(world)?;
    let ranks = counted(world, "rank");
    Some(format!("{ranks} × {each} images = {batch} per step"))
}

fn data(run: &RunReport) -> Option<String> {
    let n_images = run.account.as_ref()?.n_samples;
    let n_steps = run.steps_per_epoch()?;
    let kept_out = run.number("kept_out").filter(|n| *n > 0);
    let kept_out = kept_out.map_or_else(String::new, |n| format!(", {n} of them kept out of training"));
    Some(format!("{n_images} images{kept_out}, {n_steps} steps per epoch"))
}

fn steps(run: &RunReport) -> Option<String> {
    let done = run.last_step;
    let Some(per_epoch) = run.steps_per_epoch() else {
        return (done > 0).then(|| format!("{done} steps"));
    };

    let stretch = run.account.as_ref().and_then(|account| account.stretches.last());
    let total = stretch
        .map(|stretch| stretch.last.0)
        .or_else(|| run.number("steps"))
        .or_else(|| run.number("epochs")?.checked_mul(per_epoch))?;
    let epochs = done as f64 / per_epoch as f64;
    Some(format!("{done} of {total} steps, {epochs:.1} epochs"))
}

fn state(run: &RunReport) -> Option<String> {
    Some(match run.events.ending.as_ref() {
        Some((kind, _)) if kind == "run_finished" => "finished".to_owned(),
        Some((kind, _)) if kind == "run_stopped" => "stopped".to_owned(),
        Some(_) => format!("failed; {} has the reason", m2t_run_files::EVENTS),
        None if run.events.span.is_some() => "running or interrupted".to_owned(),
        None => return None,
    })
}

fn time(run: &RunReport) -> Option<String> {
    let (first, last) = run.events.span?;
    let began = utc(first);
    let all = span(Duration::from_millis(last - first));
    let day = began.date();
    let (hour, minute, _) = began.as_hms();
    let stepping = seconds(run.stepping_seconds)?;
    Some(format!(
        "{all} from {day} {hour:02}:{minute:02} UTC; {stepping} in steps"
    ))
}

fn losses(run: &RunReport) -> Option<String> {
    Some(format!("{:.4} → {:.4}", run.first_loss?, run.last_loss?))
}

fn speed(run: &RunReport) -> Option<String> {
    let speed = run.number("batch")? as f64 * run.n_steps as f64 / run.stepping_seconds;
    let waiting = 100.0 * run.waiting_seconds / run.stepping_seconds;
    speed
        .is_finite()
        .then(|| format!("{speed:.1} images/s, {waiting:.1} % waiting for data"))
}

fn elastic_steps(run: &RunReport) -> Option<String> {
    let spans = &run.account.as_ref()?.ledger.spans;
    let elastic = spans.iter().filter(|span| span.placement.is_elastic());
    let lengths = elastic.map(|span| span.upto.0.saturating_sub(span.from.0));
    let n_steps = lengths.reduce(u64::saturating_add)?;
    Some(format!("in {}", counted(n_steps, "step")))
}

fn accuracy(run: &RunReport, line: &EvaluationLine) -> String {
    format!(
        "{} {:.1} % at step {}",
        run.kind(line),
        line.score() * 100.0,
        line.step
    )
}

fn best(run: &RunReport) -> Option<String> {
    run.own_evaluations()
        .max_by(|a, b| a.score().total_cmp(&b.score()))
        .map(|line| accuracy(run, line))
}

fn evaluations(run: &RunReport) -> Option<String> {
    let n = run.evaluations.len();
    let best = best(run)?;
    let last = run.own_evaluations().last()?;
    Some(format!(
        "{n}, on {} images; best: {best}; last: {}",
        last.n_images,
        accuracy(run, last)
    ))
}

fn regroups(run: &RunReport) -> Option<String> {
    let measured = run.regroups.iter().filter_map(|regroup| regroup.seconds);
    Some(match (run.regroups.len(), measured.clone().count()) {
        (n, 0) => n.to_string(),
        (n, some) => format!("{n}; {some} of them took {}", seconds(measured.sum())?),
    })
}

fn machines(run: &RunReport) -> Option<String> {
    let spans = &run.account.as_ref()?.ledger.spans;
    let devices = spans.iter().flat_map(|span| &span.placement.devices);
    let n_machines = devices.map(|placed| &placed.device.machine).unique().count();
    let at_the_end = counted(spans.last()?.placement.devices.len() as u64, "device");
    Some(format!("{n_machines} in all; {at_the_end} at the end"))
}

fn checkpoints(run: &RunReport) -> Option<String> {
    let names = CheckpointFolder::of(&run.folder).list().ok()?.own();
    let kept = some_of(names.iter().rev());
    Some(format!("{} written; kept: {kept}", run.events.n_checkpoints))
}

fn seconds(seconds: f64) -> Option<String> {
    Duration::try_from_secs_f64(seconds).ok().map(span)
}
