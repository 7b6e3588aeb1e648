//! `bench transfer`: a checkpoint of ResNet-50 between coordinator and daemon, against a plain TLS stream.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use testbed::measurement::{Measurement, rounded};
use testbed::{Cluster, ClusterSettings, Process, Sharing};

use crate::ROOT;

const EXPERIMENT: &str = r#"
arch = "resnet50"
batch = 16
steps = 10000
warmup_epochs = 0
[run]
checkpoint_every = 1
keep_checkpoints = 1
heartbeat_timeout = "1s"
"#;
/// Time by which a link may catch up after a pause, as a queue in a switch would let it.
const BURST: Duration = Duration::from_millis(5);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Speeds of the link in Gbit/s; 0 is loopback without a limit
    #[arg(long, value_delimiter = ',', default_value = "1,0")]
    gigabits: Vec<f64>,
}

pub(crate) fn run(runs: u32, options: &Options) -> Result<()> {
    options
        .gigabits
        .iter()
        .try_for_each(|&gigabits| measure(runs, gigabits))
}

fn measure(runs: u32, gigabits: f64) -> Result<()> {
    let mut cluster = Cluster::new(ClusterSettings {
        world: 1,
        min_devices: Some(1),
        experiment: EXPERIMENT.to_owned(),
        ..ClusterSettings::fake()
    });
    cluster.sharing = Sharing::Spool;
    let n_bytes = cluster.recipe().most_state_bytes() - 1000;
    cluster.control.add_ballast(n_bytes.try_into()?);
    cluster.start_coordinator();
    let idle = memory(cluster.coordinator(), "VmRSS")?;
    let link = limited(cluster.address(), gigabits)?.to_string();

    let script = format!("{ROOT}/tests/baselines/tls_stream.py");
    let mut python = testbed::python(script.as_ref()).context("the baseline needs Python")?;
    let security = cluster.output().join("state/security");
    python
        .args(["root.pem", "root.key"].map(|name| security.join(name)))
        .arg(n_bytes.to_string());
    let mut python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut answers = BufReader::new(python.stdout.take().context("piped")?).lines();
    let mut answer = || answers.next().context("the baseline ended")?.context("no text");
    let plain_link = limited(SocketAddr::from(([127, 0, 0, 1], answer()?.parse()?)), gigabits)?;

    let [mut sent, mut fetched, mut plain] = [const { Vec::new() }; 3];
    let rate = |seconds: f64| n_bytes as f64 / 1e6 / seconds;
    for step in 1..=u64::from(runs) + 1 {
        cluster.control.hold(step);
        // Each daemon has an empty spool.
        let mut daemon = cluster.daemon_process(&format!("m{step}"), "cpu:1", &["--coordinator", &link]);
        if step > 1 {
            fetched.push(rate(seconds_of(&daemon, "fetched")));
        }
        sent.push(rate(seconds_of(&daemon, "sent")));
        let status = cluster.wait_for("the checkpoint", |status| {
            status
                .checkpoint
                .as_ref()
                .is_some_and(|newest| newest.step.0 == step)
        });
        ensure!(
            status.generation.0 == step,
            "a machine was lost: {:#?}",
            status.events
        );
        daemon.kill();
        ensure!(
            !daemon.output().contains("waiting for the coordinator"),
            "the daemon lost its connection"
        );
        writeln!(python.stdin.as_ref().context("piped")?, "{}", plain_link.port())?;
        plain.push(rate(answer()?.parse()?));
    }
    python.wait()?;
    let more = memory(cluster.coordinator(), "VmHWM")? - idle;
    for (case, rates) in [("deliver", &sent[1..]), ("fetch", &fetched[..])] {
        let line = Measurement::new("transfer", case, "MB/s", rates).against("tls", &plain[1..]);
        let line = line
            .with("gigabits", gigabits)
            .with("megabytes", n_bytes / 1_000_000);
        println!("{}", line.with("coordinator_more_mb", rounded(more)));
    }
    Ok(())
}

/// Reads the duration of a transfer from the daemon's log.
fn seconds_of(daemon: &Process, verb: &str) -> f64 {
    daemon.wait_for_line(verb, |line| {
        let (_, rest) = line.split_once(&format!("{verb} checkpoint"))?;
        rest.split_once(" MB in ")?.1.split(' ').next()?.parse().ok()
    })
}

/// Returns a field of the process's status in MB.
pub(crate) fn memory(process: &Process, field: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))?;
    let line = status.lines().find(|line| line.starts_with(field));
    let kibibytes: f64 = line
        .and_then(|line| line.split_whitespace().nth(1))
        .context("no such field")?
        .parse()?;
    Ok(kibibytes * 1024.0 / 1e6)
}

/// Returns an address that leads to `target`. All its connections share the speed, in each direction.
fn limited(target: SocketAddr, gigabits: f64) -> Result<SocketAddr> {
    if gigabits == 0.0 {
        return Ok(target);
    }
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let directions = [(); 2].map(|()| Arc::new(Mutex::new(Instant::now())));
    thread::spawn(move || -> std::io::Result<()> {
        loop {
            let (near, _) = listener.accept()?;
            let far = TcpStream::connect(target)?;
            let ways = [(near.try_clone()?, far.try_clone()?), (far, near)];
            for ((from, to), free_at) in ways.into_iter().zip(directions.clone()) {
                thread::spawn(move || {
                    // Either end may close at any time.
                    let _ = forward(&from, &to, &free_at, gigabits);
                    to.shutdown(Shutdown::Both)
                });
            }
        }
    });
    Ok(address)
}

fn forward(
    mut from: &TcpStream,
    mut to: &TcpStream,
    free_at: &Mutex<Instant>,
    gigabits: f64,
) -> std::io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = vec![0; 128 << 10];
    while let n @ 1.. = from.read(&mut buffer)? {
        let mut free = free_at.lock().expect("no holder panics");
        *free = (*free).max(Instant::now() - BURST) + Duration::from_secs_f64(n as f64 * 8e-9 / gigabits);
        let pause = free.saturating_duration_since(Instant::now());
        drop(free);
        thread::sleep(pause);
        to.write_all(&buffer[..n])?;
    }
    Ok(())
}
