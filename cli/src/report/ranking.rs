//! Which of several runs is measurably better, for each data set and protocol. Only results that share both are ranked.

use itertools::Itertools;
use m2t_common::quality::evaluation::{Difference, EvaluationLine, Method};
use serde::Serialize;

use super::run::RunReport;
use super::table::Column;

/// All runs on one data set by one protocol.
#[derive(Serialize)]
pub(super) struct Ranking {
    pub(super) title: String,
    /// For each run, its accuracy and its distance from the best one.
    pub(super) cells: Vec<Option<String>>,
    /// The runs that are measurably better than all that they can be compared with.
    pub(super) winners: Vec<usize>,
    pub(super) findings: Vec<Finding>,
}

#[derive(Serialize)]
pub(super) struct Finding {
    pub(super) text: String,
    /// Whether a run is measurably better than another.
    is_decided: bool,
}

/// The newest result of a run in one column.
#[derive(Clone, Copy)]
struct Entry<'a> {
    /// Among the report's runs.
    place: usize,
    run: &'a RunReport,
    line: &'a EvaluationLine,
}

/// Returns a ranking for each column of the table, by method.
pub(super) fn of(runs: &[RunReport]) -> Vec<Ranking> {
    let methods = [
        Method::Segmentation,
        Method::Knn,
        Method::Probe,
        Method::Linear,
        Method::Online,
    ];
    let mut rankings = methods
        .into_iter()
        .flat_map(|method| Ranking::by(method, runs))
        .collect_vec();
    if let Some((first, text)) = rankings.first_mut().zip(different_methods(runs)) {
        first.findings.insert(
            0,
            Finding {
                text,
                is_decided: false,
            },
        );
    }
    rankings
}

/// A setting may have made the automatic recipe choose another method, which a sweep must not take for the setting's effect.
fn different_methods(runs: &[RunReport]) -> Option<String> {
    let recipes = runs
        .iter()
        .filter_map(|run| Some((&run.name, run.full_recipe()?)));
    let trained = recipes
        .filter(|(_, recipe)| recipe.training.linear.is_none())
        .collect_vec();
    if trained.iter().map(|(_, recipe)| recipe.method()).all_equal() {
        return None;
    }

    let mut each = trained
        .iter()
        .map(|(name, recipe)| format!("{name} uses {}", recipe.method()));
    Some(format!("the training methods differ: {}", each.join("; ")))
}

pub(super) fn title(method: Method) -> &'static str {
    match method {
        Method::Knn => "k-NN accuracy",
        Method::Probe => "linear probe",
        Method::Linear => "linear evaluation",
        Method::Segmentation => "segmentation mIoU",
        Method::Online => "online linear probe",
    }
}

impl Ranking {
    fn by(method: Method, runs: &[RunReport]) -> Vec<Self> {
        let results = runs.iter().flat_map(RunReport::final_results);
        let columns = Column::all(results.filter(|record| record.evaluation.method == method));
        let groups = columns.iter().map(|column| entries(column, runs)).collect_vec();

        let mut rankings = Vec::new();
        for (column, group) in columns.iter().zip(&groups) {
            let mut ranking = Self {
                title: title(method).to_owned(),
                cells: vec![None; runs.len()],
                winners: Vec::new(),
                findings: Vec::new(),
            };
            if columns.len() > 1 || method == Method::Linear {
                ranking.title += &format!(" ({}: {})", column.data, column.protocol);
            }
            ranking.add(group);
            rankings.push(ranking);
        }

        let n_evaluated = groups.iter().flatten().map(|entry| entry.place).unique().count();
        if let Some(first) = rankings
            .first_mut()
            .filter(|_| groups.iter().all(|group| group.len() < n_evaluated))
        {
            let names = groups.iter().map(|group| names(group)).unique().join(" / ");
            first.findings.push(Finding {
                text: format!(
                    "not comparable, because the images or the evaluation's settings differ: {names}"
                ),
                is_decided: false,
            });
        }
        rankings
    }

    /// `group` begins with its most accurate run.
    fn add(&mut self, group: &[Entry<'_>]) {
        let Some((leader, others)) = group.split_first() else {
            return;
        };
        self.cells[leader.place] = Some(leader.cell(None));
        if others.is_empty() {
            return;
        }

        // The leader was picked for its accuracy, so chance had a try with every pair.
        let n_pairs = group.len() * others.len() / 2;
        let mut beaten = Vec::new();
        let mut close = Vec::new();
        for other in others {
            let difference = other.line.difference_from(leader.line);
            self.cells[other.place] = Some(other.cell(difference));
            if difference.is_some_and(|difference| difference.is_measurable(n_pairs)) {
                beaten.push(*other);
            } else {
                close.push(*other);
            }
        }

        let name = &leader.run.name;
        let caveat = leader.caveat();
        let text = match caveat {
            _ if beaten.is_empty() => format!("{name} is not measurably better than {}", names(&close)),
            Some(caveat) => format!("{name} scores higher than {}, but {caveat}", names(&beaten)),
            None if close.is_empty() => format!("{name} is measurably better than {}", names(&beaten)),
            None => format!(
                "{name} is measurably better than {}, but not than {}",
                names(&beaten),
                names(&close)
            ),
        };

        let is_decided = !beaten.is_empty() && caveat.is_none();
        if is_decided && close.is_empty() {
            self.winners.push(leader.place);
        }
        self.findings.push(Finding { text, is_decided });
    }
}

/// Returns the runs that have a result in `column`, the most accurate first.
fn entries<'a>(column: &Column, runs: &'a [RunReport]) -> Vec<Entry<'a>> {
    let entry = |(place, run): (usize, &'a RunReport)| {
        let line = &run
            .final_results()
            .filter(|record| column.has(record))
            .last()?
            .evaluation;
        Some(Entry { place, run, line })
    };
    let entries = runs.iter().enumerate().filter_map(entry);
    entries
        .sorted_by(|one, other| other.line.score().total_cmp(&one.line.score()))
        .collect()
}

fn names(entries: &[Entry<'_>]) -> String {
    let names = entries.iter().map(|entry| &entry.run.name).collect_vec();
    match &names[..] {
        [earlier @ .., last] if !earlier.is_empty() => format!("{} and {last}", earlier.iter().join(", ")),
        _ => names.iter().join(""),
    }
}

impl Entry<'_> {
    /// Returns another explanation of a lead than a better encoder.
    fn caveat(&self) -> Option<&'static str> {
        let context = self.line.context?;
        if context.warning(self.line.n_images).is_some() {
            Some("many of the held-out images are duplicates of training images")
        } else if self.run.distils() && context.is_mostly_trained_on(self.line.n_images) {
            Some("it was distilled on the held-out images")
        } else {
            None
        }
    }

    fn cell(&self, difference: Option<Difference>) -> String {
        let mut text = format!("{:.1} %", 100.0 * self.line.score());
        if let Some(difference) = difference {
            text += &format!(" ({difference})");
        }
        if self.line.step.0 < self.run.last_step && self.run.frozen.is_none() {
            text += &format!(" at step {}", self.line.step);
        }
        text
    }
}
