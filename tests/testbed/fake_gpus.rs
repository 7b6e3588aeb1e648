//! The stand-in GPUs of a machine. `tests/fake_gpu/README.md` describes them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Binaries;

const RUN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fake_gpu/run.sh");

/// Eight GPUs.
#[derive(Clone, Debug)]
pub struct FakeGpus {
    folder: PathBuf,
}

/// What a GPU did in one training step.
#[derive(Clone, Copy, Debug)]
pub struct StepCounts {
    pub operations: i64,
    pub host_reads: i64,
    pub blocking_copies: i64,
    pub bytes_to_device: i64,
    /// Read and written in the GPU's memory, outside convolutions.
    pub bytes_moved: i64,
    pub kernels: i64,
}

/// A link that fails in the operation number `offset` of a group, counted from its first all-reduce of `anchor` bytes, or
/// with 0 from its start.
#[derive(Clone, Copy, Debug)]
pub enum Cut {
    /// The first device's data does not reach the second. After its abort, the others end the operation on old bytes.
    Send { anchor: usize, offset: usize },
    /// The last device gets nothing, and the others end the operation correctly.
    Receive { anchor: usize, offset: usize },
}

/// An operation that a group has started.
#[derive(Clone, Copy, Debug)]
pub struct Collective {
    pub is_broadcast: bool,
    pub n_bytes: usize,
    pub is_cut: bool,
}

impl FakeGpus {
    /// Compiles the stand-in if necessary, so that no deadline of a test includes that.
    pub fn new(folder: PathBuf) -> Self {
        fs::create_dir_all(&folder).expect("the temporary folder can be written");
        let compiled = Command::new(RUN).arg("true").status();
        assert!(
            compiled.expect("bash runs").success(),
            "cannot compile the stand-in GPU"
        );
        Self { folder }
    }

    /// Returns a command that runs `program` on this machine.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(RUN);
        command
            .arg(program)
            .env("FAKE_GPU_FOLDER", &self.folder)
            .env("FAKE_GPU_COUNT", "8");
        command
    }

    /// Returns `m2t train` with these options. Each call needs another `name`.
    pub fn train(&self, name: &str, data: &Path, options: &str) -> Command {
        let mut command = self.command(&Binaries::get().path("m2t"));
        command
            .current_dir(&self.folder)
            .env("M2T_TOKENS", self.folder.join("tokens"));
        command
            .args([
                "train",
                "--listen",
                "127.0.0.1:0",
                "--experiment-name",
                name,
                "--data",
            ])
            .arg(data);
        command
            .args(["-f", "8x_v100_100e", "--set", "warmup_epochs=0"])
            .args(options.split_whitespace());
        command
    }

    /// Trains for one step and for two, and returns the difference on GPU 0.
    pub fn count_step(&self, data: &Path, options: &str) -> StepCounts {
        let [one, two] = [1, 2].map(|n_steps| {
            // A busy machine may leave out a measurement of the features in one of the runs.
            let options = format!("{options} --set steps={n_steps} --set run.measured_images=0");
            let output = self.train("counted", data, &options).output();
            let output = output.expect("bash runs");
            assert!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
            let counts = self.folder.join("gpu0.counts");
            let bytes = fs::read(&counts).expect("the run used GPU 0");
            let cleared = fs::remove_file(counts).and(fs::remove_dir_all(self.folder.join("outputs")));
            cleared.expect("the temporary folder can be written");
            bytes
                .as_chunks()
                .0
                .iter()
                .copied()
                .map(i64::from_ne_bytes)
                .collect::<Vec<_>>()
        });
        let [
            operations,
            host_reads,
            blocking_copies,
            bytes_to_device,
            _,
            bytes_moved,
            kernels,
        ] = std::array::from_fn(|i| two[i] - one[i]);
        StepCounts {
            operations,
            host_reads,
            blocking_copies,
            bytes_to_device,
            bytes_moved,
            kernels,
        }
    }

    /// Gives each of the next groups one cut.
    pub fn cut(&self, cuts: &[Cut]) {
        let line = |cut: &Cut| match cut {
            Cut::Send { anchor, offset } => format!("send {anchor} {offset}\n"),
            Cut::Receive { anchor, offset } => format!("receive {anchor} {offset}\n"),
        };
        let text: String = cuts.iter().map(line).collect();
        fs::write(self.folder.join("cuts"), text).expect("the temporary folder can be written");
    }

    pub fn collectives(&self) -> Vec<Collective> {
        let text = fs::read_to_string(self.folder.join("collectives")).unwrap_or_default();
        let parse = |line: &str| {
            Some(Collective {
                is_broadcast: line.starts_with("broadcast"),
                n_bytes: line.split(' ').nth(1)?.parse().ok()?,
                is_cut: line.ends_with(" cut"),
            })
        };
        text.lines().filter_map(parse).collect()
    }

    /// Injects one of the faults that the stand-in's README lists.
    pub fn fail(&self, gpu: u64, fault: &str) {
        fs::write(self.folder.join(format!("gpu{gpu}.fault")), fault)
            .expect("the temporary folder can be written");
    }

    pub fn repair(&self, gpu: u64) {
        self.fail(gpu, "");
    }

    /// Returns the races so far, one per line.
    pub fn races(&self) -> String {
        fs::read_to_string(self.folder.join("races")).unwrap_or_default()
    }
}
