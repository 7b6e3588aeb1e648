//! The parts of a step on one device. What holds for every kind of step in a group is in the table of `process/tests.rs`.

mod methods;
mod whole_batch;

use std::sync::atomic::{AtomicI64, Ordering};

use m2t_common::Step;
use m2t_common::recipe::resolve::{RecipeSource, resolve, resolve_with_origins};
use m2t_common::recipe::{Dtype, OptimizerKind, Reduction, StudentNormKind, TeacherStatistics};
use m2t_encoder::hardware::Hardware;
use m2t_torch::TorchError;
use m2t_torch::collective::{Handle, Operation, Proof};
use tch::Device;

use super::*;
use crate::training::fingerprint::hash;
use crate::training::objective::pretraining;

const WORLD: u32 = 3;
const N_STEPS: u64 = 3;

fn recipe(statistics: TeacherStatistics, reduction: Reduction) -> Recipe {
    let toml = "arch = \"resnet18\"\nchannels = 8\nstem = \"small\"\nhidden_dim = 8\nlow_dim = 4\npixels = 16\n\
                world = 3\nbatch = 12\nlr256 = 2.0\nsteps = 3\nwarmup_epochs = 0\n";
    let mut recipe = resolve(
        RecipeSource::Experiment {
            name: "transaction",
            toml,
        },
        &[],
        None,
    )
    .unwrap();
    recipe.training.teacher_statistics = statistics;
    recipe.training.reduction = reduction;
    recipe
}

#[test]
fn a_prepared_state_counts_only_with_the_commit_of_its_step() {
    let recipe = recipe(TeacherStatistics::Global, Reduction::Exact);
    let ranks = Vec::from_iter((0..WORLD).map(Rank));
    let schedule = recipe.plan(120).unwrap().schedule;
    let objective = pretraining(&recipe, &m2t_encoder::state::spec(&recipe));
    let initial = || State::initial(&recipe, &m2t_encoder::state::spec(&recipe), &ranks, Device::Cpu);
    let matched = || {
        let state = initial();
        let stored = state.statistics.for_rank(Rank(0));
        state.matched(stored, &stored.student.map(|x| x + 0.5))
    };
    let digest_after = |mut state: State, prepared: Option<State>, n_operations| {
        let group = Arc::new(Breaking(AtomicI64::new(n_operations), SingleDevice::default()));
        let mut trainer = Trainer::new(&recipe, &ranks, &mut state, &*objective, group);
        if let Some(prepared) = prepared {
            trainer.begin_from(prepared);
        }
        let stepped = trainer.step(&batch(Step(0)), &schedule, StopRequest::Continue);
        assert_eq!(stepped.is_ok(), n_operations > 0);
        trainer.state().digest()
    };
    assert_eq!(digest_after(initial(), Some(matched()), 0), initial().digest());
    let committed = digest_after(initial(), Some(matched()), i64::MAX);
    assert_eq!(committed, digest_after(matched(), None, i64::MAX));
    assert_ne!(committed, digest_after(initial(), None, i64::MAX));
}

#[test]
fn frozen_layers_need_no_bytes_and_no_optimizer_state() {
    let ranks = Vec::from_iter((0..WORLD).map(Rank));
    let train = |optimizer, frozen_share, stores_frozen_state| {
        let mut recipe = recipe(TeacherStatistics::Global, Reduction::Exact32);
        recipe.training.optimizer = optimizer;
        recipe.training.warm_start = WarmStart {
            frozen_steps: 1,
            frozen_share,
            stores_frozen_state,
            ..WarmStart::default()
        };
        let spec = m2t_encoder::state::spec(&recipe);
        let objective = pretraining(&recipe, &spec);
        let schedule = recipe.plan(120).unwrap().schedule;

        let mut state = State::initial(&recipe, &spec, &ranks, Device::Cpu);
        let group = Arc::new(Breaking(AtomicI64::new(i64::MAX), SingleDevice::default()));
        let mut trainer = Trainer::new(&recipe, &ranks, &mut state, &*objective, group);
        let sent = [0, 1].map(|step| {
            let committed = trainer
                .step(&batch(Step(step)), &schedule, StopRequest::Continue)
                .unwrap();
            committed.timing.exchange.unwrap().n_bytes as i64
        });

        let snapshot = trainer.state().snapshot(WORLD, &SingleDevice::default()).unwrap();
        (State::restored(&recipe, &snapshot).unwrap(), sent)
    };

    let (_, all) = train(OptimizerKind::Sgd, 0.0, false);
    for optimizer in [
        OptimizerKind::Sgd,
        OptimizerKind::Lars,
        OptimizerKind::AdamW,
        OptimizerKind::Muon,
    ] {
        let (whole, sent_by_whole) = train(optimizer, 0.5, true);
        let (short, sent) = train(optimizer, 0.5, false);
        let spec = &short.spec;

        assert!(3 * spec.omitted.n_elements > spec.encoder.n_elements);
        assert_eq!(
            sent,
            [spec.encoder, spec.omitted].map(|frozen| all[1] - 4 * frozen.n_elements)
        );
        assert_eq!(sent, sent_by_whole);
        assert!(short.student.flat.equal(&whole.student.flat));
        assert!(short.buffers[0].1.equal(&trained_part(spec, &whole.buffers[0].1)));
    }
}

