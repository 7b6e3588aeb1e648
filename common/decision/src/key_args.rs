//! The recipe keys that have options of their own, in `m2t` and in the coordinator.

#[derive(clap::Args, Clone, Debug, Default)]
pub struct KeyArgs {
    /// Images per step over all machines [default: the recipe's]
    #[arg(short, long = "batch-size", alias = "batch_size", value_name = "N", help_heading = Self::HEADING)]
    pub batch: Option<u64>,
    /// Length of the run in epochs [default: the recipe's]
    #[arg(long, value_name = "N", help_heading = Self::HEADING)]
    pub epochs: Option<u64>,
    /// Learning rate for a batch of 256, the key lr256. The peak rate is this times batch / 256 [default: the recipe's]
    #[arg(long, alias = "learning-rate", value_name = "RATE", help_heading = Self::HEADING)]
    pub lr: Option<f64>,
    /// Seed of initialisation, sample order and augmentation [default: the recipe's]
    #[arg(long, value_name = "N", help_heading = Self::HEADING)]
    pub seed: Option<u64>,
}

impl KeyArgs {
    pub const HEADING: &str = "Recipe options";

    /// Returns them as values of `--set`.
    pub fn sets(&self) -> Vec<String> {
        let mut sets = Vec::new();
        sets.extend(self.batch.map(|batch| format!("batch={batch}")));
        sets.extend(self.epochs.map(|epochs| format!("epochs={epochs}")));
        // As TOML writes numbers: 1.0 and 1e-7.
        sets.extend(self.lr.map(|lr| format!("lr256={lr:?}")));
        sets.extend(self.seed.map(|seed| format!("seed={seed}")));
        sets
    }
}
