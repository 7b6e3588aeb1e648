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
         loss_function = 'dino'\nloss_options.n_prototypes = 8\nviews.small = 0\n{keys}"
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
