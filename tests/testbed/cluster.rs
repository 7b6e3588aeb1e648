//! A coordinator and its daemons in a temporary folder, with a small data set.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use m2t_common::Recipe;
use m2t_common::protocol::status::{PhaseName, Status};
use m2t_common::recipe::resolve;
use m2t_common::recipe::resolve::RecipeSource;
use tempfile::TempDir;

use super::{BadDisk, Binaries, FakeGpus, Network, PATIENCE, Process, Sharing, Steps};
use crate::fake::Control;

const STATUS_POLL: Duration = Duration::from_millis(20);
const PAGE_TIMEOUT: Duration = Duration::from_secs(1);

pub struct ClusterSettings {
    pub world: u32,
    /// Fewest devices to begin and to continue with; `None` for the coordinator's defaults.
    pub min_devices: Option<u32>,
    pub experiment: String,
    /// Data folder. `None` for fake images, which are enough for the fake trainer.
    pub data: Option<PathBuf>,
    pub trainer: PathBuf,
    /// Value of `--log` for coordinator and daemons.
    pub log: Option<&'static str>,
}

impl ClusterSettings {
    /// Uses real trainers, and generates 640 small photographs in `folder` if they are missing. The run has 4
    /// ranks, needs one device, and does not end by itself. The experiment's text ends in the table `[run]`.
    pub fn endless(folder: &Path) -> Self {
        let data = folder.join("photographs");
        if !data.exists() {
            crate::copy_photographs(
                "--classes 4 --train-per-class 160 --val-per-class 1 --pixels 48",
                &data,
            );
        }
        Self {
            world: 4,
            min_devices: Some(1),
            experiment: ENDLESS.to_owned(),
            data: Some(data.join("train")),
            trainer: Binaries::get().path("m2t-trainer"),
            log: None,
        }
    }

    /// World 4 with fake trainers. The 60 steps are three epochs of 20, with a checkpoint every 8 steps.
    pub fn fake() -> Self {
        Self {
            world: 4,
            min_devices: Some(4),
            experiment: EXPERIMENT.to_owned(),
            data: None,
            trainer: Binaries::get().path("m2t-fake-trainer"),
            log: None,
        }
    }
}

const ENDLESS: &str = r#"
arch = "resnet18"
channels = 16
stem = "small"
hidden_dim = 256
low_dim = 64
batch = 32
pixels = 32
steps = 1000000
warmup_epochs = 0

[run]
keep_checkpoints = 3
restarts = 1000000
"#;

const EXPERIMENT: &str = r#"
base = "8x_2080ti_100e"
arch = "resnet18"
batch = 16
steps = 60
warmup_epochs = 0
pixels = 32
[run]
checkpoint_every = 8
keep_checkpoints = 2
online_probe = false
heartbeat_timeout = "1s"
"#;

/// Files in the fake data set: 20 steps of 16 images, and 3 left over.
const N_SAMPLES: usize = 323;

/// A cluster. Dropping it kills all its processes. After a panic its folder stays, with their logs.
pub struct Cluster {
    pub settings: ClusterSettings,
    address: Option<SocketAddr>,
    page: Option<String>,
    coordinator: Option<Process>,
    daemons: BTreeMap<String, Process>,
    network: Option<Network>,
    disk: Option<BadDisk>,
    pub control: Control,
    /// Further arguments of coordinators, and their further variables. `--experiment` replaces that of the settings.
    pub coordinator_options: Vec<String>,
    pub coordinator_variables: Vec<(&'static str, String)>,
    /// Settings of the stand-in GPUs on all machines.
    pub gpu_variables: Vec<(&'static str, String)>,
    /// How daemons that start from now on see the output folder.
    pub sharing: Sharing,
    /// Timeout of each wait for a status.
    pub patience: Duration,
    /// Further options of the coordinators and daemons that are started from now on.
    pub options: Vec<&'static str>,
    // Dropped last, when no process writes to it.
    folder: TempDir,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.folder.disable_cleanup(true);
            eprintln!("logs and outputs are in {}", self.folder.path().display());
        }
    }
}

