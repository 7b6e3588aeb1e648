//! One line of `train_log.txt`, in the order of the published log: epoch, remaining time, iteration, data
//! time, learning rate, loss. Epochs and iterations count from 1.

use m2t_coordinator_core::CommittedStep;

pub(super) fn line(step: &CommittedStep) -> String {
    let n_epochs = step.total_steps.div_ceil(step.steps_per_epoch.max(1));
    format!(
        "epoch: {}/{n_epochs}, remaining: {}, iteration: {}/{}, data time: {:.3} s, lr: {:.6}, loss: {:.6}\n",
        step.epoch + 1,
        remaining(step.remaining_seconds),
        step.step_in_epoch + 1,
        step.steps_per_epoch,
        step.report.data_wait.as_secs_f64(),
        step.rates.learning_rate,
        step.report.loss,
    )
}

/// Formats a duration, such as `1d 02:03:04`.
fn remaining(seconds: f64) -> String {
    let time = std::time::Duration::try_from_secs_f64(seconds);
    let seconds = time.unwrap_or_default().as_secs();

    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let minutes = seconds / 60 % 60;
    format!("{days}d {hours:02}:{minutes:02}:{:02}", seconds % 60)
}
