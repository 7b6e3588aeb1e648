//! What a command line of `m2t train` means on this machine: experiment, output folder and devices.

use std::path::{Path, PathBuf};

use m2t_common::recipe::Base;
use m2t_common::recipe::automatic::NAME;
use m2t_common::recipe::presets::{self, USUAL_DATA};
use m2t_common::records::branch::BRANCH_FILE;
use m2t_common::{Recipe, UsageError, refuse};
use m2t_data::{Index, data_paths};
use m2t_decision::request::folder_in_outputs;
use m2t_decision::{RunRequest, StoredRun, Undecided, automatic_file};
use m2t_machine::devices::Devices;
use m2t_machine::gpus::ChosenDevices;
use m2t_program::log::write_stderr;
use m2t_run_files::begun_recipe;
use m2t_system::n_cores;

use super::options::TrainOptions;
use super::position::MachinePosition;

/// More threads than these gain little within one device.
const CORES_A_DEVICE: u32 = 8;
/// The paths reach the other programs as one argument, which Linux limits to 128 KiB.
const LONGEST_DATA: usize = 100_000;

#[derive(Debug)]
pub(crate) struct Invocation<'a> {
    pub(super) options: &'a TrainOptions,
    pub(super) position: MachinePosition,
    /// With DATA, and with a published file replaced by its preset.
    pub(crate) request: RunRequest,
    pub(crate) output: PathBuf,
    /// Those of `-d`, else all GPUs, else one share of the CPU.
    devices: Devices,
    /// Says why the machine's GPUs are not among the devices.
    pub(crate) warning: Option<String>,
}

impl<'a> Invocation<'a> {
    /// Looks for GPUs unless the user named the devices.
    pub(crate) fn on_this_machine(
        options: &'a TrainOptions,
        position: MachinePosition,
    ) -> anyhow::Result<Self> {
        let ChosenDevices { devices, warning } = match &options.shared.devices {
            Some(devices) => ChosenDevices::named(devices.clone()),
            None => ChosenDevices::by_default(&crate::sibling_program("m2t-trainer")?, write_stderr)?,
        };
        Ok(Self {
            warning,
            ..Self::new(options, position, devices)?
        })
    }

    pub(super) fn new(
        options: &'a TrainOptions,
        position: MachinePosition,
        devices: Devices,
    ) -> Result<Self, UsageError> {
        let mut request = options.request();
        let named = request.experiment.take().unwrap_or_default();
        request.experiment = Some(settle_published_file(&named, options, position, &devices)?);

        let mut invocation = Self {
            options,
            position,
            request,
            output: PathBuf::new(),
            devices,
            warning: None,
        };
        let usual = invocation.usual_name()?;
        invocation.output = (options.run.named_output()?).map_or_else(|| folder_in_outputs(&usual), Ok)?;
        if invocation.request.is_automatic() && invocation.output.to_str().is_none() {
            refuse!(
                "--output {} is not UTF-8; choose another path",
                invocation.output.display()
            );
        }
        Ok(invocation)
    }

    /// Returns the name of the output folder without options. Refuses an unknown preset. Reads no experiment file, because that
    /// may lie in an output folder that the mirror has yet to fill.
    fn usual_name(&self) -> Result<String, UsageError> {
        if self.request.is_automatic() {
            return Ok(self.request.automatic_name());
        }
        if is_told_where_to_join(self.options, self.position) {
            return Ok(NAME.to_owned());
        }

        match Base::name_of_file(&self.experiment()) {
            Some(name) => Ok(name.to_owned()),
            None if self.options.linear.is_some() => Ok(self.request.base()?.name().to_owned()),
            None => {
                let keys = self
                    .request
                    .keys_on(self.request.base()?, &StoredRun::default())?;
                Ok(Undecided::new(keys, &StoredRun::default())?.provisional.name)
            }
        }
    }

    /// Returns a preset, the user's file, or the file that records an automatic recipe if the run has one.
    pub(super) fn experiment(&self) -> String {
        match &self.request.experiment {
            Some(named) if named != NAME => named.clone(),
            _ if self.request.branch().is_some() || self.output.join(BRANCH_FILE).exists() => NAME.to_owned(),
            _ if begun_recipe(&self.output).is_some_and(|run| run.name != NAME) => NAME.to_owned(),
            _ => automatic_file(&self.output).display().to_string(),
        }
    }

