//! The exchanges of synchronised BatchNorm, and their record.
//!
//! A synchronised norm needs all images of the batch at once, so a device computes its whole share as one slice. Each exchange fills
//! a table with a row for each device. The step keeps the tables, so a check can compute any slice again without the group, and compare
//! the rows that its device has sent. Nothing in a table counts before the step's proof.

use std::fmt;
use std::sync::Arc;

use m2t_common::Slice;
use m2t_encoder::model::norm::groups::NormPeers;
use m2t_torch::TorchError;
use parking_lot::Mutex;
use tch::Tensor;

use super::waits::PeerWaits;
use crate::training::reduction::{StepError, Summation};

/// The exchanges of one slice's passes. On a GPU, autograd calls it from a thread of its own.
pub(super) struct NormExchange {
    source: Source,
    record: Mutex<Record>,
}

enum Source {
    Group(Summation, Arc<PeerWaits>),
    /// The tables of the step that is being checked.
    Recorded,
}

#[derive(Default)]
struct Record {
    tables: Vec<Tensor>,
    /// What the slice has added to each table so far.
    rows: Vec<Tensor>,
    failure: Option<TorchError>,
}

impl NormExchange {
    pub(super) fn with(summation: &Summation, waits: &Arc<PeerWaits>) -> Arc<Self> {
        Arc::new(Self {
            source: Source::Group(summation.clone(), Arc::clone(waits)),
            record: Mutex::default(),
        })
    }

    /// Returns an exchange that answers with the tables of this one.
    pub(super) fn again(&self) -> Arc<Self> {
        let tables = Vec::from_iter(self.record.lock().tables.iter().map(Tensor::shallow_clone));
        Arc::new(Self {
            source: Source::Recorded,
            record: Mutex::new(Record {
                tables,
                ..Record::default()
            }),
        })
    }

    /// Returns the slice's rows, or why its passes are void.
    pub(super) fn finish(&self) -> Result<Vec<Tensor>, TorchError> {
        let mut record = self.record.lock();
        let rows = std::mem::take(&mut record.rows);
        record.failure.clone().map_or(Ok(rows), Err)
    }

    /// Blames the devices whose rows were the first that are not finite, because they spoil the norms of all others. Every device
    /// must call it.
    pub(super) fn require_finite(&self, own: Slice, summation: &Summation) -> Result<(), StepError> {
        for table in &self.record.lock().tables {
            let row = table.get(summation.group.index() as i64);
            summation.require_finite("a sum of BatchNorm", &table.view([-1]), &[(own, row)])?;
        }
        Ok(())
    }
}

impl NormPeers for NormExchange {
    fn gather(&self, row: Tensor) -> Tensor {
        let record = &mut *self.record.lock();
        let Source::Group(summation, waits) = &self.source else {
            record.rows.push(row);
            return record.tables[record.rows.len() - 1].shallow_clone();
        };

        let group = &summation.group;
        let table = Tensor::zeros([group.size() as i64, row.size()[0]], (row.kind(), row.device()));
        let mut own = table.get(group.index() as i64);
        own.copy_(&row);
        if record.failure.is_none() {
            record.failure = waits
                .during(row.device(), || summation.share(&table)?.wait())
                .err();
        }

        // The memory of a failed operation may still be written to.
        if record.failure.is_some() {
            return row.unsqueeze(0);
        }
        record.rows.push(own);
        record.tables.push(table.shallow_clone());
        table
    }

    fn fail(&self, error: TorchError) {
        self.record.lock().failure.get_or_insert(error);
    }
}

impl fmt::Debug for NormExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NormExchange").finish_non_exhaustive()
    }
}
