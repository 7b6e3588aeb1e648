//! The report as one HTML page without external resources.

use m2t_run_files::RecipeRecord;
use m2t_run_files::charts::{CHART, ELEMENTS, STYLE, WORDS};
use serde_json::{Value, json};

use super::axes::Axis;
use super::charts::Medium;
use super::pictures::Pictures;
use super::run::RunReport;
use super::table::ResultTable;
use super::{charts, facts, ranking};

const SCRIPTS: [&str; 4] = [ELEMENTS, WORDS, CHART, include_str!("report.js")];

pub(super) fn page(runs: &[RunReport], pictures: &Pictures, axis: Axis) -> String {
    let with_recipe = runs
        .iter()
        .filter_map(|run| Some((&run.name, run.recipe.as_ref()?.public())));
    let (names, recipes): (Vec<_>, Vec<_>) = with_recipe.unzip();
    let data = json!({
        "runs": runs.iter().map(run).collect::<Value>(),
        "charts": charts::of(runs, Medium::Page),
        "axis": axis,
        "scales": Axis::scales(runs),
        "rankings": ranking::of(runs),
        "results": ResultTable::of(runs).cells(),
        "overview": facts::overview(runs),
        "facts": facts::rows(runs),
        "recipes": { "names": names, "differences": RecipeRecord::differences(&Vec::from_iter(&recipes)) },
        "features": pictures.features,
        "views": pictures.views,
        "masks": pictures.masks,
        "version": env!("CARGO_PKG_VERSION"),
    });

    // The modules become one.
    let lines = SCRIPTS.iter().flat_map(|script| script.split_inclusive('\n'));
    let script: String = lines.filter(|line| !line.starts_with("import ")).collect();
    include_str!("report.html")
        .replace("{{style}}", STYLE)
        .replace("{{script}}", &script)
        // No text of a run can end the element.
        .replace("{{data}}", &data.to_string().replace('<', r"\u003c"))
}

fn run(run: &RunReport) -> Value {
    let quality = run.quality();
    let judgement = quality.judgement(run.stage());
    json!({
        "name": run.name,
        "summary": facts::summary(run),
        "verdicts": judgement.verdicts,
        "comparison": judgement.comparison,
        "miou_comparison": judgement.miou_comparison,
        "worth": quality.worth(run.stage()),
        "copies": quality.copies(),
        "regroups": run.regroups,
        "branch": run.branch.as_ref().map(|point| json!({"step": point.step, "parent": point.parent})),
        "warnings": run.warnings.sentences(),
    })
}