#[test]
fn the_check_of_some_slice_notices_a_wrong_step_of_muon() {
    let mut recipe = recipe(TeacherStatistics::Global, Reduction::Exact);
    recipe.training.optimizer = OptimizerKind::Muon;
    let mut bench = Bench::new(&recipe);
    let schedule = bench.schedule.clone();
    let mut trainer = bench.trainer();
    let attempt = trainer
        .attempt(&batch(Step(0)), &schedule, StopRequest::Continue)
        .unwrap();
    let reduced = attempt.reduced.unwrap();

    let n_disputed = || {
        let is_disputed = |(own, slice): &(&Contribution, &Slice)| {
            hash(&own.matrix_steps) != hash(&trainer.recompute_matrix_steps(**slice, &reduced, &schedule))
        };
        attempt
            .contributions
            .iter()
            .zip(&trainer.slices)
            .filter(is_disputed)
            .count()
    };
    assert_eq!(n_disputed(), 0);

    let steps = reduced.matrix_steps.as_ref().unwrap();
    let _ = steps.get(steps.argmax(0, false).int64_value(&[])).neg_();
    assert_eq!(n_disputed(), 1);
}

/// A value for each key that the step reads, which differs from that of every method below.
const OTHER_VALUES: &str = "hidden_dim=6 projector_layers=3 projector_lr_share=0.5 temperature=0.5 momentum=0.5 adam_beta2=0.5 \
    weight_decay=0.1 weight_decay_on=weights weight_decay_on=matrices clip_grad_norm=0.01 trust_coefficient=0.1 parameter_momentum=0.5 \
    final_parameter_momentum=0.5 statistics_momentum=0.25 teacher_norm=batch milestones=[1] encoder_statistics=fixed frozen_steps=1 \
    frozen_share=0.5 encoder_lr_share=0.5 initial_blocks=identity initial_filters=cosine initial_loss_scale=2 \
    projector_kind=simclr final_lr_share=0.5 vector_lr_share=0.5 weight_decay_growth=9 clip_each_parameter=true";

#[test]
fn a_changed_key_is_refused_or_changes_the_weights() {
    let toml = "arch = 'resnet18'\nchannels = 2\nhidden_dim = 8\nlow_dim = 4\npixels = 16\nworld = 3\nbatch = 12\nsteps = 3\nwarmup_epochs = 0";
    for method in [
        "optimizer=sgd",
        "optimizer=lars teacher_norm=batch",
        "optimizer=larc teacher_norm=batch clip_grad_norm=0.01",
        "optimizer=adamw loss=infonce",
        "optimizer=muon loss=infonce_student",
    ] {
        let decided = |more: &str| {
            let sets = Vec::from_iter(method.split(' ').chain([more]).map(str::to_owned));
            resolve_with_origins(
                RecipeSource::Experiment {
                    name: "ablation",
                    toml,
                },
                &sets,
                None,
            )
        };
        let baseline = Bench::new(&decided("seed=0").unwrap().recipe).finish_run();

        for set in OTHER_VALUES.split(' ').filter(|set| !method.contains(set)) {
            let Ok(changed) = decided(set) else { continue };
            let has_effect = Bench::new(&changed.recipe).finish_run() != baseline;
            assert_eq!(
                has_effect,
                changed.refuse_idle_keys().is_ok(),
                "{set} with {method}"
            );
        }
    }
}

/// A group of one, in which one operation fails when the count reaches 0.
#[derive(Debug)]
struct Breaking(AtomicI64, SingleDevice);

impl Breaking {
    fn operation(&self) -> Result<(), TorchError> {
        match self.0.fetch_sub(1, Ordering::SeqCst) {
            0 => Err(TorchError::Libtorch("broken on purpose".to_owned())),
            _ => Ok(()),
        }
    }
}

