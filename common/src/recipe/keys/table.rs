//! The rows of all keys. Stored digests depend on which keys a resume must keep.

use super::Acts::{AtStart, InOperation, InSteps};
use super::Changer::{Branch, Extension, NewRun, Resume};
use super::Continued::{Kept, Renewed, WithOptimizer};
use super::Effect::{Arithmetic, Evaluation, Method, Nothing, Rounding, Seed};
use super::InHead::{Given, Inherited, Own, Unused};
use super::{Acts, Changer, Continued, Effect, InHead, Key};

#[rustfmt::skip]
pub const KEYS: &[Key] = &[
    // Networks
    key("arch", Method, InSteps, NewRun, (Given, Renewed)),
    key("channels", Method, InSteps, NewRun, (Given, Renewed)),
    key("stem", Method, InSteps, NewRun, (Given, Renewed)),
    key("backbone.graph_digest", Method, InSteps, NewRun, (Given, Renewed)),
    key("backbone.*", Nothing, AtStart, NewRun, (Given, Renewed)),
    key("hidden_dim", Method, InSteps, NewRun, (Unused, Renewed)),
    key("low_dim", Method, InSteps, NewRun, (Unused, Renewed)),
    key("projector_layers", Method, InSteps, NewRun, (Unused, Renewed)),
    key("drop_path", Method, InSteps, Branch, (Own, Kept)),
    key("drop_tokens", Method, InSteps, Branch, (Own, Kept)),
    // Batches and arithmetic
    key("world", Method, InSteps, NewRun, (Own, Renewed)),
    key("batch", Method, InSteps, NewRun, (Own, Renewed)),
    key("kept_out", Method, InSteps, NewRun, (Own, Renewed)),
    key("seed", Seed, InSteps, NewRun, (Own, Renewed)),
    key("pixels", Method, InSteps, Branch, (Given, Kept)),
    key("dtype", Arithmetic, InSteps, Branch, (Own, Renewed)),
    key("initial_loss_scale", Rounding, AtStart, NewRun, (Own, Renewed)),
    key("reduction", Rounding, InSteps, Branch, (Own, Renewed)),
    key("threads_per_device", Rounding, InSteps, Branch, (Own, Renewed)),
    key("cpu_kernels", Rounding, InSteps, Resume, (Own, Renewed)),
    key("augment_on", Nothing, InOperation, NewRun, (Own, Renewed)),
    // Schedule
    key("epochs", Method, InSteps, Extension, (Own, Renewed)),
    key("steps", Method, InSteps, Extension, (Own, Renewed)),
    key("warmup_epochs", Method, InSteps, Extension, (Own, Renewed)),
    key("lr_schedule", Method, InSteps, Extension, (Own, Renewed)),
    key("milestones", Method, InSteps, Extension, (Own, Renewed)),
    key("lr256", Method, InSteps, Extension, (Own, Renewed)),
    // Loss
    key("loss", Method, InSteps, Branch, (Own, Kept)),
    key("loss_function", Method, InSteps, Branch, (Own, Kept)),
    key("loss_options.*", Method, InSteps, Branch, (Own, Kept)),
    key("loss_sees", Method, InSteps, Branch, (Own, Kept)),
    key("temperature", Method, InSteps, Branch, (Own, Kept)),
    // Optimizer
    key("optimizer", Method, InSteps, Branch, (Own, Kept)),
    key("adam_beta2", Method, InSteps, Branch, (Own, Kept)),
    key("weight_decay_on", Method, InSteps, Branch, (Own, Kept)),
    key("clip_grad_norm", Method, InSteps, Branch, (Own, Kept)),
    key("momentum", Method, InSteps, Branch, (Own, WithOptimizer)),
    key("weight_decay", Method, InSteps, Branch, (Own, WithOptimizer)),
    key("trust_coefficient", Method, InSteps, Branch, (Own, WithOptimizer)),
    key("projector_lr_share", Method, InSteps, Branch, (Unused, Kept)),
    key("encoder_lr_share", Method, InSteps, Branch, (Unused, WithOptimizer)),
    // Teacher
    key("parameter_momentum", Method, InSteps, Branch, (Unused, Kept)),
    key("final_parameter_momentum", Method, InSteps, Branch, (Unused, Kept)),
    key("statistics_momentum", Method, InSteps, Branch, (Unused, Kept)),
    key("teacher_norm", Method, InSteps, Branch, (Unused, Kept)),
    key("teacher_statistics", Method, InSteps, NewRun, (Own, Renewed)),
    key("distill.digest", Method, InSteps, NewRun, (Own, Renewed)),
    key("distill.*", Method, InSteps, Branch, (Own, Renewed)),
    // First weights
    key("initial_blocks", Method, AtStart, NewRun, (Own, Renewed)),
    key("initial_filters", Method, AtStart, NewRun, (Own, Renewed)),
    key("encoder_statistics", Method, AtStart, Branch, (Unused, Kept)),
    key("frozen_steps", Method, AtStart, Branch, (Unused, Renewed)),
    key("frozen_share", Method, InSteps, NewRun, (Unused, Kept)),
    key("stores_frozen_state", Nothing, InOperation, NewRun, (Own, Renewed)),
    // Views and images
    key("views.*", Method, InSteps, Branch, (Own, Kept)),
    key("augment.windows", Method, InSteps, Branch, (Own, Renewed)),
    key("augment.mean", Method, InSteps, Branch, (Inherited, Kept)),
    key("augment.std", Method, InSteps, Branch, (Inherited, Kept)),
    key("augment.evaluation_squeezed", Evaluation, InOperation, Branch, (Inherited, Kept)),
    key("augment.evaluation_crop", Evaluation, InOperation, Branch, (Inherited, Kept)),
    key("augment.*", Method, InSteps, Branch, (Own, Kept)),
    key("images.integer_range", Method, InSteps, NewRun, (Given, Kept)),
    key("images.float_range", Method, InSteps, NewRun, (Given, Kept)),
    key("images.background", Method, InSteps, NewRun, (Inherited, Kept)),
    key("images.bands", Method, InSteps, NewRun, (Inherited, Kept)),
    key("images.reduce_to", Method, InSteps, NewRun, (Given, Renewed)),
    // Linear evaluation
    key("linear.side", Method, InSteps, NewRun, (Given, Renewed)),
    key("linear.digest", Method, InSteps, NewRun, (Given, Renewed)),
    key("linear.classes", Method, InSteps, NewRun, (Given, Renewed)),
    key("linear.draws", Method, InSteps, NewRun, (Own, Renewed)),
    key("linear.rates", Method, InSteps, NewRun, (Own, Renewed)),
    key("linear.patches", Method, InSteps, NewRun, (Own, Renewed)),
    // Operation that can change the weights
    key("run.elastic", Arithmetic, InSteps, Resume, (Own, Renewed)),
    key("run.on_not_finite", Arithmetic, InSteps, Resume, (Own, Renewed)),
    key("run.mixed_arithmetic", Rounding, InSteps, Resume, (Own, Renewed)),
    key("run.deterministic", Rounding, InSteps, Resume, (Own, Renewed)),
    key("run.tf32", Rounding, InSteps, Resume, (Own, Renewed)),
    key("run.fused_norms", Rounding, InSteps, Resume, (Own, Renewed)),
    // Evaluations
    operation("run.evaluate", Evaluation),
    operation("run.evaluate_every", Evaluation),
    operation("run.online_probe", Evaluation),
    operation("run.online_probe_every", Evaluation),
    operation("run.evaluate_on", Evaluation),
    operation("run.folds", Evaluation),
    operation("run.keep_duplicates", Evaluation),
    operation("run.evaluate_masks", Evaluation),
    operation("run.annotations", Evaluation),
    operation("run.ignore_classes", Evaluation),
    operation("run.instance_masks", Evaluation),
    operation("run.skip_empty", Evaluation),
    operation("run.evaluate_student", Evaluation),
    operation("run.light_training_images", Evaluation),
    operation("run.light_held_out_images", Evaluation),
    operation("run.measured_images", Evaluation),
    operation("run.compared_images", Evaluation),
    operation("run.measure_every", Evaluation),
    operation("run.knn_k", Evaluation),
    operation("run.knn_temperature", Evaluation),
    // Operation
    operation("run.checkpoint_every", Nothing),
    operation("run.checkpoint_interval", Nothing),
    operation("run.keep_checkpoints", Nothing),
    operation("run.keep_every", Nothing),
    operation("run.loader_threads", Nothing),
    operation("run.loader_ahead", Nothing),
    operation("run.read_timeout", Nothing),
    operation("run.data_wait", Nothing),
    operation("run.on_collapse", Nothing),
    operation("run.pause_limit", Nothing),
    operation("run.replaced_limit", Nothing),
    operation("run.restarts", Nothing),
    operation("run.restart_window", Nothing),
    operation("run.verify_every", Nothing),
    operation("run.ledger", Nothing),
    operation("run.heartbeat_timeout", Nothing),
    operation("run.images_like_masks", Nothing),
    // Where the run's inputs came from
    operation("run.weights_pixels", Nothing),
    operation("run.random_weights", Nothing),
    operation("run.self_distillation", Nothing),
    operation("run.continuation", Nothing),
    operation("run.encoder", Nothing),
    operation("run.best_encoder", Nothing),
    operation("run.distill_source", Nothing),
    operation("run.distill_licence", Nothing),
    operation("run.distill_multiply_adds", Nothing),
    operation("run.loss_source", Nothing),
];

/// The pair says what a linear evaluation and a continued run make of the key.
const fn key(
    name: &'static str,
    effect: Effect,
    acts: Acts,
    changer: Changer,
    heirs: (InHead, Continued),
) -> Key {
    let (in_head, continued) = heirs;
    Key {
        name,
        effect,
        acts,
        changer,
        in_head,
        continued,
    }
}

const fn operation(name: &'static str, effect: Effect) -> Key {
    key(name, effect, InOperation, Resume, (Own, Renewed))
}
