//! The report as one HTML page without external resources.

use m2t_common::Step;
use m2t_run_files::{RecipeRecord, charts};
use serde_json::{Value, json};

use super::facts;
use super::pictures::Pictures;
use super::run::RunReport;

/// Marks a page as a report, which `m2t report` may replace.
pub(super) const GENERATOR: &str = r#"<meta name="generator" content="m2t report">"#;
const SCRIPTS: [&str; 4] = [
    charts::ELEMENTS,
    charts::WORDS,
    charts::CHART,
    include_str!("report.js"),
];

pub(super) fn page(runs: &[RunReport], pictures: &Pictures) -> String {
    let with_recipe = runs
        .iter()
        .filter_map(|run| Some((&run.name, run.recipe.as_ref()?)));
    let (names, recipes): (Vec<_>, Vec<_>) = with_recipe.unzip();
    let data = json!({
        "runs": runs.iter().map(run).collect::<Value>(),
        "facts": facts::rows(runs),
        "recipes": { "names": names, "differences": RecipeRecord::differences(&recipes) },
        "features": pictures.features,
        "views": pictures.views,
        "version": env!("CARGO_PKG_VERSION"),
    });

    // The modules become one.
    let lines = SCRIPTS.iter().flat_map(|script| script.split_inclusive('\n'));
    let script: String = lines.filter(|line| !line.starts_with("import ")).collect();
    include_str!("report.html")
        .replace("{{generator}}", GENERATOR)
        .replace("{{style}}", charts::STYLE)
        .replace("{{script}}", &script)
        // No text of a run can end the element.
        .replace("{{data}}", &data.to_string().replace('<', r"\u003c"))
}

fn run(run: &RunReport) -> Value {
    let own = run
        .own_evaluations()
        .map(|line| (run.kind(line), line.step.0, line.top1));
    let level = run.baseline().into_iter();
    let level = level.flat_map(|(name, top1)| [0, run.last_step].map(|step| (name.clone(), step, top1)));
    let evaluations = own
        .chain(level)
        .map(|(kind, step, top1)| json!({ "kind": kind, "step": step, "top1": top1 }));

    let quality = run.quality();
    json!({
        "name": run.name,
        "distils": run.distils(),
        "summary": facts::summary(run),
        "series": run.series.columns(Step(0)),
        "evaluations": evaluations.collect::<Value>(),
        "verdicts": quality.verdicts(run.stage()),
        "comparison": quality.comparison(run.stage()),
        "worth": quality.worth(run.stage()),
        "copies": quality.copies(),
        "regroups": run.regroups,
        "warnings": run.warnings.sentences(),
    })
}