impl Collective for Breaking {
    /// A device without peers would start fewer operations.
    fn size(&self) -> usize {
        2
    }

    fn index(&self) -> usize {
        0
    }

    fn tensor_device(&self) -> Option<Device> {
        None
    }

    fn start(&self, operation: Operation, tensor: &Tensor) -> Result<Handle, TorchError> {
        self.operation()?;
        self.1.start(operation, tensor)
    }

    fn prove(&self) -> Result<Proof, TorchError> {
        Ok(Proof::needless())
    }

    fn barrier(&self) -> Result<Handle, TorchError> {
        self.operation()?;
        self.1.barrier()
    }

    fn check_health(&self) -> Result<(), TorchError> {
        self.1.check_health()
    }

    fn abort(&self) {
        self.1.abort();
    }
}

fn batch(step: Step) -> Vec<Vec<Tensor>> {
    let image = |rank: u32, view: u64| {
        let mut stream =
            m2t_common::recipe::random::RandomStream::new("transaction", &[step.0, u64::from(rank), view]);
        let values: Vec<f32> = (0..4 * 3 * 16 * 16).map(|_| stream.normal() as f32).collect();
        Tensor::from_slice(&values).view([4, 3, 16, 16])
    };
    (0..WORLD)
        .map(|rank| vec![image(rank, 0), image(rank, 1)])
        .collect()
}

/// A device that hosts all ranks.
struct Bench {
    recipe: Recipe,
    state: State,
    objective: Box<dyn Objective>,
    group: Arc<Breaking>,
    schedule: Schedule,
}

fn ranks(recipe: &Recipe) -> Vec<Rank> {
    (0..recipe.training.world).map(Rank).collect()
}

impl Bench {
    fn new(recipe: &Recipe) -> Self {
        let device = Hardware::of_tests().device();
        m2t_torch::set_threads(1);
        Self {
            recipe: recipe.clone(),
            state: State::initial(recipe, &m2t_encoder::state::spec(recipe), &ranks(recipe), device),
            objective: pretraining(recipe, &m2t_encoder::state::spec(recipe)),
            group: Arc::new(Breaking(AtomicI64::new(-1), SingleDevice::default())),
            schedule: recipe.plan(100).unwrap().schedule,
        }
    }

    /// Returns a new trainer, as after a regroup.
    fn trainer(&mut self) -> Trainer<'_> {
        let group: Arc<dyn Collective> = Arc::clone(&self.group) as _;
        Trainer::new(
            &self.recipe,
            &ranks(&self.recipe),
            &mut self.state,
            &*self.objective,
            group,
        )
    }

    fn step(&mut self) -> Result<Committed, StepError> {
        self.step_of(&batch(self.state.step), StopRequest::Continue)
    }

    fn step_of(&mut self, batch: &[Vec<Tensor>], stop_request: StopRequest) -> Result<Committed, StepError> {
        let schedule = self.schedule.clone();
        self.trainer().step(batch, &schedule, stop_request)
    }

    fn digest(&self) -> String {
        let snapshot = self
            .state
            .snapshot(self.recipe.training.world, &SingleDevice::default());
        snapshot.unwrap().digest()
    }

    /// Begins a step, and computes so many ranks.
    fn pending(&mut self, n_ranks: usize) -> (Trainer<'_>, PendingStep) {
        let (batch, schedule) = (batch(self.state.step), self.schedule.clone());
        let mut trainer = self.trainer();
        let mut pending = trainer.begin();
        for views in &batch[..n_ranks] {
            trainer
                .add_slice(&mut pending, views, &schedule, |pass, backward| {
                    pass.forward_backward(backward)
                })
                .unwrap();
        }
        (trainer, pending)
    }

    fn finish_run(&mut self) -> String {
        while self.state.step.0 < N_STEPS {
            self.step().unwrap();
        }
        self.digest()
    }

    /// Makes the `n`-th operation from now on fail; none if `n` is negative.
    fn break_at(&self, n: i64) {
        self.group.0.store(n, Ordering::SeqCst);
    }
}

fn every_way() -> [Recipe; 3] {
    let mut ways = [
        recipe(TeacherStatistics::Global, Reduction::Exact16),
        recipe(TeacherStatistics::Global, Reduction::Float),
        recipe(TeacherStatistics::Local, Reduction::Exact),
    ];
    ways[0].training.optimizer = OptimizerKind::Muon;
    ways[2].training.dtype = Dtype::Bfloat16;
    ways
}

