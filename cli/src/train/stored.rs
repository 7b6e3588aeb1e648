//! What an output folder holds of a run that `m2t train` may continue.

use std::path::Path;

use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::recipe::Facts;
use m2t_common::recipe::facts::Weights;
use m2t_common::{Recipe, Step, UsageError};
use m2t_run_files::{InitRecord, Warnings, account, begun_recipe};

/// The default is an empty folder.
#[derive(Default)]
pub(crate) struct StoredRun {
    pub(crate) begun: Option<Recipe>,
    init: Option<InitRecord>,
    /// Known once the run has committed a step.
    pub(super) data: Option<DatasetInfo>,
}

impl StoredRun {
    pub(crate) fn read(output: &Path) -> Result<Self, UsageError> {
        Ok(Self {
            begun: begun_recipe(output),
            init: InitRecord::of(output)?,
            data: data_of_run(output),
        })
    }

    pub(super) fn facts(&self) -> Facts {
        let init = self.init.as_ref();
        Facts {
            begun: self.begun.clone(),
            weights: init.map(|init| Weights::Recorded(init.sets.clone())),
            ..Facts::default()
        }
    }
}

fn data_of_run(output: &Path) -> Option<DatasetInfo> {
    let ledger = account(output, &mut Warnings::default())?;
    let is_bound = ledger.ledger.end() > Step(0) && !ledger.fingerprint.is_empty();
    is_bound.then_some(DatasetInfo {
        n_samples: ledger.n_samples,
        fingerprint: ledger.fingerprint,
    })
}
