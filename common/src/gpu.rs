//! Names and descriptions of GPUs. This module does not access the hardware.

use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Display)]
pub enum GpuName {
    /// Number among the GPUs that the process sees. Unlike the UUID, it may change.
    Number(u32),
    /// `GPU-` and 32 lower-case hexadecimal digits, in groups of 8, 4, 4, 4 and 12.
    Uuid(String),
}

/// A GPU as `m2t-trainer gpus` describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuInfo {
    pub number: u32,
    /// In the form of [`GpuName::Uuid`].
    pub uuid: String,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not the name of a GPU; give its number, or its UUID as nvidia-smi -L shows it (GPU-8a1f…, 36 characters after GPU-)"
)]
pub struct InvalidGpuName(String);

impl FromStr for GpuName {
    type Err = InvalidGpuName;

    fn from_str(text: &str) -> Result<Self, InvalidGpuName> {
        let wrong = || InvalidGpuName(text.to_owned());
        if !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit()) {
            return text.parse().map(Self::Number).map_err(|_| wrong());
        }
        let uuid = text.strip_prefix("GPU-").ok_or_else(wrong)?;
        let is_hex = uuid.chars().all(|c| c == '-' || c.is_ascii_hexdigit());
        if !is_hex || uuid.split('-').map(str::len).ne([8, 4, 4, 4, 12]) {
            return Err(wrong());
        }
        Ok(Self::Uuid(format!("GPU-{}", uuid.to_ascii_lowercase())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_named_by_number_or_uuid() {
        const UUID: &str = "GPU-8a1fB2c3-0011-2233-4455-66778899aabb";
        assert_eq!("7".parse(), Ok(GpuName::Number(7)));
        let named: GpuName = UUID.parse().unwrap();
        assert_eq!(
            named,
            GpuName::Uuid("GPU-8a1fb2c3-0011-2233-4455-66778899aabb".to_owned())
        );
        assert_eq!(named.to_string().parse(), Ok(named));
        for bad in [
            "",
            "-1",
            "+1",
            "4294967296",
            "GPU-",
            "gpu-8a1f",
            &UUID[4..],
            &UUID[..39],
            &UUID.replace('f', "g"),
        ] {
            let error = bad.parse::<GpuName>().unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("{bad:?} is not the name of a GPU")),
                "{error}"
            );
        }
    }
}
