//! The proof that the operations of a group delivered the right bytes.
//!
//! An aborted kernel of NCCL stops waiting for its peers, and still tells them that it has sent its part. Their
//! operations then end without an error, on whatever bytes the buffers held. A barrier can end in the same way, so it
//! proves nothing. A sum whose total is known does:
//!
//! 1. Each device waits until its earlier operations have ended before any abort of its own.
//! 2. It adds its share, a number that depends on the group, on the number of the proof and on its index. Old bytes
//!    give another total, so the right one shows that every device has come this far.
//! 3. The devices add their totals once more. An aborted kernel also overwrites buffers that a slower neighbour still
//!    reads, and this round shows that no device was aborted before all had left their earlier operations.
//!
//! Gloo needs no proof. A message counts only when all its bytes have arrived, and a device sends nothing after a
//! failure.

use m2t_common::recipe::random::RandomStream;
use tch::{Kind, Tensor};

use super::{Collective, ReduceOp};
use crate::TorchError;
use crate::stream::upload;

/// Leaves room for the total of two rounds on 2,048 devices.
const N_SHARES: u64 = 1 << 40;

/// Decides whether the operations before it count. Its total stays on the device until it is read.
#[derive(Debug)]
#[must_use = "the operations count only once the proof is read"]
pub struct Proof(Option<Totals>);

#[derive(Debug)]
struct Totals {
    found: Tensor,
    expected: f64,
}

impl Proof {
    /// For a group whose operations either deliver the right bytes or fail.
    pub fn needless() -> Self {
        Self(None)
    }

    /// Sums the shares of all devices. `key` is equal on all of them and serves only once. Requires that this device's
    /// earlier operations have ended.
    pub(super) fn sum(group: &dyn Collective, key: [u64; 2]) -> Result<Self, TorchError> {
        let mut random = RandomStream::new("proof", &key);
        let draw = |_| random.below(N_SHARES).cast_signed();
        let shares: Vec<i64> = (0..group.size()).map(draw).collect();

        let device = group.tensor_device().unwrap_or(tch::Device::Cpu);
        let total = upload(&[shares[group.index()]], device);
        // The sum is repeated on purpose: see step 3 in the description of this module.
        group.all_reduce(&total, ReduceOp::Sum)?.wait()?;
        group.all_reduce(&total, ReduceOp::Sum)?.wait()?;

        let expected = shares.iter().sum::<i64>().wrapping_mul(group.size() as i64);
        Ok(Self(Some(Totals {
            found: total.f_to_kind(Kind::Double)?,
            expected: expected as f64,
        })))
    }

    /// Fails with [`TorchError::Spoiled`] unless the proof holds.
    pub fn check(self) -> Result<(), TorchError> {
        match self.0 {
            Some(_) => self.read(Vec::new()).map(drop),
            None => Ok(()),
        }
    }

    /// Returns the numbers of float64 `vectors` if the proof holds. They reach the host in one copy with the total.
    pub fn read(self, mut vectors: Vec<Tensor>) -> Result<Vec<f64>, TorchError> {
        let Some(Totals { found, expected }) = self.0 else {
            return Ok(Tensor::f_cat(&vectors, 0)?.try_into()?);
        };

        vectors.push(found);
        let mut numbers: Vec<f64> = Tensor::f_cat(&vectors, 0)?.try_into()?;
        if numbers.pop() != Some(expected) {
            return Err(TorchError::Spoiled);
        }
        Ok(numbers)
    }
}
