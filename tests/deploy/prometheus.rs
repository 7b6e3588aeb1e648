//! Prometheus with the configuration of `deploy/prometheus`, which needs a viewer's token to read a run.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use testbed::{Cluster, ClusterSettings, PATIENCE, Process};

use crate::read;
use crate::tools::tool;

/// A Prometheus that scrapes one coordinator often, with rules that wait for seconds instead of minutes.
pub(crate) struct Prometheus {
    address: String,
    process: Process,
    _folder: TempDir,
}

/// The files of a Prometheus, before it starts.
pub(crate) struct Setup {
    program: PathBuf,
    pub(crate) config: String,
    pub(crate) rules: String,
}

impl Setup {
    /// Reads the shipped files. Without Prometheus, the test is skipped.
    pub(crate) fn new() -> Option<Self> {
        let program = tool("prometheus")?;
        let config = read("prometheus/prometheus.yml");
        let config = replaced(&config, "scrape_interval: 5s", "scrape_interval: 1s");
        let config = replaced(&config, "evaluation_interval: 15s", "evaluation_interval: 500ms");
        let shorten = |line: &str| match line.split_once("  for: ") {
            Some((indent, _)) => format!("{indent}  for: 2s\n"),
            None => format!("{line}\n"),
        };
        let rules = read("prometheus/alerts.yml").lines().map(shorten).collect();
        Some(Self {
            program,
            config,
            rules,
        })
    }

    pub(crate) fn start(&self, cluster: &Cluster) -> Prometheus {
        let token = std::fs::read_to_string(cluster.token_file("viewer")).unwrap();
        let page = cluster.page();
        self.start_at(page.trim_start_matches("http://").trim_end_matches('/'), &token)
    }

    pub(crate) fn start_at(&self, target: &str, token: &str) -> Prometheus {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in [
            (
                "prometheus.yml",
                replaced(&self.config, "127.0.0.1:7118", target).as_str(),
            ),
            ("alerts.yml", &self.rules),
            ("viewer.token", token),
        ] {
            std::fs::write(folder.path().join(name), text).unwrap();
        }
        // Prometheus does not report the port it chooses for port 0, so choose one here.
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .unwrap()
            .local_addr()
            .unwrap()
            .to_string();
        let mut command = Command::new(&self.program);
        command
            .arg("--config.file=prometheus.yml")
            .arg("--storage.tsdb.path=data")
            .arg(format!("--web.listen-address={address}"))
            .current_dir(folder.path());
        Prometheus {
            address,
            process: Process::start("prometheus", &mut command),
            _folder: folder,
        }
    }
}

impl Prometheus {
    /// Waits until `expression` has a result, and returns the labels of all results.
    pub(crate) fn wait_for(&self, expression: &str) -> Vec<Value> {
        let began = Instant::now();
        loop {
            match self.query(expression) {
                Some(found) if !found.is_empty() => return found,
                _ => assert!(
                    began.elapsed() < PATIENCE,
                    "never saw {expression}\n{}",
                    self.process.tail()
                ),
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Returns the labels of each result; `None` if Prometheus does not answer.
    pub(crate) fn query(&self, expression: &str) -> Option<Vec<Value>> {
        let encoded: Vec<_> = expression.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let request = format!("GET /api/v1/query?query={} HTTP/1.0\r\n\r\n", encoded.concat());
        let mut stream = TcpStream::connect(&self.address).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        let answer = std::io::read_to_string(stream).ok()?;
        let answer: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
        let results = answer["data"]["result"].as_array()?;
        Some(results.iter().map(|result| result["metric"].clone()).collect())
    }
}

pub(crate) fn replaced(text: &str, old: &str, new: &str) -> String {
    assert!(text.contains(old), "{old} is not in {text}");
    text.replace(old, new)
}

#[test]
fn an_address_that_the_certificate_lacks_is_scraped_over_tls_and_only_with_a_token() {
    let Some(mut setup) = Setup::new() else { return };
    let mut cluster = Cluster::new(ClusterSettings::fake());
    cluster.serve_page_at("0.0.0.0:0");
    cluster.start_coordinator();
    let root = cluster.token_file("viewer").with_file_name("root.pem");
    let config = replaced(&setup.config, "# scheme", "scheme");
    let config = replaced(&config, "# tls_config", "tls_config");
    setup.config = replaced(
        &config,
        "ca_file: root.pem",
        &format!("ca_file: {}", root.display()),
    );
    let page = cluster.page();
    let (_, port) = page.trim_end_matches('/').rsplit_once(':').unwrap();
    let token = std::fs::read_to_string(cluster.token_file("viewer")).unwrap();
    let target = format!("127.0.0.2:{port}");
    setup.start_at(&target, &token).wait_for("up == 1");
    setup.start_at(&target, &token[..60]).wait_for("up == 0");
}
