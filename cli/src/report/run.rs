//! The data of one run for the report, in bounded memory.

use std::path::{Path, PathBuf};

use anyhow::Context;
use m2t_common::protocol::manifest::Manifest;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::quality::verdict::{MeasureHistory, Stage};
use m2t_common::recipe::EncoderKind;
use m2t_common::records::branch::{BRANCH_FILE, BranchPoint};
use m2t_common::records::ledger::RunLedger;
use m2t_common::{Recipe, Step};
use m2t_run_files::quality::Quality;
use m2t_run_files::results::{self, RESULTS, ResultRecord};
use m2t_run_files::series::Series;
use m2t_run_files::{
    DataLocation, EVALUATIONS, EVENTS, EventSummary, MAX_BUCKETS, METRICS, MetricsLine, RecipeRecord,
    Warnings, evaluations, history, linear, measure_log, names,
};

/// Words in the cause of a regroup, and what the page says instead. The causes name machines, and quote errors with paths.
const CAUSES: [[&str; 2]; 15] = [
    ["out of memory", "a device ran out of memory"],
    ["the trainer of", "a trainer failed"],
    ["was lost", "a machine was lost"],
    ["broke", "a connection between devices broke"],
    ["was restarted", "a machine was restarted"],
    ["is leaving", "a machine left"],
    ["is excluded", "a machine was excluded"],
    ["cannot write", "a machine could not write checkpoints"],
    [" within ", "devices did not answer in time"],
    ["differed", "the results of devices differed"],
    ["was paused", "the run was paused"],
    ["asked to stop", "the run was stopped"],
    ["more devices", "more devices were available"],
    ["another split", "the batch was split differently"],
    ["the deadline", "the deadline changed the length of the run"],
];

/// The start of a new generation after another one.
#[derive(serde::Serialize)]
pub(super) struct Regroup {
    pub(super) step: u64,
    generation: u64,
    /// Why the previous generation ended.
    reason: String,
    /// Time from the last step of the old generation to the first of the new one.
    pub(super) seconds: Option<f64>,
}

/// What a run's results are about: its own encoder, or the one that it evaluates.
#[derive(Default)]
pub(super) struct EncoderOfRun {
    /// With its whole history.
    pub(super) recipe: Option<Recipe>,
    /// Of the run that trained it, if that is still there.
    pub(super) folder: PathBuf,
    /// Name, fingerprint and size of its training images.
    pub(super) data: Option<String>,
    pub(super) fingerprint: String,
    pub(super) n_samples: u64,
}

#[derive(Default)]
pub(super) struct RunReport {
    pub(super) name: String,
    pub(super) folder: PathBuf,
    pub(super) recipe: Option<RecipeRecord>,
    pub(super) account: Option<RunLedger>,
    pub(super) branch: Option<BranchPoint>,
    pub(super) events: EventSummary,
    pub(super) evaluations: Vec<EvaluationLine>,
    pub(super) results: Vec<ResultRecord>,
    /// The checkpoint that a linear evaluation evaluates.
    pub(super) frozen: Option<(PathBuf, Manifest)>,
    pub(super) encoder: EncoderOfRun,
    pub(super) series: Series,
    history: MeasureHistory,
    pub(super) regroups: Vec<Regroup>,
    pub(super) first_loss: Option<f64>,
    pub(super) last_loss: Option<f64>,
    pub(super) last_step: u64,
    pub(super) n_steps: u64,
    /// Time spent in steps, without regroups and pauses.
    pub(super) stepping_seconds: f64,
    /// The part of that time spent waiting for data.
    pub(super) waiting_seconds: f64,
    pub(super) warnings: Warnings,
    /// Some steps, each with the `stepping_seconds` up to it.
    times: Vec<(u64, f64)>,
    /// How often `times` was thinned out.
    n_halvings: u32,
    generation: Option<u64>,
    n_not_finite: u64,
}

