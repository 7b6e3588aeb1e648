//! Which of several runs is measurably better, by each method of evaluation. Only accuracies on the same images are ranked.

use itertools::Itertools;
use m2t_common::Step;
use m2t_common::quality::evaluation::{Difference, EvaluationLine, Method};
use serde::Serialize;

use super::run::RunReport;

/// The keys of a linear head that two evaluations must share.
const HEAD_KEYS: [&str; 6] = [
    "epochs",
    "steps",
    "batch",
    "lr256",
    "weight_decay",
    "linear.draws",
];

/// All runs by one method.
#[derive(Serialize)]
pub(super) struct Ranking {
    pub(super) title: &'static str,
    /// For each run, its accuracy and its distance from the best comparable one.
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

/// The last accuracy of a run by one method.
#[derive(Clone, Copy)]
struct Entry<'a> {
    /// Among the report's runs.
    place: usize,
    run: &'a RunReport,
    /// The run that has `line`, which may be a linear evaluation of `run`.
    holder: &'a RunReport,
    line: &'a EvaluationLine,
    /// Of the evaluated state.
    step: Step,
}

/// Returns the methods by which any run was evaluated.
pub(super) fn of(runs: &[RunReport]) -> Vec<Ranking> {
    let methods = [
        Method::Segmentation,
        Method::Knn,
        Method::Probe,
        Method::Linear,
        Method::Online,
    ];
    let mut rankings = Vec::from(methods.map(|method| Ranking::by(method, runs)));
    rankings.retain(|ranking| ranking.cells.iter().any(Option::is_some));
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
    fn by(method: Method, runs: &[RunReport]) -> Self {
        let mut ranking = Self {
            title: title(method),
            cells: vec![None; runs.len()],
            winners: Vec::new(),
            findings: Vec::new(),
        };

        let groups = comparable_groups(method, runs);
        for group in &groups {
            ranking.add(group);
        }

        if groups.len() > 1 {
            let names = groups.iter().map(|group| names(group)).join(" / ");
            ranking.findings.push(Finding {
                text: format!(
                    "not comparable, because the images or the evaluation's settings differ: {names}"
                ),
                is_decided: false,
            });
        }
        ranking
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
            let difference = other.difference_from(leader);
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

/// Returns the runs that were evaluated alike, each group with its most accurate run first.
fn comparable_groups(method: Method, runs: &[RunReport]) -> Vec<Vec<Entry<'_>>> {
    let entries = runs.iter().enumerate();
    let entries = entries.filter_map(|(place, run)| Entry::of(place, run, method));

    let mut groups: Vec<Vec<Entry<'_>>> = Vec::new();
    for entry in entries.sorted_by(|one, other| other.line.score().total_cmp(&one.line.score())) {
        let mut known = groups.iter_mut();
        match known.find(|group| entry.difference_from(&group[0]).is_some()) {
            Some(group) => group.push(entry),
            None => groups.push(vec![entry]),
        }
    }
    groups
}

fn names(entries: &[Entry<'_>]) -> String {
    let names = entries.iter().map(|entry| &entry.run.name).collect_vec();
    match &names[..] {
        [earlier @ .., last] if !earlier.is_empty() => format!("{} and {last}", earlier.iter().join(", ")),
        _ => names.iter().join(""),
    }
}

impl<'a> Entry<'a> {
    fn of(place: usize, run: &'a RunReport, method: Method) -> Option<Self> {
        if let Some(line) = run.last(method) {
            return Some(Self {
                place,
                run,
                holder: run,
                line,
                step: line.step,
            });
        }

        let linear = run.linear_result().filter(|_| method == Method::Linear)?;
        Some(Self {
            place,
            run,
            holder: &linear.head,
            line: &linear.result,
            step: linear.step,
        })
    }

    /// Returns `None` unless both were evaluated on the same images, with the same settings.
    fn difference_from(&self, other: &Self) -> Option<Difference> {
        let is_same = |key: &str| self.holder.key(key) == other.holder.key(key);
        if self.line.method == Method::Linear && !HEAD_KEYS.into_iter().all(is_same) {
            return None;
        }

        // Only outcomes identify their images. Two data sets may well have equally many.
        if self.line.segmentation.is_none() && (self.line.outcomes.is_none() || other.line.outcomes.is_none())
        {
            let is_same_data = self.holder.fingerprint()? == other.holder.fingerprint()?;
            if !is_same_data || !is_same("run.evaluate_on") {
                return None;
            }
        }
        self.line.difference_from(other.line)
    }

    /// Returns another explanation of a lead than a better encoder.
    fn caveat(&self) -> Option<&'static str> {
        let context = self.line.context?;
        if context.warning(self.line.n_images).is_some() {
            Some("many of the held-out images are duplicates of training images")
        } else if self.holder.distils() && context.is_mostly_trained_on(self.line.n_images) {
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
        if self.step.0 < self.run.last_step {
            text += &format!(" at step {}", self.step);
        }
        text
    }
}
