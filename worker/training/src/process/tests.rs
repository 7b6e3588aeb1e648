//! The table of promises: every kind of step is held against everything that a run promises.
//!
//! A row is a kind of step, and a new kind needs only another row. A column is a function of `promises.rs`. Each cell is a test, such as
//! `process::tests::muon::resume`. The trainers are threads, and the tests take the place of their daemons and their coordinator.

mod checks;
mod evaluations;
mod experiment;
mod pair;
mod promises;
mod regroups;
mod run;
mod synchronised;

use m2t_encoder::hardware::Hardware;

use experiment::Experiment;

/// What `m2t.save_loss(…, batch_size=4)` makes of `(prediction - target).square().sum() / len(prediction)`.
const LOSS_OF_FIXED_SIZE: &str = "m2t-loss 1 distance;prediction;target;images;eq %2 4;require %3 # images = 4;\
                                  low_dim;feature_dim;sub %0 %1;pow_by %7 2;sum %8 0 1;reshape %9;div %10 4;term distance %11;end";

macro_rules! table {
    ($($kind:ident: $experiment:expr,)*) => {$(
        mod $kind {
            use super::*;

            table!(@cells $experiment => aborted_step lost_machine joining_machine elastic_slices slow_device verified_step resume);

            #[test]
            #[ignore = "needs a GPU; the gate runs it on the stand-in"]
            fn on_a_gpu() {
                promises::on_a_gpu(Hardware::of_tests(), &$experiment);
            }
        }
    )*};
    (@cells $experiment:expr => $($promise:ident)*) => {$(
        #[test]
        fn $promise() {
            promises::$promise(&$experiment);
        }
    )*};
}

// The rows also share out the optimizers and the sums.
table! {
    published: Experiment::of("run.online_probe=true"),
    more_views: Experiment::of("views.small=1 views.small_pixels=8 views.cutout=1 optimizer=lars"),
    matched_statistics: Experiment::of("encoder_statistics=matched frozen_share=0.3"),
    overflowing_float16: Experiment::of("dtype=float16 initial_loss_scale=16777216"),
    whole_batch: Experiment::of("loss=infonce_student reduction=exact32"),
    whole_batch_with_state: Experiment::of("loss_function=dino loss_options.n_prototypes=8 views.small=1 optimizer=adamw lr256=0.02 student_norm=batch teacher_norm=batch"),
    loss_of_fixed_size: Experiment::of("loss_sees=rank lr256=0.02").with_loss(LOSS_OF_FIXED_SIZE).keeping_whole_ranks(),
    muon: Experiment::of("optimizer=muon lr256=0.02 clip_grad_norm=1 reduction=exact16"),
    synchronised_norms: Experiment::of("student_norm=synchronised teacher_norm=synchronised dtype=float64 lr256=0.005"),
    distillation: Experiment::distillation(),
    linear_head: Experiment::linear_head(),
}

/// These files of `m2t.save_loss` have most of the operators that a loss can use.
#[test]
#[ignore = "needs a GPU; the gate runs it on the stand-in"]
fn losses_of_users_on_a_gpu() {
    let files = include_str!("../../../trainer/tests/fixtures/losses.txt").split_inclusive("\nend\n");
    let names = ["koleo", "masks", "assorted"].map(|name| format!("m2t-loss 1 {name}\n"));

    for name in names {
        let file = files.clone().find(|file| file.starts_with(&name)).unwrap();
        promises::on_a_gpu(
            Hardware::of_tests(),
            &Experiment::of("low_dim=16 optimizer=adamw lr256=0.01").with_loss(file),
        );
    }
}
