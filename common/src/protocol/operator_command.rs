//! Commands of an operator, and the coordinator's replies.

use std::time::Duration;

use derive_more::Display;
use itertools::Itertools;

use crate::ids::{MachineName, Step};
use crate::span;

#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(tag = "order", content = "machine", rename_all = "snake_case")]
pub enum OperatorCommand {
    /// Stop at the next step boundary, with a checkpoint. Machines stay attached and wait.
    Pause,
    Resume,
    /// Continue from the checkpoint of this step: accept the steps up to it, and undo the later ones.
    #[serde(skip)]
    ResumeFrom(Step),
    /// Stop at the next step boundary, with a checkpoint, and end the run's processes.
    Stop,
    /// Release a machine at the next step boundary. The others continue without it.
    Drain(MachineName),
    /// Take back a machine that was excluded because its trainers kept failing.
    Readmit(MachineName),
    /// Stop counting a lost machine as missing.
    Dismiss(MachineName),
    /// Stop waiting for more devices.
    Begin,
    /// Turn elastic batches on, for the rest of the run.
    Elastic,
    /// Fit the rest of the schedule into this time from now.
    #[serde(skip)]
    Deadline(Duration),
    /// Let the run take as long as its schedule needs.
    #[serde(skip)]
    RemoveDeadline,
}

/// The immediate reply. The status shows when the command has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandReply {
    Accepted(CommandAccepted),
    Refused(CommandRefused),
}

#[derive(Clone, Debug, PartialEq, Eq, Display)]
pub enum CommandAccepted {
    #[display(
        "pausing: all devices stop at the next step boundary, with a checkpoint; m2t resume continues the run"
    )]
    WillPause,
    /// The run was not training, or was paused before. It will continue from step `at`.
    #[display("paused at step {at}; m2t resume continues the run")]
    Paused { at: Step },
    #[display("resumed: the run continues as soon as enough devices are ready")]
    Resumed,
    #[display("the run saves its state, and then continues from step {step}")]
    WillResumeFrom { step: Step },
    #[display(
        "stopping: all devices stop at the next step boundary, with a checkpoint; the same commands continue the run"
    )]
    WillStop,
    #[display("machine {machine} takes part in the run again")]
    Readmitted { machine: MachineName },
    #[display(
        "machine {machine} leaves at the next step boundary without losing work; its worker exits, and the other machines continue"
    )]
    WillDrain { machine: MachineName },
    #[display("machine {machine} no longer counts as missing; it may still join again")]
    Dismissed { machine: MachineName },
    #[display("the run begins on {}, and grows when others join", crate::counted(*n_devices, "device"))]
    WillBegin { n_devices: u64 },
    #[display("the recipe is chosen for {}, and the run begins", crate::counted(*n_devices, "device"))]
    WillDecide { n_devices: u64 },
    #[display(
        "elastic batches are on: devices get shares of each batch by their speed, so the result is no longer bit-reproducible"
    )]
    Elastic,
    #[display("the run will end within {}; m2t status shows its new length once the speed is measured", span(*within))]
    Deadline { within: Duration },
    #[display(
        "the run has no deadline now; it keeps its length, or returns to that of its recipe if that is longer, and ends soon if it is past both"
    )]
    DeadlineRemoved,
}

#[derive(Clone, Debug, PartialEq, Eq, Display)]
pub enum CommandRefused {
    #[display("the run is not paused; m2t status shows where it stands")]
    NotPaused,
    #[display(
        "the steps after {good} may be wrong, and no checkpoint is close to that step; choose one with m2t resume --from STEP; {}",
        choices(steps)
    )]
    StepNeeded { good: Step, steps: Vec<Step> },
    #[display(
        "the run has no checkpoint of step {step} to continue from; {}",
        choices(steps)
    )]
    NoSuchStep { step: Step, steps: Vec<Step> },
    #[display(
        "the run has already repeated the steps up to {step}, so nothing is left to restore; m2t status shows where it stands"
    )]
    Repeated { step: Step },
    #[display("the run is about to continue from step {step}; try again when m2t status shows that it has")]
    Resuming { step: Step },
    #[display(
        "no machine is called {machine}; {}",
        listed("attached machines", attached, "no machine is attached")
    )]
    NoSuchMachine {
        machine: MachineName,
        attached: Vec<MachineName>,
    },
    #[display(
        "machine {machine} is not excluded; {}",
        listed("excluded machines", set_aside, "no machine is")
    )]
    NotSetAside {
        machine: MachineName,
        set_aside: Vec<MachineName>,
    },
    #[display(
        "machine {machine} is not lost; {}",
        listed("lost machines", lost, "no machine is")
    )]
    NotLost {
        machine: MachineName,
        lost: Vec<MachineName>,
    },
    #[display("the run does not wait for devices; m2t status shows where it stands")]
    NotWaiting,
    #[display(
        "no device is ready to train; start m2t-worker on a machine, and try again when m2t status shows it"
    )]
    NoDevices,
    #[display("the run cannot be elastic: {_0}; add devices instead")]
    CannotBeElastic(crate::recipe::WholeRanks),
    #[display("the run has no recipe yet, and takes only m2t begin and m2t stop")]
    NoRecipe,
    #[display(
        "the deadline is too near: the run needs at least {} to lower its learning rate, evaluate and save\n\
         hint: give it more time, or end it with m2t stop",
        span(*needed)
    )]
    TooLittleTime { needed: Duration },
    /// The run has ended, or is finishing its last step.
    #[display("the run is ending and accepts no more commands")]
    Over,
}

fn choices(steps: &[Step]) -> String {
    format!(
        "it can continue from these steps: {}",
        crate::some_of(steps.iter().rev())
    )
}

fn listed(title: &str, machines: &[MachineName], if_empty: &str) -> String {
    match machines {
        [] => if_empty.to_owned(),
        _ => format!("{title}: {}", machines.iter().format(", ")),
    }
}
