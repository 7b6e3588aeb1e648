//! Which setting is measurably better, for each data set and protocol. A lead must exceed the chance of the images, and that of the seeds.

use itertools::Itertools;
use m2t_common::quality::evaluation::{Difference, EvaluationLine, Method};
use m2t_common::recipe::{Recipe, key};
use serde::Serialize;

use super::run::RunReport;
use super::table::{Column, Draw, ResultTable, Row, mean, mean_start, scatter};

/// Student's t that chance exceeds in 5 % of the cases, for 1 to 10 degrees of freedom.
const CRITICAL_T: [f64; 10] = [12.71, 4.3, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23];

/// A sentence names so many settings or keys, and counts the others.
const MOST_NAMED: usize = 4;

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

/// A row of the table in one column.
struct Setting<'a> {
    name: String,
    row: &'a Row<'a>,
    draws: Vec<Draw<'a>>,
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
    let table = ResultTable::of(runs);
    let mut rankings = methods
        .into_iter()
        .flat_map(|method| Ranking::by(method, runs, &table))
        .collect_vec();
    if let Some(first) = rankings.first_mut() {
        let remarks = [different_methods(runs), unranked(&table)].into_iter().flatten();
        first.findings.splice(..0, remarks.map(Finding::remark));
    }
    rankings
}

/// The data or a setting may have made the automatic recipe choose another method, which a sweep must not take for the setting's effect.
fn different_methods(runs: &[RunReport]) -> Option<String> {
    let recipes = runs
        .iter()
        .filter_map(|run| Some((&run.name, run.full_recipe()?)));
    let trained = recipes.filter(|(_, recipe)| recipe.training.linear.is_none());
    let is_named = |recipe: &Recipe| {
        let given = recipe.history.as_ref().and_then(|history| history.given.as_ref());
        given.is_some_and(|given| given.contains(key::loss.name))
    };
    let methods = trained
        .clone()
        .unique_by(|(_, recipe)| recipe.method().name())
        .collect_vec();
    if methods.len() < 2 || trained.into_iter().all(|(_, recipe)| is_named(recipe)) {
        return None;
    }

    let mut each = methods
        .iter()
        .map(|(name, recipe)| format!("{name} uses {}", recipe.method()));
    Some(format!("the training methods differ: {}", each.join("; ")))
}

fn unranked(table: &ResultTable<'_>) -> Option<String> {
    let flawed = table
        .rows
        .iter()
        .filter_map(|row| Some(format!("{} ({})", table.label(row), row.flaw()?)));
    let names = listed(flawed.collect_vec().iter());
    (!names.is_empty()).then(|| format!("not ranked: {names}"))
}

impl Finding {
    fn remark(text: String) -> Self {
        Self {
            text,
            is_decided: false,
        }
    }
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
    fn by(method: Method, runs: &[RunReport], table: &ResultTable<'_>) -> Vec<Self> {
        let columns = table
            .columns
            .iter()
            .filter(|column| column.method == method)
            .collect_vec();
        let groups = columns.iter().map(|column| settings(column, table)).collect_vec();

        let mut rankings = Vec::new();
        for (column, settings) in columns.iter().zip(&groups) {
            let group = entries(column, runs);
            let mut ranking = Self {
                title: title(method).to_owned(),
                cells: vec![None; runs.len()],
                winners: Vec::new(),
                findings: Vec::new(),
            };
            if columns.len() > 1 || method == Method::Linear {
                ranking.title += &format!(" ({})", column.title());
            }
            for entry in &group {
                let leader = Some(&group[0]).filter(|leader| leader.place != entry.place);
                ranking.cells[entry.place] =
                    Some(entry.cell(leader.and_then(|leader| entry.line.difference_from(leader.line))));
            }
            ranking.conclude(settings, runs, table);
            rankings.push(ranking);
        }

        let n_evaluated = groups
            .iter()
            .flatten()
            .map(|setting| std::ptr::from_ref(setting.row))
            .unique()
            .count();
        if let Some(first) = rankings
            .first_mut()
            .filter(|_| groups.iter().all(|group| group.len() < n_evaluated))
        {
            let names = groups
                .iter()
                .map(|group| listed(group.iter().map(|setting| &setting.name)))
                .unique()
                .join(" / ");
            let text =
                format!("not comparable, because the images or the evaluation's settings differ: {names}");
            first.findings.push(Finding::remark(text));
        }
        rankings
    }