impl RunReport {
    /// Reads the output folder of a run. Fails if it holds no run, or if a file cannot be read.
    pub(super) fn read(folder: &Path, name: String) -> anyhow::Result<Self> {
        m2t_run_files::require_run(folder)?;

        let mut warnings = Warnings::default();
        let of = |file: &str| format!("could not read {}", folder.join(file).display());
        let mut run = Self {
            name,
            folder: folder.to_owned(),
            recipe: m2t_run_files::recipe(folder, &mut warnings),
            account: m2t_run_files::account(folder, &mut warnings),
            branch: m2t_run_files::branch::point(folder).unwrap_or_else(|_| {
                warnings.add(format_args!(
                    "{BRANCH_FILE} was skipped: it is damaged or of a newer m2t."
                ));
                None
            }),
            events: EventSummary::read(folder, &mut warnings).with_context(|| of(EVENTS))?,
            evaluations: evaluations(folder, &mut warnings).with_context(|| of(EVALUATIONS))?,
            results: results::read(folder, &mut warnings).with_context(|| of(RESULTS))?,
            ..Self::default()
        };
        run.frozen = run.full_recipe().and_then(|recipe| {
            Some((
                linear::encoder(folder, recipe),
                linear::encoder_manifest(folder, recipe)?,
            ))
        });

        run.encoder = run.read_encoder();

        let batch = run.number("batch").unwrap_or(0);
        MetricsLine::each(folder, &mut warnings, |line| run.add_step(line, batch))
            .with_context(|| of(METRICS))?;
        if let Some(recipe) = run.full_recipe() {
            run.history = measure_log::history(folder, recipe).with_context(|| of(METRICS))?;
        }
        if let Some(account) = &run.account {
            run.last_step = account.step_reached(Step(run.last_step)).0;
        }

        if let n @ 1.. = run.n_not_finite {
            warnings.add(format!(
                "{METRICS}: the loss of {n} steps is not finite and is not drawn."
            ));
        }
        Ok(Self { warnings, ..run })
    }

