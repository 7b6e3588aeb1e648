//! Answers the requests of the Python module, which keeps a program running between its calls (`python/m2t/_resident.py`).
//!
//! A message is the lengths of a JSON value and of a payload, in eight little-endian bytes each, and then both. Requests arrive on
//! standard input, and answers leave on standard output. The program's first message says that it is ready.

use std::io::{self, BufRead, Read};

use serde_json::Value;

use crate::log::write_unbuffered;

/// Reads requests into one buffer, because fresh memory would cost more than the transfer.
#[derive(Default)]
pub struct Requests(Vec<u8>);

impl Requests {
    /// Returns `None` when the caller has left.
    pub fn receive(&mut self) -> io::Result<Option<(Value, &[u8])>> {
        let mut input = io::stdin().lock();
        if input.fill_buf()?.is_empty() {
            return Ok(None);
        }

        let mut lengths = [[0; 8]; 2];
        input.read_exact(lengths.as_flattened_mut())?;
        let [of_json, of_payload] = lengths.map(|length| u64::from_le_bytes(length) as usize);
        let n_bytes = of_json.saturating_add(of_payload);
        if self.0.len() < n_bytes {
            self.0 = vec![0; n_bytes];
        }

        input.read_exact(&mut self.0[..n_bytes])?;
        let (json, payload) = self.0[..n_bytes].split_at(of_json);
        Ok(Some((serde_json::from_slice(json)?, payload)))
    }
}

pub fn answer(value: &Value, payload: &[u8]) -> io::Result<()> {
    let json = value.to_string();
    let lengths = [json.len(), payload.len()].map(|length| (length as u64).to_le_bytes());
    write_unbuffered(&[lengths.as_flattened(), json.as_bytes()].concat())?;
    write_unbuffered(payload)
}
