//! Real trainers on machines with a fixed share of a core. Without that limit, survivors would inherit a lost machine's CPU time.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use m2t_common::Step;
use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, Manifest};
use m2t_run_files::checkpoints::CheckpointFolder;
use testbed::{Cluster, ClusterSettings, Steps, wait_for};

use super::{compare_after_loss, kept, steps_per_second, wait_for_step_after};

const CORE_SHARE: f64 = 0.3;
/// Much shorter than a step, so that a device cannot save up time while it waits.
const PERIOD_MICROSECONDS: u32 = 20_000;
const CHECKPOINT_EVERY: u64 = 10;

/// The cluster comes first, because only empty cgroups can be removed.
struct LimitedCluster {
    cluster: Cluster,
    _limits: Vec<CpuLimit>,
}

/// The smaller a rank, the more of a step goes to the sums and the optimizer, which every device computes in full.
#[derive(Clone, Copy)]
struct RankSize {
    n_images: u32,
    pixels: u32,
}

/// A cgroup of version 1 or 2.
struct CpuLimit(PathBuf);

pub(super) fn run(folder: &Path, n_steps: u32) -> Result<()> {
    lost_machine(folder, n_steps)?;
    slow_machine(
        folder,
        n_steps,
        "real_slow_machine",
        RankSize {
            n_images: 8,
            pixels: 32,
        },
    )?;
    slow_machine(
        folder,
        n_steps,
        "real_slow_machine_tiny",
        RankSize {
            n_images: 4,
            pixels: 16,
        },
    )
}

fn lost_machine(folder: &Path, n_steps: u32) -> Result<()> {
    let mut settings = ClusterSettings::endless(folder);
    settings.experiment = settings.experiment.replace("batch = 32", "batch = 64");
    let mut run = LimitedCluster::start(settings, &[CORE_SHARE; 4])?;
    let full = steps_per_second(&run.cluster, n_steps);

    run.cluster.daemon("m1").kill();
    compare_after_loss(&run.cluster, "real_3_of_4", full, n_steps)
}

fn slow_machine(folder: &Path, n_steps: u32, case: &str, size: RankSize) -> Result<()> {
    let both = LimitedCluster::start(eight_ranks(folder, size), &[3.0 * CORE_SHARE, CORE_SHARE])?;
    let even = steps_per_second(&both.cluster, n_steps);
    wait_for_step_after(&both.cluster, 1);
    let rebalanced = both.cluster.steps().wait_for("a step", Steps::last);
    let balanced = steps_per_second(&both.cluster, n_steps);

    let compared = Step(rebalanced.step.next_multiple_of(CHECKPOINT_EVERY));
    let digest = both.digest_at(compared)?;
    drop(both);

    let fast = LimitedCluster::start(eight_ranks(folder, size), &[3.0 * CORE_SHARE])?;
    let alone = steps_per_second(&fast.cluster, n_steps);
    ensure!(
        fast.digest_at(compared)? == digest,
        "the slow machine changed the state of step {compared}"
    );

    let line = kept(case, balanced / alone).with("equal_digest_at_step", compared.0);
    println!("{}", line.against("even_split", &[100.0 * even / alone]));
    Ok(())
}

fn eight_ranks(folder: &Path, size: RankSize) -> ClusterSettings {
    let mut settings = ClusterSettings::endless(folder);
    let checkpoints = format!("keep_checkpoints = 1000\ncheckpoint_every = {CHECKPOINT_EVERY}");
    settings.experiment = settings.experiment.replace("keep_checkpoints = 3", &checkpoints);
    let images = format!("batch = {}\npixels = {}", 8 * size.n_images, size.pixels);
    settings.experiment = settings.experiment.replace("batch = 32\npixels = 32", &images);
    settings.world = 8;
    settings
}

impl LimitedCluster {
    /// Starts a machine with one device for each share of a core.
    fn start(mut settings: ClusterSettings, shares: &[f64]) -> Result<Self> {
        let mut limits = Vec::new();
        for (number, share) in shares.iter().enumerate() {
            let limit = CpuLimit::new(number, *share);
            limits
                .push(limit.context("cannot create a cgroup; run as root, or leave `real` out of --parts")?);
        }

        // The epochs are so short that measuring the features after each would dominate.
        settings.experiment += "measured_images = 0\n";
        settings.experiment = settings.experiment.replace("channels = 16", "channels = 8");
        settings.min_devices = None;
        let mut cluster = Cluster::new(settings);
        cluster.coordinator_options = vec![format!("--start-devices={}", shares.len())];
        cluster.start_coordinator();

        for (number, limit) in limits.iter().enumerate() {
            let name = format!("m{number}");
            cluster.start_daemon(&name, "cpu:1");
            // Its trainer starts later, and inherits the cgroup.
            limit.write("cgroup.procs", &cluster.daemon(&name).pid())?;
        }
        Ok(Self {
            cluster,
            _limits: limits,
        })
    }

    fn digest_at(&self, step: Step) -> Result<String> {
        let checkpoint = CheckpointFolder::of(&self.cluster.output()).path(&CheckpointName::new(step));
        let json = wait_for("the checkpoint", || fs::read(checkpoint.join(MANIFEST_FILE)).ok());
        Ok(serde_json::from_slice::<Manifest>(&json)?.state_digest)
    }
}

impl CpuLimit {
    fn new(number: usize, share: f64) -> Result<Self> {
        let is_first_version = Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists();
        let root = if is_first_version {
            "/sys/fs/cgroup/cpu"
        } else {
            "/sys/fs/cgroup"
        };
        let folder = format!("{root}/m2t-bench-{}-{number}", std::process::id());
        fs::create_dir(&folder)?;

        let limit = Self(folder.into());
        let quota = (share * f64::from(PERIOD_MICROSECONDS)).round();
        if is_first_version {
            limit.write("cpu.cfs_period_us", &PERIOD_MICROSECONDS)?;
            limit.write("cpu.cfs_quota_us", &quota)?;
            // The highest weight, so that other processes do not take from the share.
            limit.write("cpu.shares", &262_144)?;
        } else {
            limit.write("cpu.max", &format!("{quota} {PERIOD_MICROSECONDS}"))?;
            limit.write("cpu.weight", &10_000)?;
        }
        Ok(limit)
    }

    fn write(&self, name: &str, value: &impl ToString) -> Result<()> {
        let file = self.0.join(name);
        fs::write(&file, value.to_string()).with_context(|| format!("cannot write {}", file.display()))
    }
}

impl Drop for CpuLimit {
    /// Killed trainers take a moment to leave.
    fn drop(&mut self) {
        for _ in 0..100 {
            if fs::remove_dir(&self.0).is_ok() {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        eprintln!("cannot remove {}", self.0.display());
    }
}
