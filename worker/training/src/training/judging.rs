//! Evaluations and measures between the steps of a training loop.

use std::cell::Cell;
use std::time::{Duration, Instant};

use m2t_common::Step;
use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::quality::{
    EFFECTIVE_RANK, IMAGE_SPREAD, MeasureLog, Measures, NOT_FINITE, TEACHER_NEIGHBOURS,
    TEACHER_NEIGHBOURS_ERROR, UNCALIBRATED_RANK, teacher_neighbours_at, verdict,
};
use m2t_common::recipe::{EncoderKind, LEAST_COMPARED};
use m2t_data::loader::CenterCrop;
use m2t_encoder::embedding::{
    Chunk, ChunkImages, Embedder, Encoder, ImageSet, Pass, PassError, PassObserver,
};
use m2t_encoder::evaluation::Evaluator;
use m2t_encoder::evaluation::classes::ClassEvaluator;
use m2t_encoder::evaluation::measures::{self, Neighbourhoods};
use m2t_encoder::progress;
use m2t_encoder::state::checkpoint;
use m2t_run_files::checkpoints::CheckpointFolder;

use super::context::GenerationContext;
use super::evaluating::{Evaluators, Purpose, StateEvaluation};
use super::group_exit::GroupExit;
use super::member::GroupMember;

/// Interval between progress events during an evaluation.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A checkpoint carries the measures of so many states: step 0, and the newest.
const MOST_CARRIED: usize = 256;

pub struct Judge<'a> {
    pub evaluators: &'a Evaluators,
    /// Those that led to the state, as far as this process has taken or loaded them. Checkpoints carry them.
    pub measures: &'a mut MeasureLog,
}

