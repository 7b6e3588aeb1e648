//! A temporary folder in which tests run command lines.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use m2t_common::protocol::manifest::Manifest;
use m2t_run_files::checkpoints;
use tempfile::TempDir;
use testbed::fake::{CONTROL_VARIABLE, Control};
use testbed::{Binaries, Process, made_once, pretend_data};
use tokio::net::TcpSocket;

/// Covers all parts of the training in seconds. The 323 fake images make 20 steps of 16 per epoch.
pub(crate) const TINY: &str = r#"
base = "8x_2080ti_100e"
arch = "resnet18"
channels = 8
stem = "small"
hidden_dim = 16
low_dim = 8
pixels = 16
world = 2
batch = 16
steps = 8
warmup_epochs = 0
[run]
checkpoint_every = 3
measured_images = 192
online_probe = false
heartbeat_timeout = "500ms"
"#;

/// Returns [`TINY`] with four ranks, for tests of placements, and of faults that must hit a run before it ends. The sum of
/// only two ranks is the same in any order.
pub(crate) fn with_four_ranks(n_steps: usize) -> String {
    let longer = TINY.replace("steps = 8", &format!("steps = {n_steps}"));
    longer.replace("world = 2", "world = 4")
}

/// Trains on this machine, with one device.
pub(crate) const TRAIN_HERE: &str = "m2t train -d cpu:1 --listen 127.0.0.1:0";

/// Options of `m2t train DATA` for a run of a few seconds, and for a narrow ResNet.
pub(crate) const BRIEF: &str =
    "-d cpu:1 -b 8 --set steps=3 --set threads_per_device=1 --set run.measured_images=0 --listen 127.0.0.1:0";
pub(crate) const NARROW: &str = "--set channels=4 --set pixels=32 --set hidden_dim=32";

/// Keep the libraries of the clients from the network.
const OFFLINE: [(&str, &str); 6] = [
    ("DO_NOT_TRACK", "true"),
    ("HF_HUB_OFFLINE", "1"),
    ("MLFLOW_DISABLE_TELEMETRY", "true"),
    ("ORT_DISABLE_TELEMETRY", "1"),
    ("WANDB_ERROR_REPORTING", "false"),
    ("WANDB_MODE", "offline"),
];

/// The folder of [`CommandFixture::fake_trainers`].
const FAKES: &str = "with-fake-trainers";
/// The line with which their script times a step.
const TIMED: &str = r#"[ "$1" != measure ] || exec echo '{"images_per_second": 1}'"#;
/// Traces of crashes and of the build, which no user may see.
const NEVER_SHOWN: &str = "!panicked & !backtrace & !frame # & !.rs: & !.cpp: & !/rustc/ & !internal error";

const FEW_PHOTOGRAPHS: &str = "--classes 4 --train-per-class 12 --val-per-class 4 --pixels 40";

/// A finished run on [`CommandFixture::few_photographs`]. It is trained once per build, and tests copy it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Parent {
    /// [`TINY`] without evaluations. It keeps the checkpoints of the steps 3, 6 and 8.
    Plain,
    /// The same weights, with k-NN and probe of teacher and student after each epoch of three steps.
    Evaluated,
    /// The automatic recipe with a narrow ResNet at 40 pixels: two epochs of three steps in one rank, with evaluations.
    Automatic,
}

impl Parent {
    /// Returns the options of `m2t train` that repeat the run.
    pub(crate) fn options(self) -> &'static str {
        match self {
            Self::Plain => "-f tiny.toml --data set/train --set run.keep_checkpoints=9",
            Self::Evaluated => {
                "-f tiny.toml --data set/train --set run.keep_checkpoints=9 --set run.evaluate=full"
            }
            Self::Automatic => {
                "set --epochs 2 --set channels=8 --set hidden_dim=16 --set low_dim=8 --set dtype=float32 \
                 --set threads_per_device=1"
            }
        }
    }

    fn folder(self) -> PathBuf {
        let programs = ["m2t", "m2t-coordinator", "m2t-worker", "m2t-trainer"];
        let built = programs.map(|name| Binaries::get().path(name).metadata().unwrap().modified().unwrap());
        let inputs = format!("{built:?} {} {TINY} {FEW_PHOTOGRAPHS}", self.options());
        let name = format!(
            "parent-{self:?}-{}",
            &blake3::hash(inputs.as_bytes()).to_hex()[..16]
        );

        made_once(&name, |folder| {
            // The run records where its images are, so they must outlive this fixture.
            let images = made_once(&format!("{name}-set"), |set| {
                testbed::copy_photographs(FEW_PHOTOGRAPHS, set);
            });
            let options = self.options().split_whitespace();
            let options = options.map(|word| match word {
                "set" => images.clone(),
                "set/train" => images.join("train"),
                word => word.into(),
            });

            let fixture = CommandFixture::new();
            let mut train = fixture.command(TRAIN_HERE);
            succeed(train.args(options).arg("--output").arg(folder));
        })
    }
}

