//! Ids and counters as separate types, so that the compiler tells a rank from a device.

use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

macro_rules! numbers {
    ($($(#[$doc:meta])* $name:ident($inner:ty);)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
        #[serde(transparent)]
        pub struct $name(pub $inner);
    )*};
}

numbers! {
    /// Part of the computation, `0..world`: a slice of every batch, a BatchNorm group and an augmentation.
    Rank(u32);
    /// Number of a device on its machine, from 0.
    DeviceIndex(u32);
    /// Number of a placement. It increases by one with each new placement and is never reused. All programs
    /// refuse messages of an older generation.
    Generation(u64);
    /// Number of optimizer updates: the state *at step k* is the state after k commits. Training begins at 0.
    Step(u64);
    /// Milliseconds since the Unix epoch. The coordinator core uses only differences.
    Timestamp(u64);
}

impl Generation {
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Step {
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Timestamp {
    /// Returns the time `duration` later; saturates.
    pub fn after(self, duration: Duration) -> Self {
        let milliseconds = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(milliseconds))
    }

    /// Returns the time since `earlier`, or zero if the clock was set back.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// Name of a machine: `--name` or its host name. 1 to 64 letters, digits, `.`, `-`, `_`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String")]
pub struct MachineName(String);

#[derive(Debug, thiserror::Error)]
#[error(
    "machine name {0:?} is not 1 to 64 letters, digits, dots, hyphens or underscores; pass another with --name"
)]
pub struct BadMachineName(String);

impl MachineName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for MachineName {
    type Error = BadMachineName;

    fn try_from(name: String) -> Result<Self, BadMachineName> {
        let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if (1..=64).contains(&name.len()) && name.chars().all(legal) {
            Ok(Self(name))
        } else {
            Err(BadMachineName(name))
        }
    }
}

impl std::str::FromStr for MachineName {
    type Err = BadMachineName;

    fn from_str(name: &str) -> Result<Self, BadMachineName> {
        Self::try_from(name.to_owned())
    }
}

/// A device of the cluster, written `machine:index`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{machine}:{index}")]
pub struct DeviceId {
    pub machine: MachineName,
    pub index: DeviceIndex,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_names_are_checked_where_they_enter() {
        for good in ["a", "node-07.rack_2", &"x".repeat(64)] {
            assert_eq!(good.parse::<MachineName>().unwrap().as_str(), good);
        }
        for bad in ["", "two words", "ümlaut", &"x".repeat(65)] {
            assert!(bad.parse::<MachineName>().is_err(), "{bad:?}");
            assert!(
                serde_json::from_value::<MachineName>(bad.into()).is_err(),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn time_never_runs_backwards() {
        assert_eq!(Timestamp(5).since(Timestamp(9)), Duration::ZERO);
        assert_eq!(
            Timestamp(u64::MAX).after(Duration::from_secs(1)),
            Timestamp(u64::MAX)
        );
    }
}