impl Judge<'_> {
    /// Whether the teacher can be judged in less than half the time of its pass, so that a user who learns that it is weak
    /// can stop early. The pass keeps what the evaluation has computed.
    pub(super) fn is_evaluation_the_shorter_pass(&self, member: &GroupMember<'_>) -> bool {
        let (Some(_), Some(evaluator)) = (member.teacher, self.classes()) else {
            return false;
        };
        let n_judged = evaluator.memory.n_images() + evaluator.held_out.n_images();
        member.step() == Step(0) && 2 * n_judged < member.context.index.n_samples()
    }

    /// Evaluates the encoders with the group, if that is due. Returns the stop request that interrupted the
    /// evaluation, if any. The evaluation of the last step is never interrupted.
    pub(super) fn evaluate(&self, member: &GroupMember<'_>) -> Result<StopRequest, GroupExit> {
        let step = member.step();
        let state = member.trainer.state();
        let mut due = Vec::from_iter(self.evaluators);
        // The online probe has nothing to show before its first step.
        due.retain(|(purpose, _)| {
            **purpose != Purpose::OnlineProbe || (state.online_probe.is_some() && step > Step(0))
        });
        let is_known = step == Step(0) && member.context.config.is_start_evaluated;
        if is_known || due.is_empty() || !member.calendar().evaluates(step) {
            return Ok(StopRequest::Continue);
        }

        let evaluation = StateEvaluation {
            recipe: member.recipe(),
            objective: member.trainer.objective,
            teacher: member.teacher,
            state,
            train: &member.context.index,
        };
        let n_passes = |opened: &anyhow::Result<_>| opened.as_ref().map_or(1, |own| evaluation.n_passes(own));
        let observer = &ProgressReporter::new(member, due.iter().map(|(_, opened)| n_passes(opened)).sum());
        let group = member.group();

        let mut events = Vec::new();
        for (_, opened) in due {
            match evaluation.run(opened, Pass { group, observer }) {
                Ok(lines) => events.extend(
                    lines
                        .into_iter()
                        .map(|line| DeviceEvent::Evaluated { line: Box::new(line) }),
                ),
                Err(PassError::Failed(error)) => events.push(DeviceEvent::EvaluationFailed {
                    step,
                    reason: format!("{error:#}"),
                }),
                Err(PassError::Interrupted(stop_request)) => return Ok(stop_request),
                Err(PassError::Collective(error)) => return Err(error.into()),
                Err(PassError::Useless(error)) => return Err(error.into()),
            }
        }

        observer.finish();
        if group.index() == 0 {
            events.into_iter().for_each(|event| member.context.send(event));
        }
        Ok(StopRequest::Continue)
    }

    fn classes(&self) -> Option<&ClassEvaluator> {
        self.evaluators.get(&Purpose::Classes)?.as_ref().ok()?.classes()
    }

    /// Lets the evaluator look for its labelled images among those that the run trains on. Returns the stop request that
    /// interrupted it, if any.
    pub(super) fn look_for_copies(&self, member: &GroupMember<'_>) -> Result<StopRequest, GroupExit> {
        let Some(evaluator) = self.classes().filter(|evaluator| evaluator.may_be_copied) else {
            return Ok(StopRequest::Continue);
        };

        let GenerationContext {
            config, plan, index, ..
        } = member.context;
        let trained = || {
            ImageSet::all(index)
                .pick(plan.sampler.trained_in(plan.schedule.total_steps))
                .quiet()
        };

        let group = member.group();
        let observer = &ProgressReporter::new(member, 2);
        let search =
            |_| evaluator.look_for_copies(trained, CenterCrop::of(&config.recipe), Pass { group, observer });
        match Evaluator::agreed(&self.evaluators[&Purpose::Classes], group).and_then(search) {
            Err(PassError::Interrupted(stop_request)) => return Ok(stop_request),
            Err(PassError::Collective(error)) => return Err(error.into()),
            Err(error) => {
                tracing::warn!(
                    "the labelled images count as trained on, because the search for copies failed: {error:#}"
                );
                observer.finish();
            }
            Ok(()) => {}
        }
        Ok(StopRequest::Continue)
    }

    /// Takes over the measures of the checkpoint from which the generation starts, or forgets those of steps that it repeats.
    pub(super) fn recall_measures(&mut self, member: &GroupMember<'_>) -> Result<(), GroupExit> {
        let GenerationContext {
            config, membership, ..
        } = member.context;
        if let StateSource::Checkpoint(name) = &config.start_from {
            let folder = CheckpointFolder::of(&config.output).path(name);
            let manifest = membership.run_detached(move || checkpoint::manifest(&folder).ok())?;
            *self.measures = manifest.map(|manifest| manifest.measures).unwrap_or_default();
        }

        let step = member.step();
        self.measures.retain(|measured, _| *measured <= step);
        Ok(())
    }

    /// Measures the teacher's features with the group. Training never waits for measures: if the images
    /// cannot be read, there are none.
    pub(super) fn measure(&mut self, member: &GroupMember<'_>) -> Result<Measures, GroupExit> {
        let step = member.step();
        let measured = self.measure_teacher(member);
        if let Err(error) = &measured {
            tracing::warn!("the features of step {step} are not measured: {error:#}");
        }
        let measures = match measured {
            Ok(measures) => measures,
            Err(PassError::Collective(error)) => return Err(error.into()),
            Err(_) => return Ok(Measures::new()),
        };

        let known = &mut *self.measures;
        known.insert(step, measures.clone());
        if known.len() > MOST_CARRIED
            && let Some(oldest) = known.keys().copied().find(|step| *step > Step(0))
        {
            known.remove(&oldest);
        }
        Ok(measures)
    }

    fn measure_teacher(&self, member: &GroupMember<'_>) -> Result<Measures, PassError> {
        let recipe = member.recipe();
        let group = member.group();
        let state = member.trainer.state();
        let statistics = state.statistics.of_rank_0(member.world(), group)?;
        let teacher = Encoder::of_state(recipe, state, EncoderKind::Teacher, &statistics);

        let n_images = recipe.run.measured_images.into();
        let images = ImageSet::sampled(&member.context.index, n_images).quiet();

        let observer = &Impatient(member.context);
        let pass = Pass { group, observer };
        let mut all = measures::of_features(&measures::features(&teacher, &images, pass)?)?;
        if all.contains_key(NOT_FINITE) {
            return Ok(all);
        }

        // A random encoder has no BatchNorm statistics yet, which every later state has.
        if member.step() == Step(0) && recipe.model.has_batch_norm() && !recipe.is_from_weights() {
            let mut calibrated = Encoder::of_state(recipe, state, EncoderKind::Teacher, &statistics);
            calibrated.calibrate_on(&images, pass)?;

            let uncalibrated_rank = all[EFFECTIVE_RANK];
            all = measures::of_features(&measures::features(&calibrated, &images, pass)?)?;
            all.insert(UNCALIBRATED_RANK.to_owned(), uncalibrated_rank);
        }

        if member.step() == Step(0) {
            let spread = measures::image_spread(&images, teacher.view, pass)?;
            all.insert(IMAGE_SPREAD.to_owned(), spread);
            if let Some(doubt) = verdict::doubt_normalisation(&all, recipe).filter(|_| group.index() == 0) {
                tracing::warn!("{doubt}");
            }
        }

        if member.calendar().compares(member.step()) {
            all.extend(self.compare_with_frozen_teacher(member, teacher, pass)?);
        }
        Ok(all)
    }

    /// Measures how many of the frozen teacher's neighbours `encoder` finds; at step 0, at the baselines' sizes too.
    fn compare_with_frozen_teacher(
        &self,
        member: &GroupMember<'_>,
        mut encoder: Encoder,
        pass: Pass<'_>,
    ) -> Result<Measures, PassError> {
        let (Some(frozen), Some(images)) = (member.teacher, self.compared_images(member)) else {
            return Ok(Measures::new());
        };
        let Some(frozen) = frozen.for_evaluation(&images, encoder.view, pass.group)? else {
            return Ok(Measures::new());
        };

        let of = |encoder: &dyn Embedder| {
            measures::features(encoder, &images, pass).map(|all| Neighbourhoods::of(&all))
        };
        let wanted = of(&*frozen)?;
        let [share, mut error] = wanted.shared_with(&of(&encoder)?)?;
        let mut all = Measures::from([(TEACHER_NEIGHBOURS.to_owned(), share)]);

        if member.step() == Step(0) {
            for pixels in member.recipe().baseline_sizes() {
                encoder.view.pixels = pixels;
                let [share, own_error] = wanted.shared_with(&of(&encoder)?)?;
                all.insert(teacher_neighbours_at(pixels), share);
                error = error.max(own_error);
            }
        }

        all.insert(TEACHER_NEIGHBOURS_ERROR.to_owned(), error);
        Ok(all)
    }

    /// Returns images that the run does not train on, if it is to be compared on some.
    fn compared_images(&self, member: &GroupMember<'_>) -> Option<ImageSet> {
        let mut unseen = ImageSet::all(&member.context.index).pick(member.context.plan.sampler.kept_out());
        if unseen.n_images() == 0 {
            unseen = self.classes()?.unseen()?.clone();
        }

        let n = member.recipe().run.compared_images;
        let images = unseen.pick(unseen.index().some(n.into())).quiet();
        (images.n_images() >= LEAST_COMPARED).then_some(images)
    }
}

