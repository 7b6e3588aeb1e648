//! The rates and views of an automatic run that begins with random weights. `docs/benchmarks.md` has what they reach.

use super::{Choice, tuned_rate};

/// From so many steps on, a run takes settings like the published ones.
const LONG: u64 = 30_000;
/// Below so many images, colour and brightness alone tell one from the others.
const FEW_IMAGES: u64 = 10_000;

/// Returns the settings for views of less than 128 pixels.
pub(super) fn small_views(n_samples: u64) -> Vec<Choice> {
    if n_samples >= FEW_IMAGES {
        let reason = "small views have little detail to lose";
        return vec![Choice::new("augment.crop_area", [0.2, 1.0], reason)];
    }
    let reason = "few images could be told apart by colour alone";
    vec![
        Choice::new(
            "augment.crop_area",
            [0.6, 1.0],
            "without colour, a view must show the shape",
        ),
        Choice::new("augment.brightness", 0.6, reason),
        Choice::new("augment.contrast", 0.6, reason),
        Choice::new("augment.saturation", 0.8, reason),
        Choice::new("augment.hue", 0.5, reason),
        Choice::new("augment.grayscale_p", 0.8, reason),
        Choice::new("augment.solarize_p", [0.5, 0.5], reason),
    ]
}

pub(super) fn rates(batch: u64, n_steps: u64) -> Vec<Choice> {
    if n_steps < LONG {
        return of_short_run(batch);
    }
    let (lr256, decay) = if n_steps < 50_000 {
        (0.15, 5e-4)
    } else {
        (0.05, 1e-4)
    };
    let reason = "for the number of steps";
    vec![
        Choice::new("lr256", f64::min(lr256, 0.8 * 256.0 / batch as f64), reason),
        Choice::new("weight_decay", decay, reason),
        Choice::new("parameter_momentum", 0.99, reason),
    ]
}

/// With one rate for all parts, the features first shrink to a few directions, and a short run ends before they have
/// spread again. They keep their directions if the projector cannot drop any, and the predictor is always ahead. The
/// teacher need not be slow then.
fn of_short_run(batch: u64) -> Vec<Choice> {
    vec![
        Choice::new("initial_blocks", "identity", "a shallow start learns sooner"),
        Choice::new(
            "lr256",
            tuned_rate::lr256(1.0, batch),
            "the predictor's; grows with the root of the batch",
        ),
        Choice::new("encoder_lr_share", 0.1, "so that the predictor keeps up"),
        Choice::new(
            "projector_lr_share",
            0.0,
            "a random projector keeps the features' rank",
        ),
        Choice::new("weight_decay", 5e-4, "for a short run"),
        Choice::new("parameter_momentum", 0.8, "for a short run"),
    ]
}