    /// Refuses what makes no sense for the machine that runs the coordinator.
    pub(super) fn check_for_machine_0(&self) -> Result<(), UsageError> {
        if let Some(coordinator) = &self.options.shared.coordinator {
            refuse!(
                "--coordinator {coordinator} is not allowed on machine 0, which runs the coordinator itself; to join another machine, set MACHINE and MACHINE_TOTAL, otherwise leave --coordinator out"
            );
        }

        require_data(self.options)
    }

    /// Checks the recipe as far as it is known without data, devices and new weights.
    pub(crate) fn undecided(&self, stored: &StoredRun) -> Result<Undecided, UsageError> {
        // A mirror may have brought the run since the request was completed.
        let base = match (&self.options.run.experiment, &stored.begun) {
            (None, Some(_)) => Base::Automatic,
            _ => self.request.base()?,
        };

        let keys = self.request.keys_on(base, stored)?;
        match &self.options.linear {
            Some(linear) => linear.undecided(keys, stored),
            None => Undecided::of(&self.request, keys, stored),
        }
    }

    /// Without `-d` and without GPUs, an automatic run gets as many shares of the processor as keep it busy.
    pub(crate) fn devices(&self, begun: Option<&Recipe>) -> Devices {
        let is_open = self.request.is_automatic() && self.options.shared.devices.is_none();
        if !is_open || matches!(self.devices, Devices::Gpus(_)) {
            return self.devices.clone();
        }

        let Some(Recipe { training, .. }) = begun else {
            return Devices::Cpu(n_cores().div_ceil(CORES_A_DEVICE));
        };
        let n_shares = n_cores() / training.threads_per_device.max(1);
        Devices::Cpu(n_shares.min(training.world).max(1))
    }
}

/// Refuses data that is missing or wrongly named.
pub(super) fn require_data(options: &TrainOptions) -> Result<(), UsageError> {
    let request = options.request();
    let data = request.data();
    data_paths::refuse_malformed(&data)?;
    if data.as_os_str().len() > LONGEST_DATA {
        refuse!(
            "{} paths are too many for one command; name their folder, or a .txt file with one path on each line",
            request.data.len()
        );
    }
    if Index::exists(&data) {
        return Ok(());
    }

    // A branch has its images from its parent, which may be what is missing.
    if let Some(output) = request.named_output()? {
        StoredRun::read(&output)?.or_parent(request.branch())?;
    }
    if let Some(Some(logs)) = &options.live.tensorboard
        && data == Path::new(USUAL_DATA)
    {
        let logs = logs.display();
        refuse!(
            "--tensorboard took {logs} for the folder of its logs, so no data is named; put DATA before --tensorboard"
        );
    }
    let remedy = if !options.images.is_empty() {
        "check the path that you gave as DATA"
    } else if options.linear.is_some() {
        "name the training images with --data"
    } else if data == Path::new(USUAL_DATA) {
        "name your images, as in m2t train photos/, or those of a published recipe with --data"
    } else {
        "put the training images there, or name another folder with --data"
    };
    refuse!("the data folder {} does not exist; {remedy}", data.display())
}

/// Says on standard error which run a published file is taken for, if `n_devices` leaves that open.
pub(crate) fn tell_assumption(name: &str, n_devices: Option<u32>) {
    if let Some(assumption) = presets::assumption(name, n_devices) {
        write_stderr(&format!("m2t: {assumption}"));
    }
}

/// Whether this machine finds machine 0 without knowing the recipe.
fn is_told_where_to_join(options: &TrainOptions, position: MachinePosition) -> bool {
    let is_named = options.run.output.is_some() || options.run.experiment_name.is_some();
    position.machine > 0 && (is_named || options.shared.coordinator.is_some())
}

/// Replaces a published file by its run with so many ranks or, if it has none, by its largest run. Only devices that
/// the user names are a reason to refuse the file.
fn settle_published_file(
    named: &str,
    options: &TrainOptions,
    position: MachinePosition,
    devices: &Devices,
) -> Result<String, UsageError> {
    let world = options.run.world;
    let mut deciding = Some(world.unwrap_or(position.n_devices(devices)));
    if world.is_some() || options.shared.devices.is_none() || is_told_where_to_join(options, position) {
        deciding = presets::if_published(named, deciding);
        tell_assumption(named, deciding);
    }
    presets::choose(named, deciding).map_err(UsageError::of)
}
