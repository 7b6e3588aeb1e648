//! The published variables `MACHINE` and `MACHINE_TOTAL`.

use std::ffi::OsString;

use m2t_common::{UsageError, refuse, usage};
use m2t_worker::devices::Devices;

/// Number of this machine, from 0, and number of all machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MachinePosition {
    pub(super) machine: u32,
    pub(super) of: u32,
}

impl MachinePosition {
    pub(crate) fn of_environment() -> Result<Self, UsageError> {
        Self::read(std::env::var_os("MACHINE"), std::env::var_os("MACHINE_TOTAL"))
    }

    pub(super) fn read(machine: Option<OsString>, total: Option<OsString>) -> Result<Self, UsageError> {
        let (machine, of) = (number("MACHINE", machine, 0)?, number("MACHINE_TOTAL", total, 1)?);
        if of == 0 {
            refuse!("MACHINE_TOTAL=0 is no number of machines; set it to 1 or more");
        }
        if machine >= of {
            refuse!(
                "MACHINE={machine} is out of range for MACHINE_TOTAL={of}; number the machines from 0 to {}",
                of - 1
            );
        }
        Ok(Self { machine, of })
    }

    /// Returns the number of devices on all machines, if each has as many as this one.
    pub(crate) fn n_devices(self, here: &Devices) -> u32 {
        u32::try_from(here.count())
            .unwrap_or(u32::MAX)
            .saturating_mul(self.of)
    }
}

fn number(name: &str, value: Option<OsString>, usual: u32) -> Result<u32, UsageError> {
    let value = value.unwrap_or(usual.to_string().into());
    let number = value.to_str().and_then(|text| text.trim().parse().ok());
    number.ok_or_else(|| {
        usage!(
            "{name}={} is not a whole number; set MACHINE to the number of this machine, from 0, and MACHINE_TOTAL to the number of machines",
            value.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_one_of_those_there_are() {
        let read = |machine: Option<&str>, of: Option<&str>| {
            MachinePosition::read(machine.map(OsString::from), of.map(OsString::from))
                .map_err(|e| e.to_string())
        };
        assert_eq!(read(None, None), Ok(MachinePosition { machine: 0, of: 1 }));
        let last = MachinePosition { machine: 3, of: 4 };
        assert_eq!(read(Some("3"), Some("4")), Ok(last));
        assert_eq!(last.n_devices(&"cpu:8".parse().unwrap()), 32);
        for (machine, of, expected) in [
            (Some("4"), Some("4"), "from 0 to 3"),
            (Some("1"), None, "MACHINE=1 is out of range for MACHINE_TOTAL=1"),
            (Some("two"), Some("4"), "MACHINE=two is not a whole number"),
            (None, Some("-1"), "MACHINE_TOTAL=-1"),
            (None, Some("0"), "MACHINE_TOTAL=0"),
        ] {
            let said = read(machine, of).unwrap_err();
            assert!(said.contains(expected), "{said}");
        }
    }
}
