//! The id by which the devices of a group find each other. The first device of a generation creates it.

use std::fmt;
use std::str::FromStr;

use m2t_common::recipe::random::RandomStream;

use super::NcclError;

const N_BYTES: usize = 128;

/// NCCL's opaque id of one group. Its text form has 256 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(transparent)]
pub struct UniqueId([u8; N_BYTES]);

impl UniqueId {
    pub(super) const BLANK: Self = Self([0; N_BYTES]);

    /// Returns a number that is equal for equal ids in every build.
    pub(super) fn hash(self) -> u64 {
        RandomStream::new("group", &self.0.map(u64::from)).bits()
    }
}

impl fmt::Display for UniqueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for UniqueId {
    type Err = NcclError;

    fn from_str(text: &str) -> Result<Self, NcclError> {
        let is_hex = text.bytes().all(|digit| digit.is_ascii_hexdigit());
        if text.len() != 2 * N_BYTES || !is_hex {
            return Err(NcclError::NoUniqueId {
                n_characters: text.chars().count(),
            });
        }

        let byte = |i| u8::from_str_radix(&text[2 * i..][..2], 16).expect("two digits are a byte");
        Ok(Self(std::array::from_fn(byte)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_comes_back_from_its_text() {
        let id = UniqueId(std::array::from_fn(|i| (7 * i % 256) as u8));
        let text = id.to_string();
        assert_eq!(text.len(), 256);
        assert!(text.starts_with("00070e15"), "{text}");
        assert_eq!(text.parse::<UniqueId>().unwrap(), id);
        assert_eq!(text.to_uppercase().parse::<UniqueId>().unwrap(), id);
        for bad in [
            "",
            "127.0.0.1:4711",
            &text[1..],
            &text.replace('0', "g"),
            &"ä".repeat(128),
        ] {
            let error = bad.parse::<UniqueId>().unwrap_err().to_string();
            assert!(error.contains("256 hexadecimal digits"), "{error}");
        }
    }
}
