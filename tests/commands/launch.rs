//! `m2t launch` with real programs. A script replaces ssh and runs the remote commands on this machine.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};
use testbed::{Process, parent_of, photographs, wait_until_gone};

use crate::fixture::CommandFixture;

/// Replaces ssh: records its process id for the host, then runs the command in a shell. A host is unreachable
/// while the file `HOST-is-down` exists.
const SSH: &str = r#"#!/bin/sh
desk=$(dirname "$0")
while [ "${1#-}" != "$1" ]; do shift; done
host=$1
shift
if [ -e "$desk/$host-is-down" ]; then
    echo "ssh: connect to host $host port 22: No route to host" >&2
    exit 255
fi
echo $$ >>"$desk/connections-of-$host"
exec sh -c "$*"
"#;

/// A list of hosts and the script that replaces ssh. Dropping it kills all programs started from it.
struct Site {
    fixture: CommandFixture,
    port: u16,
}

impl Site {
    fn new(hosts: &str) -> Self {
        let fixture = CommandFixture::with_four_ranks(8);
        fixture.write("hosts.txt", hosts);
        fixture.write("ssh", SSH);
        std::fs::set_permissions(fixture.path("ssh"), PermissionsExt::from_mode(0o755)).unwrap();
        // Chosen here, because a restarted coordinator must use the same port again.
        let port = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        Self { fixture, port }
    }

    fn launch(&self, data: &Path, more: &str) -> Process {
        self.fixture.start(&format!(
            "m2t launch hosts.txt -f tiny.toml --data {} --output out --listen 127.0.0.1:{} --http off --ssh {} {more}",
            data.display(),
            self.port,
            self.fixture.path("ssh").display()
        ))
    }

    fn steps(&self) -> usize {
        let metrics = std::fs::read_to_string(self.fixture.path("out/metrics.jsonl"));
        metrics.map_or(0, |text| text.lines().count())
    }

    fn wait_past(&self, process: &Process, step: usize) {
        let mut patience = testbed::PATIENCE.as_millis() / 20;
        while self.steps() <= step {
            assert!(
                patience > 0,
                "the run did not get past step {step}\n{}",
                process.tail()
            );
            patience -= 1;
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    }

    /// Finds running processes by their command line and their `TMPDIR`, which is this folder.
    fn processes(&self, program: &str) -> Vec<(i32, String)> {
        let mark = format!("TMPDIR={}", self.fixture.folder.path().display());
        let mut found = Vec::new();
        for entry in std::fs::read_dir("/proc").unwrap().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            let read = |name: &str| std::fs::read(entry.path().join(name)).unwrap_or_default();
            let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).replace('\0', " ");
            let command = text(read("cmdline"));
            if command.contains(program) && text(read("environ")).contains(&mark) {
                found.push((pid, command));
            }
        }
        found
    }

    fn pid_of(&self, program: &str, more: &str) -> i32 {
        let mut found = self.processes(program);
        found.retain(|(_, command)| command.contains(more));
        // Between fork and exec, a child has the command line of its parent.
        let pids: Vec<i32> = found.iter().map(|(pid, _)| *pid).collect();
        found.retain(|(pid, _)| parent_of(*pid).is_some_and(|parent| !pids.contains(&parent)));
        assert_eq!(found.len(), 1, "{program} {more}: {found:?}");
        found[0].0
    }

    /// Returns the folders that launches created on the hosts and have not removed.
    fn kept(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.fixture.folder.path()).unwrap().flatten();
        let kept = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("m2t-launch-"));
        kept.map(|entry| entry.path()).collect()
    }

    fn nothing_is_left(&self) {
        for program in ["m2t-coordinator", "m2t-worker", "m2t-trainer", "launch-"] {
            for (pid, _) in self.processes(program) {
                wait_until_gone(pid);
            }
        }
        assert_eq!(self.kept(), Vec::<PathBuf>::new());
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for program in ["launch-", "m2t-coordinator", "m2t-worker", "m2t-trainer"] {
            for (pid, _) in self.processes(program) {
                let _ = kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL);
            }
        }
    }
}

