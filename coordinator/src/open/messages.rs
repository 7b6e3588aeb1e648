//! What the coordinator prints before and after a run.

use std::io::{self, IsTerminal};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use m2t_common::counted;
use m2t_common::protocol::access::Role;
use m2t_common::recipe::published::PublishedRun;
use m2t_common::recipe::{automatic, presets};
use m2t_coordinator_core::{CoreSettings, ExpectedCluster};
use m2t_decision::RunSetup;
use m2t_program::log::{BRIEF, TERMINAL_ENV_VAR};
use m2t_system::shell_word;

use super::SurveyNote;
use crate::Args;
use crate::listeners::{Listeners, reachable};
use crate::security::Security;

/// The text that is printed at the start: the run in a few lines, and how to join it.
pub(super) struct Greeting<'a> {
    pub(super) data: &'a Path,
    pub(super) output: &'a Path,
    /// `None` until an automatic recipe is decided.
    pub(super) settings: Option<&'a CoreSettings>,
    pub(super) heartbeat_timeout: Duration,
    pub(super) security: Option<&'a Security>,
}

/// The lines about the encoder with which a pretraining run ends.
pub struct Ending(pub(super) Option<PathBuf>);

impl Ending {
    /// Reads them from the files of the finished run.
    pub fn text(&self, args: &Args) -> Option<String> {
        let folder = self.0.as_ref()?;
        if m2t_run_files::begun_recipe(folder).is_some_and(|run| run.training.linear.is_some()) {
            return Some(
                m2t_run_files::linear::accuracy_summary(folder)?
                    .trim_end()
                    .to_owned(),
            );
        }

        let ending = m2t_run_files::quality::Ending::read(folder, &shell_word(folder));
        let ending = ending.inspect_err(|error| tracing::warn!("could not read the run's results: {error}"));

        let on_data = SurveyNote::read(args, folder).map(|note| note.data.rows());
        Some(m2t_program::rows::lines(
            &[on_data.unwrap_or_default(), ending.ok()?.rows].concat(),
        ))
    }
}

/// Whether `m2t train` shows these lines among the few rows that a terminal gets.
pub(super) fn is_among_rows() -> bool {
    std::env::var_os(TERMINAL_ENV_VAR).is_some_and(|value| value == BRIEF)
}

/// Whether these lines reach a terminal, directly or through `m2t train`.
fn is_in_terminal() -> bool {
    io::stdout().is_terminal() || std::env::var_os(TERMINAL_ENV_VAR).is_some()
}

