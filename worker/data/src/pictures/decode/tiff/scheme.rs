//! The compression schemes of TIFF, by their codes.

use super::super::DecodeError;
use super::unsupported;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    None,
    /// CCITT group 4.
    Fax,
    Lzw,
    Jpeg,
    Deflate,
    PackBits,
}

impl Compression {
    pub(super) fn of(code: u32) -> Result<Self, DecodeError> {
        let name = match code {
            1 => return Ok(Self::None),
            4 => return Ok(Self::Fax),
            5 => return Ok(Self::Lzw),
            7 => return Ok(Self::Jpeg),
            8 | 32946 => return Ok(Self::Deflate),
            32773 => return Ok(Self::PackBits),
            2 | 3 => "CCITT group 3",
            6 => "old-style JPEG",
            33003..=33005 | 34712 => "JPEG 2000",
            34887 => "LERC",
            34925 => "LZMA",
            34926 | 50000 => "Zstandard",
            34927 | 50001 => "WebP",
            50002 | 52546 => "JPEG XL",
            _ => return Err(unsupported(&format!("the compression {code}"))),
        };
        Err(unsupported(&format!("{name} compression")))
    }
}