#[test]
fn a_step_dropped_between_its_parts_never_was() {
    for recipe in every_way() {
        let mut bench = Bench::new(&recipe);
        bench.step().unwrap();
        let before = bench.digest();

        for n_ranks in 0..=WORLD as usize {
            drop(bench.pending(n_ranks));
            assert_eq!(bench.digest(), before, "after {n_ranks} ranks");
        }

        let schedule = bench.schedule.clone();
        let (trainer, pending) = bench.pending(WORLD as usize);
        trainer.reduce(pending, &schedule, StopRequest::Continue).unwrap();
        drop(trainer);
        assert_eq!(bench.digest(), before, "before the commit");
        assert_eq!(bench.finish_run(), Bench::new(&recipe).finish_run());
    }
}

#[test]
fn a_step_of_bad_images_is_refused_by_rank_and_never_was() {
    let overflowing = in_float16(1 << 24);
    for recipe in every_way().iter().chain([&overflowing]) {
        let mut bench = Bench::new(recipe);
        let before = bench.digest();
        let mut spoilt = batch(Step(0));
        let _ = spoilt[1][0].fill_(f64::NAN);

        let error = bench.step_of(&spoilt, StopRequest::Continue).unwrap_err();
        assert!(
            matches!(&error, StepError::NotFinite { ranks, .. } if ranks == &[Rank(1)]),
            "{error}"
        );
        assert_eq!(bench.digest(), before);
    }
}

/// The peer of this group adds no image, so the synchronised norms must agree with the fused ones.
#[test]
fn synchronised_norms_agree_with_fused_ones_and_survive_a_break_or_bad_images() {
    let [mut fused, mut synchronised] = [StudentNormKind::Batch, StudentNormKind::Synchronised].map(|kind| {
        let mut recipe = recipe(TeacherStatistics::Global, Reduction::Exact);
        recipe.training.world = 1;
        recipe.training.batch = 4;
        recipe.training.student_norm = kind;
        Bench::new(&recipe)
    });
    let images = &mut batch(Step(0))[..1];
    let before = synchronised.digest();

    // The first view has 22 exchanges forwards, and then as many backwards.
    for operation in [3, 30] {
        synchronised.break_at(operation);
        let result = synchronised.step_of(images, StopRequest::Continue);
        assert!(matches!(result, Err(StepError::Collective(_))), "{result:?}");
        assert_eq!(synchronised.digest(), before);
    }

    let [found, expected] =
        [&mut synchronised, &mut fused].map(|bench| bench.step_of(images, StopRequest::Continue).unwrap());
    assert!(
        (found.loss / expected.loss - 1.0).abs() < 1e-4,
        "{found:?} {expected:?}"
    );
    assert!(
        (found.gradient_norm / expected.gradient_norm - 1.0).abs() < 1e-2,
        "{found:?} {expected:?}"
    );

    let _ = images[0][0].fill_(f64::NAN);
    let error = synchronised.step_of(images, StopRequest::Continue).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("a sum of BatchNorm of rank 0 is not finite"),
        "{error}"
    );
}

/// Gradients and statistics need maxima and integers each, or one float sum each. Muon shares its steps.
#[test]
fn a_step_starts_the_fewest_operations() {
    for (recipe, n_operations) in every_way().iter().zip([5, 2, 4]) {
        let mut bench = Bench::new(recipe);
        bench.break_at(n_operations);
        bench.step().unwrap();
        assert_eq!(bench.group.0.load(Ordering::SeqCst), 0);
    }
}

#[test]
fn float_sums_that_share_their_buffers_have_the_same_bits_and_blame() {
    let outcome = |verify_every| {
        let mut recipe = recipe(TeacherStatistics::Global, Reduction::Float);
        recipe.training.world = 4;
        recipe.training.batch = 16;
        recipe.run.verify_every = verify_every;
        recipe.run.deterministic = true;
        let mut bench = Bench::new(&recipe);
        let ranks = Vec::from_iter((0..4).map(Rank));
        let group = Arc::clone(&bench.group);
        let mut trainer = Trainer::new(&recipe, &ranks, &mut bench.state, &*bench.objective, group);

        let mut images = Vec::from_iter((0..4).map(|i| batch(Step(i)).remove(0)));
        trainer
            .step(&images, &bench.schedule, StopRequest::Continue)
            .unwrap();

        for (rank, views) in ranks.iter().zip(0..) {
            let healthy = std::mem::replace(&mut images[views], batch(Step(0)).remove(0));
            let _ = images[views][0].fill_(f64::NAN);
            let error = trainer.step(&images, &bench.schedule, StopRequest::Continue);
            assert!(matches!(error, Err(StepError::NotFinite { ranks, .. }) if ranks == [*rank]));
            images[views] = healthy;
        }
        (trainer.gradients.parts().len(), trainer.state().digest())
    };

    let (n_separate, digest) = outcome(1);
    assert_eq!((n_separate, outcome(0)), (4, (2, digest)));
}