impl Greeting<'_> {
    pub(super) fn text(&self, args: &Args, listeners: &Listeners) -> io::Result<String> {
        let address = listeners.address;
        if RunSetup::is_inherited() && address.ip().is_loopback() {
            return self.brief_message(address, listeners);
        }

        let grpc = reachable(address);
        let join = self.access_option(Role::Worker);
        let watch = self.access_option(Role::Operator);

        let mut lines = self.describe_recipe(args);
        lines.extend(self.describe_accuracy());
        lines.extend([
            format!("data {}", self.data.display()),
            format!("output {}", self.output.display()),
            format!("join with: m2t-worker --coordinator {grpc} {join}"),
            format!("watch with: m2t status --coordinator {grpc} {watch} --watch"),
        ]);

        lines.extend(self.line_to_paste(listeners));
        if let Some(security) = &self.security {
            lines.push(format!("certificate {}", security.fingerprint().short()));
        }
        if let Some(page) = &listeners.page {
            lines.push(self.describe_page(page.local_addr()?));
        }

        Ok(format!("{}\nlistening on {address}", lines.join("\n")))
    }

    /// Returns the option with which another program gets access in `role`.
    fn access_option(&self, role: Role) -> String {
        match &self.security {
            Some(security) => format!("--token-file {}", shell_word(security.token_file(role))),
            None => "--insecure".to_owned(),
        }
    }

    /// Returns the command for a machine that shares no file with this one. Only a terminal gets it, because logs
    /// must not hold credentials.
    fn line_to_paste(&self, listeners: &Listeners) -> Option<String> {
        if listeners.address.ip().is_loopback() || !is_in_terminal() {
            return None;
        }

        let token = std::fs::read_to_string(self.security.as_ref()?.token_file(Role::Worker)).ok()?;
        // A number needs no DNS.
        let addresses = listeners.addresses().into_iter();
        let address = addresses.min_by_key(|address| address.parse::<SocketAddr>().is_err())?;
        Some(format!(
            "or paste this on each machine; it holds the workers' token:\n  M2T_TOKEN={} m2t-worker --coordinator {}",
            token.trim(),
            shell_word(address)
        ))
    }

    /// Leaves out how to join, because no other machine can.
    fn brief_message(&self, address: SocketAddr, listeners: &Listeners) -> io::Result<String> {
        if is_among_rows() {
            let page = listeners
                .page
                .as_ref()
                .map(tokio::net::TcpListener::local_addr)
                .transpose()?;
            let row = page.map(|page| format!("page      {}\n", self.page_address(page)));
            let rows = Vec::from_iter(
                self.describe_accuracy()
                    .into_iter()
                    .map(|line| line + "\n")
                    .chain(row),
            );
            return Ok(format!("{}listening on {address}", rows.concat()));
        }

        let output = shell_word(self.output);
        let access = if self.security.is_some() {
            ""
        } else {
            " --insecure"
        };

        // An automatic recipe has told its batch.
        let named = self
            .settings
            .filter(|settings| settings.recipe.name != automatic::NAME);
        let mut lines = Vec::from_iter(named.map(describe_world));
        lines.extend(self.describe_accuracy());
        lines.push(format!("watch with: m2t status {output}{access} --watch"));
        if let Some(page) = &listeners.page {
            lines.push(format!("page at {}", self.page_address(page.local_addr()?)));
        }

        Ok(format!("{}\nlistening on {address}", lines.join("\n")))
    }

    fn describe_recipe(&self, args: &Args) -> Vec<String> {
        let Some(settings) = self.settings else {
            let experiment = match &args.run.experiment {
                Some(name) if !args.run.is_automatic() => {
                    format!(
                        "experiment {name}, fitted to the images and devices when the machines have joined"
                    )
                }
                _ => "experiment automatic, chosen when the machines have joined".to_owned(),
            };
            let half = self.describe_half(args, args.expected_cluster());
            return [experiment].into_iter().chain(half).collect();
        };

        let run = &args.run;
        let is_assumed = run.experiment.is_none() && run.branch().is_none();
        let experiment = match run.world.filter(|_| is_assumed) {
            Some(world) => presets::for_world(world).to_string(),
            None => settings.recipe.name.clone(),
        };
        let start = settings.start_devices;
        let min = settings.min_devices;
        let or_fewer = settings
            .n_machines
            .filter(|n| min < start && (*n > 1 || run.start_devices.is_none()))
            .map_or_else(String::new, |n| {
                format!(", or those of {},", counted(n.into(), "machine"))
            });
        let expected = ExpectedCluster {
            n_devices: Some(start),
            n_machines: settings.n_machines,
        };

        let mut lines = vec![
            format!("experiment {experiment}"),
            describe_world(settings),
            format!("devices {start}{or_fewer} to begin, at least {min} to continue"),
        ];
        lines.extend(self.describe_half(args, expected));
        lines
    }

    /// A minimum that a person has given is never halved.
    fn describe_half(&self, args: &Args, expected: ExpectedCluster) -> Option<String> {
        let half = expected.describe_half(self.heartbeat_timeout);
        half.filter(|_| !args.is_minimum_given())
    }

    /// Returns the published figure that the run aims at, and how it measures its own on the way.
    fn describe_accuracy(&self) -> Vec<String> {
        let Some(recipe) = self.settings.map(|settings| &settings.recipe) else {
            return Vec::new();
        };

        let published = PublishedRun::of(recipe);
        let mut lines = Vec::from_iter(published.iter().map(|run| format!("published {run}")));
        if recipe.run.evaluates() {
            return lines;
        }

        if recipe.has_online_probe() {
            lines.push(format!(
                "accuracy  by an online linear probe, every {}, on the held-out images beside the data or in --val",
                m2t_common::counted(recipe.run.online_probe_every, "epoch")
            ));
        } else if published.is_some() {
            lines.push(
                "accuracy  is not measured; --set run.online_probe=true or --set run.evaluate=light turns it on".to_owned(),
            );
        }
        lines
    }

    fn describe_page(&self, page: SocketAddr) -> String {
        let line = format!("page at {}", self.page_address(page));
        let Some(security) = &self.security else {
            return line;
        };
        format!(
            "{line}\nthe page asks for the token in {}, or for the operator's to control the run",
            security.token_file(Role::Viewer).display()
        )
    }

    fn page_address(&self, page: SocketAddr) -> String {
        let host = reachable(page);
        let Some(security) = &self.security else {
            return format!("http://{host}/");
        };

        let scheme = if page.ip().is_loopback() { "http" } else { "https" };
        let viewer = security.token_file(Role::Viewer);
        let token = match std::fs::read_to_string(&viewer) {
            // Logs must not hold credentials.
            Ok(token) if is_in_terminal() => format!("#token={}", token.trim()),
            _ => String::new(),
        };

        format!("{scheme}://{host}/{token}")
    }
}

fn describe_world(settings: &CoreSettings) -> String {
    let recipe = &settings.recipe;
    let ranks = counted(recipe.training.world.into(), "rank");
    let per_rank = recipe.training.batch_per_rank();
    format!(
        "world {ranks}, batch {} images, batch_per_rank {per_rank}",
        recipe.global_batch()
    )
}