/// Tries to load each chunk once.
struct Impatient<'a>(&'a GenerationContext<'a>);

impl PassObserver for Impatient<'_> {
    fn load(&self, chunk: &Chunk) -> anyhow::Result<ChunkImages> {
        let (sender, loaded) = std::sync::mpsc::channel();
        let chunk = chunk.clone();
        // Sending fails only if the chunk is no longer awaited.
        std::thread::spawn(move || drop(sender.send(chunk.load())));

        let patience = self.0.config.recipe.run.read_timeout;
        let answer = self
            .0
            .membership
            .run_detached(move || loaded.recv_timeout(patience))?;
        progress::made();
        answer.unwrap_or_else(|_| anyhow::bail!("its images took longer to read than run.read_timeout"))
    }
}

struct ProgressReporter<'a> {
    member: &'a GroupMember<'a>,
    /// Passes over the images, and those that are complete.
    n_passes: u64,
    n_passed: Cell<u64>,
    /// Time of the last progress event.
    last_report: Cell<Instant>,
}

impl<'a> ProgressReporter<'a> {
    fn new(member: &'a GroupMember<'a>, n_passes: u64) -> Self {
        Self {
            member,
            n_passes,
            n_passed: Cell::new(0),
            last_report: Cell::new(Instant::now()),
        }
    }

    /// A file of features may lack the images, and a failure ends the passes early.
    fn finish(&self) {
        if self.member.group().index() == 0 && self.n_passed.get() < self.n_passes {
            let step = self.member.step();
            self.member
                .context
                .send(DeviceEvent::Evaluating { step, done: 1, of: 1 });
        }
    }
}

impl PassObserver for ProgressReporter<'_> {
    fn progress(&self, round: u64, n_rounds: u64) {
        let done = self.n_passed.get() * n_rounds + round;
        let of = self.n_passes * n_rounds;
        self.n_passed.set(done / n_rounds);

        let is_first = self.member.group().index() == 0;
        if is_first && (round == n_rounds || self.last_report.get().elapsed() > PROGRESS_INTERVAL) {
            let step = self.member.step();
            self.member
                .context
                .send(DeviceEvent::Evaluating { step, done, of });
            self.last_report.set(Instant::now());
        }
    }

    fn stop_request(&self) -> StopRequest {
        self.member.stop_request_between_steps()
    }

    fn load(&self, chunk: &Chunk) -> anyhow::Result<ChunkImages> {
        self.member.load_patiently(chunk)
    }
}