impl Cluster {
    pub fn new(settings: ClusterSettings) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder can be made");
        let control = Control::new(folder.path().join("control"));
        std::fs::create_dir(control.folder()).expect("the temporary folder can be written");
        std::fs::write(folder.path().join("small.toml"), &settings.experiment)
            .expect("the temporary folder can be written");
        pretend_data(&folder.path().join("data"), N_SAMPLES);
        Self {
            settings,
            folder,
            address: None,
            page: None,
            coordinator: None,
            daemons: BTreeMap::new(),
            network: None,
            disk: None,
            control,
            coordinator_options: Vec::new(),
            coordinator_variables: Vec::new(),
            gpu_variables: Vec::new(),
            sharing: Sharing::Shared,
            patience: PATIENCE,
            options: Vec::new(),
        }
    }

    /// Uses a network of machines. Each daemon runs on the machine of the same name.
    #[must_use]
    pub fn within(mut self, network: Network) -> Self {
        self.network = Some(network);
        self
    }

    /// Lets the output folder fail. Call this before the first start.
    pub fn with_bad_disk(&mut self) -> BadDisk {
        let disk = BadDisk::new(self.folder.path(), &self.output());
        self.disk = Some(disk.clone());
        disk
    }

    /// Returns the GPUs on which the real trainers of a machine compute.
    pub fn gpus(&self, machine: &str) -> FakeGpus {
        FakeGpus::new(self.path("gpus").join(machine))
    }

    pub fn network(&self) -> &Network {
        self.network
            .as_ref()
            .expect("the test gave the cluster a network")
    }

    pub fn recipe(&self) -> Recipe {
        let source = RecipeSource::Experiment {
            name: "small",
            toml: &self.settings.experiment,
        };
        resolve(source, &[], Some(self.settings.world)).expect("the tests' experiment is valid")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn output(&self) -> PathBuf {
        self.path("output")
    }

    pub fn coordinator(&mut self) -> &mut Process {
        self.coordinator.as_mut().expect("the test started a coordinator")
    }

    pub fn daemon(&mut self, name: &str) -> &mut Process {
        self.daemons.get_mut(name).expect("the test started this daemon")
    }

    pub fn address(&self) -> SocketAddr {
        self.address.expect("the test started a coordinator")
    }

    pub fn page(&self) -> String {
        self.page.clone().expect("the test started a coordinator")
    }

    /// Serves the page at another address than loopback. Call this before the first start.
    pub fn serve_page_at(&mut self, address: &str) {
        self.page = Some(address.to_owned());
    }

    /// Returns a URL that logs in as operator.
    pub fn page_of_operator(&self) -> String {
        let token =
            std::fs::read_to_string(self.token_file("operator")).expect("the coordinator made tokens");
        format!("{}#token={}", self.page(), token.trim())
    }

    pub fn token_file(&self, role: &str) -> PathBuf {
        self.output().join(format!("state/security/{role}.token"))
    }

    /// Starts the coordinator on free ports. A later start uses the same ports again.
    pub fn start_coordinator(&mut self) {
        let coordinator = self.coordinator_process();
        self.page = Some(coordinator.wait_for_line("the address of its page", |line| {
            let (_, address) = line.split_once("page at ")?;
            // Without the token of a viewer.
            address.split('#').next().map(str::to_owned)
        }));
        self.address = Some(coordinator.wait_for_line("the address it listens on", |line| {
            let (_, address) = line.split_once("listening on ")?;
            address
                .split_whitespace()
                .next()?
                .trim_end_matches(['.', ',', ';'])
                .parse()
                .ok()
        }));
        self.coordinator = Some(coordinator);
    }

    /// Starts a coordinator without waiting for it to listen.
    pub fn coordinator_process(&self) -> Process {
        let ip = self
            .network
            .as_ref()
            .map_or(Ipv4Addr::LOCALHOST.into(), |network| {
                network.coordinator().address()
            });
        let listen = self.address.unwrap_or(SocketAddr::new(ip, 0)).to_string();
        let data = self.settings.data.clone().unwrap_or_else(|| self.path("data"));
        let mut command = self.program("m2t-coordinator");
        command
            .current_dir(self.folder.path())
            .args(["--world", &self.settings.world.to_string(), "--listen", &listen])
            .arg("--data")
            .arg(data)
            .arg("--output")
            .arg(self.output())
            .args(&self.options);
        command.args(self.settings.log.iter().flat_map(|log| ["--log", log]));
        if !self
            .coordinator_options
            .iter()
            .any(|option| option == "--experiment")
        {
            command.args(["--experiment", "small.toml"]);
        }
        command
            .args(&self.coordinator_options)
            .envs(self.coordinator_variables.clone());
        if let Some(min_devices) = self.settings.min_devices {
            let n = min_devices.to_string();
            command.args(["--start-devices", &n, "--min-devices", &n]);
        }
        if let Some(page) = &self.page {
            let address = page.trim_start_matches("http://").trim_end_matches('/');
            command.args(["--http", address]);
            if self.network.is_none() {
                wait_until_no_client_has(address);
            }
        }
        if let Some(network) = &self.network {
            command = network.coordinator().wrap(&command);
        }
        Process::start("coordinator", &mut command).logged_to(self.path("coordinator.log"))
    }

    pub fn start_daemon(&mut self, name: &str, devices: &str) {
        let daemon = self.daemon_process(name, devices, &[]);
        self.daemons.insert(name.to_owned(), daemon);
    }

    /// Excludes a daemon from [`Cluster::expect_exit`].
    pub fn forget_daemon(&mut self, name: &str) {
        self.daemons.remove(name);
    }

    /// Starts a daemon that the test owns. `more` can override its name and trainer.
    pub fn daemon_process(&self, name: &str, devices: &str, more: &[&str]) -> Process {
        let address = self.address().to_string();
        let mut command = self.program("m2t-worker");
        if devices.starts_with("gpu:") && self.has_real_trainers() {
            command = self.gpus(name).command(command.get_program().as_ref());
            command.env("M2T_TOKENS", self.path("tokens"));
            command.envs(self.gpu_variables.clone());
        }
        if !more.contains(&"--coordinator") {
            command.args(["--coordinator", &address]);
        }
        command.args(more);
        command.args(&self.options);
        if !devices.is_empty() {
            command.args(["--devices", devices]);
        }
        command.args(self.settings.log.iter().flat_map(|log| ["--log", log]));
        if !more.contains(&"--name") {
            command.args(["--name", name]);
        }
        if !more.contains(&"--trainer") {
            command.arg("--trainer").arg(&self.settings.trainer);
        }
        command
            .env(crate::fake::CONTROL_VARIABLE, self.control.folder())
            // Killed daemons leave the folder of their sockets here.
            .env("TMPDIR", self.folder.path());
        command = self.sharing.apply(command, self.folder.path(), &self.output());
        let machine = self
            .network
            .as_ref()
            .and_then(|network| network.machine_called(name));
        if let Some(machine) = machine {
            command = machine.wrap(&command);
        }
        Process::start(&format!("daemon {name}"), &mut command).logged_to(self.path(&format!("{name}.log")))
    }

    pub fn program(&self, name: &str) -> Command {
        let mut command = Command::new(Binaries::get().path(name));
        command.env("M2T_TOKENS", self.path("tokens"));
        if let Some(disk) = self.disk.as_ref().filter(|_| name != "m2t") {
            disk.serve(&mut command);
        }
        command
    }

    pub fn m2t(&self, arguments: &[&str]) -> Process {
        Process::start("m2t", &mut self.command(arguments))
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let address = self.address().to_string();
        let mut command = self.program("m2t");
        command.args(arguments).args(["--coordinator", &address]);
        match &self.network {
            Some(network) => network.coordinator().wrap(&command),
            None => command,
        }
    }

    pub fn status(&self) -> Option<Status> {
        let output = self.m2t(&["status", "--json"]).output();
        serde_json::from_str(&output).ok()
    }

    /// Waits until `wanted` accepts the status. `what` names the condition in the failure message.
    pub fn wait_for(&self, what: &str, wanted: impl Fn(&Status) -> bool) -> Status {
        let deadline = Instant::now() + self.patience;
        loop {
            // Starting `m2t status` for each poll would occupy half a core, so it only confirms what the page shows.
            let mut status = self.status_on_page();
            if status.as_ref().is_none_or(&wanted) {
                status = self.status();
                if let Some(confirmed) = status.take_if(|status| wanted(status)) {
                    return confirmed;
                }
            }

            assert!(
                Instant::now() < deadline,
                "never saw {what}; the last status is {status:#?}"
            );
            std::thread::sleep(STATUS_POLL);
        }
    }

    /// Returns `None` unless the page answers in plain HTTP on this machine's loopback.
    fn status_on_page(&self) -> Option<Status> {
        let page = self.page.as_ref().filter(|_| self.network.is_none())?;
        let address: SocketAddr = page.strip_prefix("http://")?.trim_end_matches('/').parse().ok()?;
        if !address.ip().is_loopback() {
            return None;
        }

        let token = std::fs::read_to_string(self.token_file("viewer")).ok()?;
        let request = format!(
            "GET /api/status HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {}\r\n\r\n",
            token.trim()
        );

        let mut stream = TcpStream::connect_timeout(&address, PAGE_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(PAGE_TIMEOUT)).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        let answer = std::io::read_to_string(stream).ok()?;

        let (_, body) = answer.split_once("\r\n\r\n")?;
        serde_json::from_str(body).ok()
    }

    pub fn wait_for_step(&self, step: u64) {
        self.wait_for(&format!("step {step}"), |status| {
            status
                .progress
                .as_ref()
                .is_some_and(|progress| progress.step.0 >= step)
        });
    }

    /// Waits until exactly `n` devices train.
    pub fn wait_for_devices(&self, n: usize) -> Status {
        self.wait_for(&format!("{n} devices training"), |status| {
            let devices = status.machines.iter().flat_map(|machine| &machine.devices);
            let placed = devices.filter(|device| !device.shard.is_empty());
            status.phase == PhaseName::Training && placed.count() == n
        })
    }

    /// Sends an operator's command, such as `["drain", "a"]`. Returns the reason if it fails.
    pub fn order(&self, command: &[&str]) -> Result<(), String> {
        let mut m2t = self.m2t(command);
        match m2t.wait() {
            Some(0) => Ok(()),
            _ => Err(m2t.output()),
        }
    }

    pub fn has_real_trainers(&self) -> bool {
        self.settings.trainer.ends_with("m2t-trainer")
    }

    pub fn steps(&self) -> Steps {
        Steps::follow(self.output().join(m2t_run_files::METRICS))
    }

    pub fn expect_exit(&mut self, code: i32) {
        self.coordinator().expect_exit(code);
        for daemon in self.daemons.values_mut() {
            daemon.expect_exit(code);
        }
        // The run survives a trainer that a race has ended.
        for machine in std::fs::read_dir(self.path("gpus"))
            .into_iter()
            .flatten()
            .flatten()
        {
            assert_eq!(FakeGpus::new(machine.path()).races(), "");
        }
    }

    /// Audits a run that has lost none of its metrics.
    pub fn audit(&self) -> String {
        let said = self.audit_with_exit(0);
        assert!(!said.contains("not logged"), "{said}");
        said
    }

    /// Runs `m2t audit`, expects the exit code `code`, and returns the output.
    pub fn audit_with_exit(&self, code: i32) -> String {
        let mut command = Command::new(Binaries::get().path("m2t"));
        let mut audit = Process::start("m2t audit", command.arg("audit").arg(self.output()));
        audit.expect_exit(code);
        audit.output()
    }

    pub fn trainer_output(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(&self.settings.trainer);
        let mut trainer = Process::start("trainer", command.args(arguments));
        trainer.expect_exit(0);
        trainer.output().trim().to_owned()
    }

    /// Returns the texts of the events of one kind.
    pub fn events(&self, kind: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.output().join("events.jsonl")).expect("the run wrote events");
        let events = text.lines().filter_map(|line| serde_json::from_str(line).ok());
        let of_kind = events.filter(|event: &serde_json::Value| event["kind"] == kind);
        of_kind
            .filter_map(|event| Some(event["text"].as_str()?.to_owned()))
            .collect()
    }

    pub fn metrics(&self) -> Vec<serde_json::Value> {
        let text =
            std::fs::read_to_string(self.output().join("metrics.jsonl")).expect("the run wrote metrics");
        text.lines()
            .map(|line| serde_json::from_str(line).expect("metrics are JSON lines"))
            .collect()
    }
}

/// Writes fake images in two classes. They cannot be decoded.
pub fn pretend_data(folder: &Path, n_samples: usize) {
    for i in 0..n_samples {
        let class = folder.join(if i % 2 == 0 { "even" } else { "odd" });
        std::fs::create_dir_all(&class).expect("the temporary folder can be written");
        std::fs::write(class.join(format!("{i:04}.jpg")), format!("image {i}"))
            .expect("the temporary folder can be written");
    }
}

/// While a coordinator is away, the kernel may give the port of its page to an outgoing connection of another test.
fn wait_until_no_client_has(address: &str) {
    super::wait_for("the port of the page", || {
        let is_taken = TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
        (!is_taken || TcpStream::connect(address).is_ok()).then_some(())
    });
}
