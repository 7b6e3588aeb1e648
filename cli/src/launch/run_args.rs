//! The options that `m2t launch`, `m2t train` and `m2t eval` pass to the coordinator.

use clap::Args;
use m2t_decision::{DeadlineArgs, KeyArgs};

use super::protocol::Program;

/// Headings in the help.
pub(crate) const RECIPE: &str = KeyArgs::HEADING;
pub(crate) const MACHINES: &str = "Cluster options";

#[derive(Args, Clone, Debug, Default)]
#[command(mut_arg("time", |arg| arg.help_heading(RECIPE)), mut_arg("until", |arg| arg.help_heading(RECIPE)))]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) deadline: DeadlineArgs,
    /// Override a recipe key, for example lr256=0.3 or augment.hue=0.05; can be repeated
    #[arg(long, value_name = "KEY=VALUE", help_heading = RECIPE)]
    pub(crate) set: Vec<String>,
    /// Train a finished run longer, from its last state on, with more --epochs or with --time
    #[arg(long, help_heading = RECIPE)]
    pub(crate) extend: bool,
    /// Number of ranks [default: the recipe's]. Fewer devices host several ranks each
    #[arg(long, value_name = "N", help_heading = MACHINES)]
    pub(crate) world: Option<u32>,
    /// Number of devices with which a new run begins, over all machines [default: all of them; for m2t launch with a named
    /// recipe, as many as ranks]
    #[arg(long, value_name = "N", help_heading = MACHINES)]
    pub(crate) start_devices: Option<u32>,
    /// Smallest number of devices with which a run that has begun continues [default: 1]
    #[arg(long, value_name = "N", help_heading = MACHINES)]
    pub(crate) min_devices: Option<u32>,
    /// Let the devices share each batch by their speed, so that a lost or slow device costs only its share. The result then
    /// depends on which devices took part. A run keeps this once it is on
    #[arg(long, help_heading = MACHINES)]
    pub(crate) elastic: bool,
    /// Keep a copy of the run in a bucket. If the output folder is empty or damaged, continue from that copy
    #[arg(long, value_name = "s3://BUCKET/FOLDER")]
    pub(crate) mirror: Option<String>,
}

impl RunArgs {
    /// Returns the recipe keys that are set on the command line.
    pub(crate) fn sets(&self) -> Vec<String> {
        let mut sets = self.set.clone();
        sets.extend(self.keys.sets());
        if self.elastic {
            sets.push("run.elastic=true".to_owned());
        }
        sets
    }

    /// Passes on the options that are no part of the recipe.
    pub(crate) fn pass_to(&self, coordinator: &mut Program) {
        coordinator.option("--start-devices", self.start_devices);
        coordinator.option("--min-devices", self.min_devices);
        coordinator.option("--mirror", &self.mirror);
        coordinator.option("--time", &self.deadline.time);
        coordinator.option("--until", &self.deadline.until);
        coordinator.flag("--extend", self.extend);
    }
}