/// A folder with the experiment `tiny.toml` and a fake data set `data`.
pub(crate) struct CommandFixture {
    pub(crate) folder: TempDir,
}

impl CommandFixture {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("tiny.toml"), TINY).unwrap();
        pretend_data(&folder.path().join("data"), 323);
        Self { folder }
    }

    pub(crate) fn with_four_ranks(n_steps: usize) -> Self {
        let fixture = Self::new();
        fixture.write("tiny.toml", &with_four_ranks(n_steps));
        fixture
    }

    /// Has [`Self::few_photographs`], and a copy of `parent` as the folder `run`.
    pub(crate) fn with_parent(parent: Parent, run: &str) -> Self {
        let fixture = Self::new();
        fixture.few_photographs();
        fixture.copy_parent(parent, run);
        fixture
    }

    /// The copy's records name shared images, which no test may change. They equal [`Self::few_photographs`].
    pub(crate) fn copy_parent(&self, parent: Parent, run: &str) {
        succeed(self.command("cp -rT").arg(parent.folder()).arg(run));
    }

    /// Copies a sample in `tests/released` to the folder `to`.
    pub(crate) fn copy_stored(&self, sample: &str, to: &str) {
        let sample = format!("{}/released/{sample}", env!("CARGO_MANIFEST_DIR"));
        succeed(self.command("cp -rT").args([&sample, to]));
    }

    /// Has [`Self::few_photographs`], and a copy of a sample as the folder `to`.
    pub(crate) fn with_stored(sample: &str, to: &str) -> Self {
        let fixture = Self::new();
        fixture.few_photographs();
        fixture.copy_stored(sample, to);
        fixture
    }

    /// From now on the programs of this fixture start fake trainers, which take a step every 25 ms.
    pub(crate) fn fake_trainers(&self) -> Control {
        let control = Control::new(self.path(FAKES));
        let fake = Binaries::get().path("m2t-fake-trainer");
        let script = format!(
            "#!/bin/sh\n{TIMED}\n{CONTROL_VARIABLE}={:?} exec {fake:?} \"$@\"\n",
            control.folder()
        );
        self.write_program(&format!("{FAKES}/m2t-trainer"), &script);
        control.pace(Duration::from_millis(25));

        // The programs look for the trainer beside their own file, and would follow a link.
        let programs = ["m2t", "m2t-coordinator", "m2t-worker"].map(|name| Binaries::get().path(name));
        succeed(self.command("cp").args(programs).arg(FAKES));
        control
    }

    pub(crate) fn write_program(&self, name: &str, script: &str) {
        self.write(name, script);
        std::fs::set_permissions(self.path(name), PermissionsExt::from_mode(0o755)).unwrap();
    }

    /// Returns the number of steps that `run` has logged.
    pub(crate) fn n_steps(&self, run: &str) -> usize {
        let metrics = std::fs::read_to_string(self.path(run).join("metrics.jsonl"));
        metrics.unwrap_or_default().matches('\n').count()
    }

    /// Returns one number of each step that `run` has logged.
    pub(crate) fn column(&self, run: &str, name: &str) -> Vec<f64> {
        let lines = self.json(&format!("{run}/metrics.jsonl"));
        Vec::from_iter(lines.iter().map(|line| line[name].as_f64().unwrap()))
    }

    pub(crate) fn await_steps(&self, run: &str, n_more: usize) {
        let goal = self.n_steps(run) + n_more;
        testbed::wait_for("more steps", || (self.n_steps(run) >= goal).then_some(()));
    }

    /// Runs each row of a table: `EXIT CODE | COMMAND LINE | WORDS`, with the words of [`assert_says`].
    /// Returns what the commands printed.
    pub(crate) fn assert_answers(&self, table: &str) -> Vec<String> {
        let mut answers = Vec::new();
        for row in table.trim().lines() {
            let columns = Vec::from_iter(row.split('|').map(str::trim));
            let [code, line, words] = columns.try_into().expect(row);
            let said = self.run(line, code.parse().unwrap());
            assert_says(&said, words);
            answers.push(said);
        }
        answers
    }

    /// Returns the digest of the state in the newest checkpoint of `run`.
    pub(crate) fn digest(&self, run: &str) -> String {
        self.newest(run).state_digest
    }

    pub(crate) fn newest(&self, run: &str) -> Manifest {
        checkpoints::read_manifest(&checkpoints::find(&self.path(run))).unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    /// Starts a command line, `[NAME=VALUE …] PROGRAM ARGUMENT …`, split at spaces.
    pub(crate) fn start(&self, line: &str) -> Process {
        Process::start(line, &mut self.command(line))
    }

    /// Runs a command line to its end, which must have this exit code. Returns all that it printed.
    pub(crate) fn run(&self, line: &str, code: i32) -> String {
        let mut process = self.start(line);
        process.expect_exit(code);
        process.output()
    }

    /// Runs a command line, which must end with this exit code and print these words.
    pub(crate) fn expect(&self, line: &str, code: i32, words: &str) {
        let said = self.run(line, code);
        assert!(said.contains(words), "{line} did not say {words:?}:\n{said}");
    }

    /// Makes `set/train` and `set/val`, with 12 and 4 photographs in each of four classes.
    pub(crate) fn few_photographs(&self) {
        testbed::copy_photographs(FEW_PHOTOGRAPHS, &self.path("set"));
    }

    /// Reads a file of JSON, or of lines of JSON.
    pub(crate) fn json(&self, name: &str) -> Vec<serde_json::Value> {
        let text = std::fs::read(self.path(name)).unwrap();
        let values = serde_json::Deserializer::from_slice(&text).into_iter();
        values.map(Result::unwrap).collect()
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace().peekable();
        let mut variables = Vec::new();
        while let Some((name, value)) = words.peek().and_then(|word| word.split_once('=')) {
            variables.push((name.to_owned(), value.to_owned()));
            words.next();
        }
        let programs = match self.path(FAKES) {
            fakes if fakes.join("m2t").exists() => fakes,
            _ => Binaries::get().path("m2t").with_file_name(""),
        };
        let others = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new(words.next().unwrap());
        testbed::remove_arithmetic_variables(&mut command);
        command
            .env("PATH", format!("{}:{others}", programs.display()))
            .args(words)
            .env_remove("RUST_LOG")
            // A GPU of this machine would change the recipes.
            .env("CUDA_VISIBLE_DEVICES", "")
            .env("TMPDIR", self.folder.path())
            .env("M2T_TOKENS", self.folder.path().join("tokens"))
            .envs(variables)
            .current_dir(self.folder.path());
        command
    }

    /// Copies the Python module into the folder, so that scripts there import it and leave no bytecode in the clone.
    fn install_module(&self) {
        for package in ["m2t", "m2t/_loss", "m2t/losses", "m2t_backbone"] {
            let module = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("../python")
                .join(package);
            std::fs::create_dir_all(self.path(package)).unwrap();
            for entry in std::fs::read_dir(module).unwrap().map(Result::unwrap) {
                if entry.path().is_file() {
                    std::fs::copy(entry.path(), self.path(package).join(entry.file_name())).unwrap();
                }
            }
        }
    }

    /// Returns the command for a script in the folder, with the module and the programs; `None` without Python.
    pub(crate) fn python(&self, script: &str) -> Option<Command> {
        let mut python = testbed::python(&self.path(script))?;
        testbed::remove_arithmetic_variables(&mut python);
        self.install_module();
        let programs = self.command("m2t");
        let variables = programs
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?)));
        python
            .envs(variables)
            .envs(OFFLINE)
            .env("HOME", self.folder.path())
            .env_remove("MLFLOW_TRACKING_URI")
            .current_dir(self.folder.path());
        Some(python)
    }

    pub(crate) fn coordinator(&self, more: &str) -> (Process, String) {
        let line = format!(
            "m2t-coordinator --experiment tiny.toml --data data --output out --listen 127.0.0.1:0 {more}"
        );
        let coordinator = self.start(&line);
        let address = listening_on(&coordinator);
        (coordinator, address)
    }
}

/// Runs a command that must succeed. Returns its standard output, and then its standard error.
pub(crate) fn succeed(command: &mut Command) -> [String; 2] {
    let output = command.output().unwrap();
    let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(output.status.success(), "{command:?}\n{}", said.concat());
    said
}

/// Requires each of the `words`, which ` & ` separates. Those that begin with `!` must be absent, as must any trace of a crash.
#[track_caller]
pub(crate) fn assert_says(said: &str, words: &str) {
    for word in words.split(" & ").chain(NEVER_SHOWN.split(" & ")).map(str::trim) {
        match word.strip_prefix('!') {
            Some(word) => assert!(!said.contains(word), "{word:?} is in\n{said}"),
            None => assert!(said.contains(word), "{word:?} is not in\n{said}"),
        }
    }
}

/// Returns an address on loopback that refuses connections as long as the socket lives.
pub(crate) fn closed_port() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

pub(crate) fn listening_on(process: &Process) -> String {
    process.wait_for_line("the address it listens on", |line| {
        line.strip_prefix("listening on ").map(str::to_owned)
    })
}