#[test]
fn exact_sums_of_shared_buffers_give_the_same_mean_but_for_rounding() {
    for reduction in [Reduction::Exact, Reduction::Exact32, Reduction::Exact16] {
        let mut recipe = recipe(TeacherStatistics::Global, reduction);
        recipe.run.verify_every = 0;
        let mut bench = Bench::new(&recipe);
        let schedule = bench.schedule.clone();
        let mut trainer = bench.trainer();

        let mean = |trainer: &mut Trainer<'_>| {
            let attempt = trainer.attempt(&batch(Step(0)), &schedule, StopRequest::Continue);
            attempt.unwrap().reduced.unwrap().gradient
        };
        let expected = mean(&mut trainer);

        // These are the buffers that a GPU has for large gradients.
        let float = Summation {
            reduction: Reduction::Float,
            ..trainer.summation.clone()
        };
        trainer.gradients = GradientBuffers::new(trainer.state, WORLD as usize, &recipe.run, &float);
        assert!(trainer.gradients.are_shared());

        let error = ((mean(&mut trainer) - &expected).norm() / expected.norm()).double_value(&[]);
        assert!(error < 1e-3, "{reduction:?}: {error}");
    }
}

#[test]
fn a_wish_for_the_boundary_reaches_the_commit_and_changes_nothing_else() {
    let recipe = recipe(TeacherStatistics::Global, Reduction::Exact);
    let mut calm = Bench::new(&recipe);
    assert_eq!(calm.step().unwrap().stop_request, StopRequest::Continue);
    for stop_request in [StopRequest::Quiesce, StopRequest::Stop] {
        let mut bench = Bench::new(&recipe);
        let committed = bench.step_of(&batch(Step(0)), stop_request).unwrap();
        assert_eq!(committed.stop_request, stop_request);
        assert_eq!(bench.digest(), calm.digest());
    }
}

fn in_float16(initial_loss_scale: u64) -> Recipe {
    let mut recipe = recipe(TeacherStatistics::Global, Reduction::Exact);
    recipe.training.dtype = Dtype::Float16;
    recipe.training.initial_loss_scale = initial_loss_scale;
    recipe
}

#[test]
fn an_overflow_repeats_the_step_and_ends_as_if_it_had_begun_at_the_lower_scale() {
    let mut forced = Bench::new(&in_float16(1 << 24));
    let LossScaling { scale, n_repeats } = forced.step().unwrap().scaling.unwrap();
    assert!(n_repeats > 0 && scale * 2f64.powf(n_repeats.into()) == f64::from(1 << 24));

    let mut low = Bench::new(&in_float16(scale as u64));
    assert_eq!(
        low.step().unwrap().scaling,
        Some(LossScaling { scale, n_repeats: 0 })
    );
    assert_eq!(low.finish_run(), forced.finish_run());
}

#[test]
fn a_group_that_breaks_between_overflows_keeps_its_scale() {
    let mut bench = Bench::new(&in_float16(1 << 24));
    let before = bench.digest();

    // An attempt has fewer than ten operations.
    bench.break_at(20);
    assert!(matches!(bench.step(), Err(StepError::Collective(_))));
    assert_eq!(bench.digest(), before);
}

#[test]
fn a_gradient_that_overflows_at_the_lowest_scale_is_not_finite() {
    let mut recipe = in_float16(4);
    recipe.training.loss = m2t_common::recipe::Method::InfonceStudent;
    recipe.training.temperature = 1e-9;

    let error = Bench::new(&recipe).step().unwrap_err();
    assert!(
        matches!(
            error,
            StepError::NotFinite {
                what: "the gradient",
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn the_scale_doubles_after_every_2000_steps() {
    let mut bench = Bench::new(&in_float16(2));
    bench.schedule.total_steps = 4000;
    bench.state.step = Step(1998);

    let scales = [(); 3].map(|()| bench.step().unwrap().scaling.unwrap().scale);
    assert_eq!(scales.map(|scale| scale as u64), [2, 2, 4]);
}