    /// `settings` begin with the most accurate one.
    fn conclude(&mut self, settings: &[Setting<'_>], runs: &[RunReport], table: &ResultTable<'_>) {
        let Some((leader, others)) = settings.split_first().filter(|(_, others)| !others.is_empty()) else {
            return;
        };

        let (beaten, close): (Vec<_>, Vec<_>) =
            others.iter().partition(|other| leader.beats(other, settings));
        let [of_beaten, of_close] =
            [&beaten, &close].map(|all| listed(all.iter().map(|setting| &setting.name)));

        let name = &leader.name;
        let caveat = leader.caveat(&beaten);
        let mut text = match &caveat {
            _ if beaten.is_empty() => format!("{name} is not measurably better than {of_close}"),
            Some(caveat) => format!("{name} scores higher than {of_beaten}, but {caveat}"),
            None if close.is_empty() => format!("{name} is measurably better than {of_beaten}"),
            None => format!("{name} is measurably better than {of_beaten}, but not than {of_close}"),
        };
        text += match seed_variance(settings) {
            Some(_) => " (by the test images and a t-test over the seeds)",
            None => " (by the test images alone; with one seed each, luck in training is not ruled out)",
        };

        let is_decided = !beaten.is_empty() && caveat.is_none();
        if is_decided && close.is_empty() {
            self.winners.extend(
                runs.iter()
                    .positions(|run| leader.row.runs().any(|own| std::ptr::eq(own, run))),
            );
        }
        self.findings.push(Finding { text, is_decided });

        let further = beaten
            .iter()
            .flat_map(|other| table.further_keys_of(leader.row, other.row));
        let further = listed(further.sorted().dedup());
        if !further.is_empty() {
            let text =
                format!("the lead may also come from keys that you did not set, and that differ: {further}");
            self.findings.push(Finding::remark(text));
        }
    }
}

impl Setting<'_> {
    fn median(&self) -> &Draw<'_> {
        &self.draws[self.draws.len() / 2]
    }

    /// The images decide for the median seeds, and Student's t-test for the means. If the two have few seeds, those of `all` settings
    /// may show that their scatter is no larger than it seems.
    fn beats(&self, other: &Self, all: &[Self]) -> bool {
        let of_pair = seed_variance([self, other]);
        let of_all = seed_variance(all);
        let is_significant = |variance: f64, freedom: usize| {
            let error = (variance / self.draws.len() as f64 + variance / other.draws.len() as f64).sqrt();
            mean(&self.draws) - mean(&other.draws) > CRITICAL_T[freedom.min(CRITICAL_T.len()) - 1] * error
        };
        let by_seeds = of_pair
            .zip(of_all)
            .is_none_or(|((own, freedom), (common, more))| {
                is_significant(own, freedom) || is_significant(own.max(common), more)
            });

        // The leader was picked for its accuracy, so chance had a try with every pair.
        let n_pairs = all.len() * (all.len() - 1) / 2;
        let by_images = self.median().line.difference_from(other.median().line);
        by_seeds && by_images.is_some_and(|lead| lead.gain > 0.0 && lead.is_measurable(n_pairs))
    }

    /// Returns another explanation of a lead than a better encoder.
    fn caveat(&self, beaten: &[&Self]) -> Option<String> {
        let Draw { line, run, .. } = self.median();
        if line.is_inflated() {
            Some("many of the held-out images are duplicates of training images".to_owned())
        } else if run.distils()
            && line
                .context
                .is_some_and(|own| own.is_mostly_trained_on(line.n_images))
        {
            Some("it was distilled on the held-out images".to_owned())
        } else {
            beaten.iter().find_map(|other| self.head_start(other))
        }
    }

    /// Returns a clause if most of the lead was there before training, although the user has not chosen other weights.
    fn head_start(&self, other: &Self) -> Option<String> {
        let lead = 100.0 * (mean(&self.draws) - mean(&other.draws));
        let at_start = 100.0 * (mean_start(&self.draws)? - mean_start(&other.draws)?);
        (at_start > lead / 2.0 && self.row.starts_like(other.row)).then(|| {
            format!(
                "its lead over {} is {lead:.1} points, and was {at_start:.1} before training",
                other.name
            )
        })
    }
}

/// Returns the variance of a seed's score with its degrees of freedom, unless each setting has only one seed.
fn seed_variance<'a>(settings: impl IntoIterator<Item = &'a Setting<'a>>) -> Option<(f64, usize)> {
    let draws = settings.into_iter().map(|setting| &setting.draws).collect_vec();
    let freedom: usize = draws.iter().map(|draws| draws.len() - 1).sum();
    let sum: f64 = draws.iter().map(|draws| scatter(draws)).sum();
    (freedom > 0).then(|| (sum / freedom as f64, freedom))
}

/// Returns the rows that have a result in `column`, the most accurate first.
fn settings<'a>(column: &Column, table: &'a ResultTable<'a>) -> Vec<Setting<'a>> {
    let setting = |row: &'a Row<'a>| {
        let draws = row.draws(column);
        let name = match draws.len() {
            0 => return None,
            1 => table.label(row),
            n => format!("{} ({n} seeds)", table.label(row)),
        };
        Some(Setting { name, row, draws })
    };
    let all = table
        .rows
        .iter()
        .filter(|row| row.flaw().is_none())
        .filter_map(setting);
    all.sorted_by(|one, other| mean(&other.draws).total_cmp(&mean(&one.draws)))
        .collect()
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

fn listed<'a>(names: impl Iterator<Item = &'a String>) -> String {
    let names = names.collect_vec();
    match &names[..] {
        all if all.len() > MOST_NAMED + 1 => format!(
            "{} and {} more",
            all[..MOST_NAMED].iter().join(", "),
            all.len() - MOST_NAMED
        ),
        [earlier @ .., last] if !earlier.is_empty() => format!("{} and {last}", earlier.iter().join(", ")),
        _ => names.iter().join(""),
    }
}

impl Entry<'_> {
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
