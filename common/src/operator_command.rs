//! Commands of an operator, and the coordinator's replies.

use std::fmt;

use crate::ids::{MachineName, Step};

#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(tag = "order", content = "machine", rename_all = "snake_case")]
pub enum OperatorCommand {
    /// Stop at the next step boundary, with a checkpoint. Machines stay attached and wait.
    Pause,
    Resume,
    /// Stop at the next step boundary, with a checkpoint, and end the run's processes.
    Stop,
    /// Release a machine at the next step boundary. The others continue without it.
    Drain(MachineName),
    /// Take back a machine that was set aside because its trainers kept failing.
    Readmit(MachineName),
}

/// The immediate reply. The status shows when the command has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandReply {
    Accepted(CommandAccepted),
    Refused(CommandRefused),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandAccepted {
    WillPause,
    /// The run is paused. It was not training, or was paused before.
    Paused {
        /// The step from which the run will continue.
        at: Step,
    },
    Resumed,
    WillStop,
    Readmitted {
        machine: MachineName,
    },
    WillDrain {
        machine: MachineName,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandRefused {
    NotPaused,
    NoSuchMachine {
        machine: MachineName,
        attached: Vec<MachineName>,
    },
    NotSetAside {
        machine: MachineName,
        set_aside: Vec<MachineName>,
    },
    /// The run has ended, or is finishing its last step.
    Over,
}

impl fmt::Display for CommandAccepted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WillPause => f.write_str(
                "pausing: all devices stop at the next step boundary, with a checkpoint; m2t resume continues the run",
            ),
            Self::Paused { at } => write!(f, "paused at step {at}; m2t resume continues the run"),
            Self::Resumed => f.write_str("resumed: the run continues as soon as enough devices are ready"),
            Self::WillStop => f.write_str(
                "stopping: all devices stop at the next step boundary, with a checkpoint; the same commands continue the run",
            ),
            Self::Readmitted { machine } => write!(f, "machine {machine} takes part in the run again"),
            Self::WillDrain { machine } => write!(
                f,
                "machine {machine} leaves at the next step boundary without losing work; its daemon exits, and the other machines continue"
            ),
        }
    }
}

impl fmt::Display for CommandRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotPaused => f.write_str("the run is not paused; m2t status shows where it stands"),
            Self::NoSuchMachine { machine, attached } if attached.is_empty() => {
                write!(f, "no machine is called {machine}; no machine is attached")
            }
            Self::NoSuchMachine { machine, attached } => {
                let names: Vec<&str> = attached.iter().map(MachineName::as_str).collect();
                write!(
                    f,
                    "no machine is called {machine}; attached machines: {}",
                    names.join(", ")
                )
            }
            Self::NotSetAside { machine, set_aside } if set_aside.is_empty() => {
                write!(f, "machine {machine} is not set aside; no machine is")
            }
            Self::NotSetAside { machine, set_aside } => {
                let names: Vec<&str> = set_aside.iter().map(MachineName::as_str).collect();
                write!(
                    f,
                    "machine {machine} is not set aside; machines set aside: {}",
                    names.join(", ")
                )
            }
            Self::Over => f.write_str("the run is ending and accepts no more commands"),
        }
    }
}