const TWO: &str = "# two machines\nfirst cpu:1\nme@second cpu:1 # with another user\n";

#[test]
fn a_launch_outlives_its_connections_and_itself_and_stops_at_a_checkpoint_everywhere() {
    let data = photographs();
    let site = Site::new(TWO);
    let endless = "--set steps=100000 --start-devices 1";
    let mut launched = site.launch(&data, endless);
    launched.wait_for_text("coordinator | listening on");
    launched.wait_for_line("the second machine", |line| {
        line.starts_with("second | ").then_some(())
    });
    site.wait_past(&launched, 3);
    let daemon = site.pid_of("m2t-worker", "--name second");

    // First the connection to one host ends, then the launcher, and with it all connections.
    let connections = std::fs::read_to_string(site.fixture.path("connections-of-me@second")).unwrap();
    let newest = connections.lines().last().unwrap().parse().unwrap();
    kill_process(Pid::from_raw(newest).unwrap(), Signal::KILL).unwrap();
    launched.wait_for_text("m2t: second: the connection ended");
    launched.wait_for_text("m2t: second: reconnected");
    launched.kill();
    let at = site.steps();
    site.wait_past(&launched, at + 3);

    // A launch with other arguments is refused. The same command reconnects to the run.
    let mut other = site.launch(&data, "--set steps=7 --start-devices 1");
    other.expect_exit(2);
    let said = other.output();
    assert!(said.contains("with other arguments"), "{said}");
    let mut again = site.launch(&data, endless);
    again.wait_for_text("coordinator | listening on");
    let at = site.steps();
    site.wait_past(&again, at + 3);
    assert_eq!(site.pid_of("m2t-worker", "--name second"), daemon);

    again.signal(Signal::INT);
    again.expect_exit(4);
    site.nothing_is_left();
    let newest = std::fs::read_dir(site.fixture.path("out/checkpoints")).unwrap();
    let newest = newest
        .flatten()
        .map(|entry| entry.file_name().into_string().unwrap())
        .max();
    assert_eq!(newest.unwrap(), format!("step-{:09}", site.steps()));
}

#[test]
fn what_is_killed_on_a_host_is_started_again_and_the_run_finishes() {
    let data = photographs();
    let site = Site::new(TWO);
    let mut launched = site.launch(&data, "--set steps=60 --start-devices 1");
    site.wait_past(&launched, 3);
    for (program, more) in [("m2t-worker", "--name second"), ("m2t-coordinator", "--output")] {
        let pid = site.pid_of(program, more);
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
        launched.wait_for_text(&format!("m2t: {program} was killed by signal 9; restarting it"));
    }
    launched.expect_exit(0);
    let said = launched.output();
    assert!(
        said.contains("coordinator | ") && said.contains("finished at step 60"),
        "{said}"
    );
    site.nothing_is_left();
}