    pub(super) fn quality(&self) -> Quality<'_> {
        Quality {
            evaluations: &self.evaluations,
            results: &self.results,
            measures: &self.series.measures,
            history: &self.history,
            recipe: self.recipe.as_ref().and_then(|record| record.recipe.as_ref()),
            last_step: Step(self.last_step),
        }
    }

    pub(super) fn stage(&self) -> Stage {
        match &self.events.ending {
            Some((kind, _)) if kind == "run_finished" => Stage::Ended,
            _ => Stage::Ongoing,
        }
    }

    /// Returns the evaluations of the run's own encoders, without those of its pretrained weights at other sizes.
    pub(super) fn own_evaluations(&self) -> impl Iterator<Item = &EvaluationLine> {
        let has_student = self.has_momentum_teacher();
        self.evaluations.iter().filter(move |line| match line.encoder {
            EncoderKind::Student => has_student || line.method == Method::Linear,
            other => !other.is_reference(),
        })
    }

    /// Returns the evaluations of the encoder that the run yields, or of its linear head.
    pub(super) fn curve(&self, method: Method) -> impl DoubleEndedIterator<Item = &EvaluationLine> {
        self.evaluations.iter().filter(move |line| {
            line.method == method && (method == Method::Linear || line.encoder == EncoderKind::Teacher)
        })
    }

    pub(super) fn last(&self, method: Method) -> Option<&EvaluationLine> {
        self.curve(method).next_back()
    }

    /// Returns what commands have measured, and what the run has last measured of the encoder that it yields.
    pub(super) fn final_results(&self) -> impl Iterator<Item = &ResultRecord> {
        self.results.iter().filter(|record| {
            let line = &record.evaluation;
            let is_last = self.last(line.method).is_some_and(|last| last.step == line.step);
            record.state_digest.is_some() || (is_last && line.encoder == EncoderKind::Teacher)
        })
    }

    /// Returns the results of `m2t eval` for the states of this run.
    pub(super) fn linear_results(&self) -> impl DoubleEndedIterator<Item = &ResultRecord> {
        let is_head = self
            .full_recipe()
            .is_some_and(|recipe| recipe.training.linear.is_some());
        self.results
            .iter()
            .filter(move |record| record.evaluation.method == Method::Linear && !is_head)
    }

    fn read_encoder(&self) -> EncoderOfRun {
        let trained_in = match &self.frozen {
            Some(_) => linear::source_run(&self.folder),
            None => Some(self.folder.clone()),
        };
        let location = trained_in.as_deref().and_then(DataLocation::of);
        let folder = trained_in.as_ref().unwrap_or(&self.folder);
        let mut encoder = EncoderOfRun {
            data: location.map(|location| names::title(&location.path)),
            folder: folder.canonicalize().unwrap_or_else(|_| folder.clone()),
            ..EncoderOfRun::default()
        };

        if let Some((checkpoint, manifest)) = &self.frozen {
            encoder.recipe = Some(history::recipe_of(checkpoint, manifest));
            encoder.fingerprint = manifest
                .origin
                .as_ref()
                .map(|origin| origin.data.clone())
                .unwrap_or_default();
            encoder.n_samples = manifest.n_samples;
        } else if let Some(recipe) = self.full_recipe() {
            let mut history = history::of_run(&self.folder, recipe);
            history.time = history.time.filter(|_| !self.events.has_ordered_deadline);
            encoder.recipe = Some(Recipe {
                history: Some(history),
                ..recipe.clone()
            });
            encoder.fingerprint = self.fingerprint().unwrap_or_default().to_owned();
            encoder.n_samples = self.account.as_ref().map_or(0, |account| account.n_samples);
        }
        encoder
    }

    /// Identifies the encoder of a step, by the digest of its state if that is known.
    pub(super) fn state_at(&self, step: Step) -> String {
        let mut results = self.results.iter().filter(|record| record.step() == step);
        let recorded = results.find_map(|record| record.state_digest.as_deref());
        let digest = recorded.or_else(|| self.account.as_ref()?.state_digest_at(step));
        digest.map_or_else(|| self.encoder.folder.display().to_string(), str::to_owned)
    }

    /// Without one, the state's "teacher" is only an average of the trained encoder.
    pub(super) fn has_momentum_teacher(&self) -> bool {
        self.full_recipe()
            .is_none_or(|recipe| recipe.method().has_momentum_teacher())
    }

    /// Returns the fingerprint of the data set.
    pub(super) fn fingerprint(&self) -> Option<&str> {
        Some(self.account.as_ref()?.fingerprint.as_str()).filter(|text| !text.is_empty())
    }

    /// Returns some steps and the last one, each with the seconds of training up to it.
    pub(super) fn times(&self) -> Option<Vec<(u64, f64)>> {
        let mut times = self.times.clone();
        times.retain(|(step, _)| *step < self.last_step);
        times.push((self.last_step, self.stepping_seconds));
        (self.stepping_seconds > 0.0).then_some(times)
    }

    pub(super) fn distils(&self) -> bool {
        self.full_recipe()
            .is_some_and(|recipe| recipe.training.distill.is_some())
    }

    pub(super) fn full_recipe(&self) -> Option<&m2t_common::Recipe> {
        self.recipe.as_ref()?.recipe.as_ref()
    }

    /// Names the method and the encoder of one of the run's evaluations.
    pub(super) fn kind(&self, line: &EvaluationLine) -> String {
        m2t_run_files::kind_in_run(
            line,
            self.full_recipe()
                .map_or("teacher", m2t_common::Recipe::result_name),
        )
    }

    /// Returns the best score of the pretrained weights, with its name, unless the run's curve begins with it.
    pub(super) fn baseline(&self) -> Option<(String, f64)> {
        let judgement = self.quality().judgement(self.stage());
        let comparison = judgement.leading()?;
        let best = comparison.baselines.first()?;
        let name = format!("pretrained at {}", best.pixels);
        (best.pixels != comparison.result.pixels).then_some((name, best.score()))
    }

    /// Returns the value of a recipe key.
    pub(super) fn key(&self, key: &str) -> Option<&String> {
        self.recipe.as_ref()?.keys.get(key)
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.key(key)?.parse().ok()
    }

    pub(super) fn steps_per_epoch(&self) -> Option<u64> {
        let n_samples = self.account.as_ref()?.n_samples;
        let n_trained = n_samples.saturating_sub(self.number("kept_out").unwrap_or(0));
        n_trained.checked_div(self.number("batch")?).filter(|&n| n > 0)
    }

    fn add_step(&mut self, line: &MetricsLine, batch: u64) {
        // The first generation may have left no step.
        let first_ended = self.events.ends.keys().next().copied();
        if let Some(before) = self.generation.replace(line.generation).or(first_ended)
            && before < line.generation
        {
            let end = self.events.ends.range(before..line.generation).next();
            self.regroups.push(Regroup {
                step: line.step,
                generation: line.generation,
                reason: end.map_or(format!("not recorded in {EVENTS}"), |(_, cause)| {
                    public_cause(cause)
                }),
                seconds: line.regroup_seconds(),
            });
        }

        self.series.add(line);
        self.first_loss = self.first_loss.or(line.loss);
        self.last_loss = line.loss.or(self.last_loss);
        self.n_not_finite += u64::from(line.loss.is_none());

        let seconds = line.seconds(batch).unwrap_or(0.0);
        self.stepping_seconds += seconds;
        self.waiting_seconds += seconds * line.data_wait.unwrap_or(0.0);
        self.n_steps += 1;
        self.last_step = line.step;

        if line.step.is_multiple_of(1 << self.n_halvings) {
            self.times.push((line.step, self.stepping_seconds));
        }
        while self.times.len() > MAX_BUCKETS {
            self.n_halvings += 1;
            self.times
                .retain(|(step, _)| step.is_multiple_of(1 << self.n_halvings));
        }
    }
}

/// Names a model on the hub, and gives only the digest of any other source.
pub(super) fn weights_name(source: &str, digest: &str) -> String {
    let name = m2t_weights::import::public_name(source);
    format!("{} {digest:.8}", name.as_deref().unwrap_or("local file"))
}

fn public_cause(cause: &str) -> String {
    let (kind, _details) = cause.split_once(": ").unwrap_or((cause, ""));
    let known = CAUSES.iter().find(|[words, _]| kind.contains(words));
    known.map_or_else(|| format!("see {EVENTS}"), |[_, shown]| (*shown).to_owned())
}
