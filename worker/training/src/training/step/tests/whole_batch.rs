//! The state of a loss is a part of the transaction.

use m2t_common::recipe::{LossSees, Method};

use super::*;
use crate::training::fingerprint::Fingerprints;
use crate::training::loss_start;

/// Returns DINO after a step, with these further keys.
fn dino(keys: &str) -> Bench {
    let mut bench = untrained_dino(keys);
    bench.step().unwrap();
    bench
}

fn untrained_dino(keys: &str) -> Bench {
    let toml = format!(
        "arch = 'resnet18'\nchannels = 2\nhidden_dim = 8\nlow_dim = 4\npixels = 16\nworld = 3\nbatch = 12\nsteps = 3\nwarmup_epochs = 0\n\
         loss_function = 'dino'\nloss_options.n_prototypes = 8\nviews.small = 0\nstudent_norm = 'batch'\nteacher_norm = 'batch'\n{keys}"
    );
    let source = RecipeSource::Experiment {
        name: "dino",
        toml: &toml,
    };
    let bench = Bench::new(&resolve(source, &[], None).unwrap());
    loss_start::fill(&bench.recipe, &bench.state, None).unwrap();
    bench
}

#[test]
fn bad_images_blame_only_their_rank_and_their_skipped_step_leaves_the_buffers_alone() {
    let mut bench = dino("");
    let before = hash(&bench.state.loss_vectors());
    let schedule = bench.schedule.clone();
    let mut spoilt = batch(Step(1));
    let _ = spoilt[1][0].fill_(f64::NAN);

    let mut trainer = bench.trainer();
    let error = trainer
        .step(&spoilt, &schedule, StopRequest::Continue)
        .unwrap_err();
    assert!(
        matches!(&error, StepError::NotFinite { ranks, .. } if ranks == &[Rank(1)]),
        "{error}"
    );
    trainer.skip(StopRequest::Continue);
    assert_eq!(hash(&trainer.state().loss_vectors()), before);

    let next = trainer.step(&batch(Step(2)), &schedule, StopRequest::Continue);
    assert!(next.unwrap().loss.is_finite());
    assert_ne!(hash(&trainer.state().loss_vectors()), before);
}

/// Returns a loss before its first values. Its parameters `kept` and `added` begin as 2, and its buffer as −∞.
fn unprepared_loss() -> Bench {
    let toml = "arch = 'resnet18'\nchannels = 2\nhidden_dim = 8\nlow_dim = 4\npixels = 16\nworld = 3\nbatch = 12\nsteps = 3\n\
                warmup_epochs = 0\nloss_function = 'm2t-loss 2 masked;full 2.0 1;full -inf 1;parameter kept %0 1;parameter added %0 1;\
                buffer mask %1 1;forward;views;projections;state 1;mul %1 %2;mean %3 0 1 2;term own %4;end'";
    let name = "masked";
    Bench::new(&resolve(RecipeSource::Experiment { name, toml }, &[], None).unwrap())
}

#[test]
fn a_continued_loss_keeps_its_tensors_and_initialises_the_new_ones() {
    let bench = unprepared_loss();
    let _ = bench.state.loss_tensors()[0][0].fill_(5.0);

    let group = m2t_torch::collective::SingleDevice::default();
    let prepare = |state| {
        loss_start::prepared(&bench.recipe, state, "".as_ref(), &group)
            .ok()
            .unwrap()
    };
    let prepared = prepare(&bench.state).unwrap();
    let tensors = prepared.loss_tensors();
    let values = tensors.iter().flatten().map(|tensor| tensor.double_value(&[0]));
    assert_eq!(Vec::from_iter(values), [5.0, 2.0, f64::NEG_INFINITY]);
    assert!(prepare(&prepared).is_none());
}

#[test]
fn a_constant_buffer_of_infinities_leaves_the_loss_finite() {
    let mut bench = unprepared_loss();
    loss_start::fill(&bench.recipe, &bench.state, None).unwrap();
    assert!(bench.step().unwrap().loss.is_finite());
}

#[test]
fn a_repeated_step_of_float16_changes_the_buffers_once() {
    let in_float16 = |scale: f64| untrained_dino(&format!("dtype = 'float16'\ninitial_loss_scale = {scale}"));
    let mut forced = in_float16(f64::from(1 << 24));
    let LossScaling { scale, n_repeats } = forced.step().unwrap().scaling.unwrap();
    assert!(n_repeats > 0);

    let mut low = in_float16(scale);
    assert_eq!(
        low.step().unwrap().scaling,
        Some(LossScaling { scale, n_repeats: 0 })
    );
    assert_eq!(low.digest(), forced.digest());
}

#[test]
fn a_check_notices_a_wrong_output_or_buffer_that_the_exchange_has_delivered() {
    for (spoilt_slice, spoilt_tensor) in [(0, 0), (0, 1), (2, 0)] {
        let mut bench = dino("run.deterministic = true");
        let schedule = bench.schedule.clone();
        let fingerprints = Fingerprints::new(&bench.state.spec.trained, bench.state.spec.teacher.n_norms);
        let of = |contribution: &Contribution| fingerprints.of(Vec::new(), 0, contribution);
        let images = batch(Step(1));
        let mut trainer = bench.trainer();
        let attempt = trainer
            .attempt(&images, &schedule, StopRequest::Continue)
            .unwrap();
        let own = &attempt.contributions[spoilt_slice];
        let healthy = of(own);

        let statistics = trainer.statistics_of_all().unwrap();
        let slice = trainer.slices[spoilt_slice];
        let again = || {
            of(&trainer
                .recompute(slice, &images[spoilt_slice], &statistics, &schedule)
                .unwrap())
        };
        assert_eq!(again(), healthy);

        let _ = own.exchanged[spoilt_tensor].view([-1]).get(0).fill_(0.5);
        assert_ne!(again(), of(own), "{spoilt_slice} {spoilt_tensor}");
    }
}

#[test]
fn the_bytes_of_a_step_include_the_gathered_outputs() {
    let n_bytes = |mut bench: Bench| bench.step().unwrap().timing.exchange.unwrap().n_bytes;
    let [whole, by_rank] = [LossSees::Batch, LossSees::Rank].map(|sees| {
        let mut recipe = recipe(TeacherStatistics::Global, Reduction::Exact);
        recipe.training.loss = Method::Infonce;
        recipe.training.loss_sees = sees;
        n_bytes(Bench::new(&recipe))
    });

    // Each of 12 images has two predictions and two targets of 4 numbers.
    assert_eq!(whole - by_rank, 12 * 4 * 4 * 4);
}