#[test]
fn a_host_that_cannot_be_used_is_named_and_nothing_begins() {
    let site = Site::new(TWO);
    let data = site.fixture.path("data");
    let refused = |more: &str, words: &[&str]| {
        let mut launched = site.launch(&data, more);
        launched.expect_exit(2);
        let said = launched.output();
        for word in words {
            assert!(said.contains(word), "{more}: {word:?} is not in {said}");
        }
        assert!(
            !site.fixture.path("out").exists() && site.kept().is_empty(),
            "{more}"
        );
    };
    site.fixture.write("me@second-is-down", "");
    refused(
        "",
        &[
            "m2t: second: cannot connect with ssh (ssh: connect to host me@second port 22: No route to host)",
            "`ssh -o BatchMode=yes me@second true`",
        ],
    );
    std::fs::remove_file(site.fixture.path("me@second-is-down")).unwrap();
    refused(
        "--programs /no/such/folder",
        &[
            "cannot run /no/such/folder/m2t there",
            "name the folder with --programs",
        ],
    );
    // Another version either reports its number or does not know the subcommand.
    for script in [
        "#!/bin/sh\necho '{\"is\":\"hello\",\"version\":\"0.0.1\"}'\nread line\n",
        "#!/bin/sh\necho \"error: unrecognized subcommand '$1'\" >&2\nexit 2\n",
    ] {
        site.fixture.write("old/m2t", script);
        std::fs::set_permissions(site.fixture.path("old/m2t"), PermissionsExt::from_mode(0o755)).unwrap();
        let more = format!("--programs {}", site.fixture.path("old").display());
        refused(
            &more,
            &["is not of this version", "install one build on all hosts"],
        );
    }
    site.fixture.write("hosts.txt", "first cpu:none\n");
    refused("", &["hosts.txt: line 1: invalid value 'cpu:none'"]);
    std::fs::remove_file(site.fixture.path("hosts.txt")).unwrap();
    refused("", &["cannot read the hosts in hosts.txt"]);
}

#[test]
fn a_launch_ends_with_what_its_coordinator_refuses_and_before_its_first_step() {
    let site = Site::new("first cpu:1\n");
    let data = site.fixture.path("data");
    let mut launched = site.launch(&data, "--set no_such_key=1");
    launched.expect_exit(2);
    assert!(
        launched.output().contains("coordinator | "),
        "the reason must be shown"
    );
    site.nothing_is_left();

    // Stopped before the first step, so there is nothing to checkpoint.
    let mut launched = site.launch(&data, "--world 2");
    launched.wait_for_text("coordinator | listening on");
    launched.signal(Signal::INT);
    launched.expect_exit(4);
    site.nothing_is_left();
}

#[test]
fn a_dry_run_names_every_host_of_a_range_and_connects_to_none() {
    let site = Site::new("node[1-2]:8\n");
    let mut launched = site.launch(
        Path::new("/it's"),
        "--dry-run --env HF_TOKEN=secret --address head",
    );
    launched.expect_exit(0);
    let said = launched.output();
    for words in [
        "--data \"/it's\"".to_owned(),
        "runs      m2t-worker --name node1 --devices ".to_owned(),
        format!(
            "--name node2 --devices '0,1,2,3,4,5,6,7' --coordinator head:{}",
            site.port
        ),
        "sets      HF_TOKEN".to_owned(),
    ] {
        assert!(said.contains(&words), "{words} is not in {said}");
    }
    assert!(!said.contains("secret"), "{said}");
    assert!(!site.fixture.path("connections-of-node1").exists());
    for (option, advice) in [("NOT_SET", "write NOT_SET=VALUE"), ("=1", "write NAME=VALUE")] {
        let mut refused = site.launch(Path::new("data"), &format!("--env {option}"));
        refused.expect_exit(2);
        assert!(refused.output().contains(advice));
    }
}

#[test]
fn programs_get_the_variables_of_env_and_a_host_that_kills_at_logout_is_named() {
    let site = Site::new("first cpu:1\n");
    let busctl = "#!/bin/sh\nprintf 'b true\\nas 0\\nas 0\\n'\n";
    site.fixture.write("busctl", busctl);
    std::fs::set_permissions(site.fixture.path("busctl"), PermissionsExt::from_mode(0o755)).unwrap();
    let login = "exec env -u M2T_TOKENS USER=me XDG_SESSION_ID=7 PATH=\"$desk:$PATH\" sh -c";
    site.fixture.write("ssh", &SSH.replace("exec sh -c", login));
    let more = "--world 2 --env NCCL_DEBUG=a=$(b);' --env M2T_TOKENS";
    let mut launched = site.launch(&site.fixture.path("data"), more);
    launched.wait_for_text("m2t: first: this host ends all processes of a login");
    launched.wait_for_text("first | ");
    let tokens = format!("M2T_TOKENS={}", site.fixture.path("tokens").display());
    for (program, more) in [("m2t-worker", "--name first"), ("m2t-coordinator", "--output")] {
        let variables = std::fs::read(format!("/proc/{}/environ", site.pid_of(program, more))).unwrap();
        for wanted in ["NCCL_DEBUG=a=$(b);'", &tokens] {
            let mut all = variables.split(|byte| *byte == 0);
            assert!(all.any(|found| found == wanted.as_bytes()), "{program}: {wanted}");
        }
    }
    launched.signal(Signal::INT);
    launched.expect_exit(4);
}

/// Starts a real sshd on a free port. Without sshd or root, the test is skipped.
fn sshd(site: &Site) -> Option<Process> {
    let program = Path::new("/usr/sbin/sshd");
    if !program.is_file() || !rustix::process::geteuid().is_root() {
        testbed::skip("sshd is not installed (Debian: apt install openssh-server), or this user is not root");
        return None;
    }
    std::fs::create_dir_all("/run/sshd").unwrap();
    let folder = site.fixture.folder.path().display().to_string();
    for key in ["host_key", "key"] {
        let mut made = std::process::Command::new("ssh-keygen");
        made.args(["-q", "-t", "ed25519", "-N", "", "-f"])
            .arg(site.fixture.path(key));
        assert!(made.status().unwrap().success());
    }
    let port = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    site.fixture.write(
        "sshd_config",
        &format!(
            "ListenAddress 127.0.0.1:{port}\nHostKey {folder}/host_key\nAuthorizedKeysFile {folder}/key.pub\nPidFile none\n\
             StrictModes no\nUsePAM no\nPermitRootLogin yes\nPasswordAuthentication no\nKbdInteractiveAuthentication no\n\
             SetEnv TMPDIR={folder}\n"
        ),
    );
    site.fixture.write(
        "ssh_config",
        &format!(
            "Host first second\n  HostName 127.0.0.1\n  Port {port}\n  User root\n  IdentityFile {folder}/key\n  \
             IdentitiesOnly yes\n  UserKnownHostsFile {folder}/known_hosts\n  StrictHostKeyChecking accept-new\n  \
             RemoteCommand tmux new\n  RequestTTY yes\n"
        ),
    );
    let mut command = std::process::Command::new(program);
    command
        .args(["-D", "-e", "-f"])
        .arg(site.fixture.path("sshd_config"));
    let sshd = Process::start("sshd", &mut command);
    sshd.wait_for_text("Server listening on");
    Some(sshd)
}

#[test]
fn over_a_real_ssh_a_run_outlives_the_server_and_stops_at_a_checkpoint() {
    let data = photographs();
    let site = Site::new("first cpu:1\nsecond cpu:1\n");
    let Some(mut server) = sshd(&site) else { return };
    let ssh = format!("ssh -F {}", site.fixture.path("ssh_config").display());
    // The fixture splits command lines at spaces, so the ssh option goes into a script.
    site.fixture
        .write("ssh", &format!("#!/bin/sh\nexec {ssh} \"$@\"\n"));
    let mut launched = site.launch(&data, "--set steps=100000 --start-devices 1");
    launched.wait_for_text("coordinator | listening on");
    site.wait_past(&launched, 3);

    for pid in server.children() {
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    }
    server.kill();
    launched.wait_for_text("second: the connection ended");
    let at = site.steps();
    site.wait_past(&launched, at + 3);
    let mut command = std::process::Command::new("/usr/sbin/sshd");
    command
        .args(["-D", "-e", "-f"])
        .arg(site.fixture.path("sshd_config"));
    let again = Process::start("sshd", &mut command);
    again.wait_for_text("Server listening on");
    for host in ["coordinator", "first", "second"] {
        launched.wait_for_text(&format!("m2t: {host}: reconnected"));
    }
    launched.signal(Signal::INT);
    launched.expect_exit(4);
    site.nothing_is_left();
}
