//! `m2t launch` with fake trainers. A script replaces ssh and runs the remote commands on this machine.

use std::net::TcpListener;
use std::path::Path;

use rustix::process::Signal;
use testbed::fake::Control;
use testbed::{Process, parent_of, signal, wait_until_gone};

use crate::fixture::{CommandFixture, assert_says};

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
const TWO: &str = "# two machines\nfirst cpu:1\nme@second cpu:1 # with another user\n";
const ENDLESS: &str = "--set steps=100000 --start-devices 2 --set run.heartbeat_timeout=5s";

/// A list of hosts and the script that replaces ssh. Dropping it kills all programs started from it.
struct Site {
    fixture: CommandFixture,
    control: Control,
    /// Chosen here, because a restarted coordinator must use the same port again.
    port: u16,
}

fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

impl Site {
    fn new(hosts: &str) -> Self {
        let fixture = CommandFixture::with_four_ranks(8);
        fixture.write("hosts.txt", hosts);
        fixture.write_program("ssh", SSH);
        Self {
            control: fixture.fake_trainers(),
            fixture,
            port: free_port(),
        }
    }

    fn line(&self, more: &str) -> String {
        let (port, ssh) = (self.port, self.fixture.path("ssh"));
        let run = "-f tiny.toml --data data --output out";
        format!(
            "m2t launch hosts.txt {run} --listen 127.0.0.1:{port} --http off --ssh {} {more}",
            ssh.display()
        )
    }

    fn launch(&self, more: &str) -> Process {
        self.fixture.start(&self.line(more))
    }

    /// Finds running processes by their command line and their `TMPDIR`, which is this folder.
    fn processes(&self, words: &str) -> Vec<i32> {
        let mark = format!("TMPDIR={}", self.fixture.folder.path().display());
        let of_site = |entry: std::fs::DirEntry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let read = |name: &str| {
                Some(
                    String::from_utf8_lossy(&std::fs::read(entry.path().join(name)).ok()?).replace('\0', " "),
                )
            };
            (read("cmdline")?.contains(words) && read("environ")?.contains(&mark)).then_some(pid)
        };
        std::fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter_map(of_site)
            .collect()
    }

    fn pid_of(&self, words: &str) -> i32 {
        // Between fork and exec, a child has the command line of its parent.
        let all = self.processes(words);
        let is_first = |pid: &&i32| parent_of(**pid).is_some_and(|parent| !all.contains(&parent));
        let [only] = Vec::from_iter(all.iter().filter(is_first))
            .try_into()
            .expect(words);
        *only
    }

    fn assert_nothing_is_left(&self) {
        self.processes("m2t").into_iter().for_each(wait_until_gone);
        assert_says(&self.fixture.run("ls", 0), "!m2t-launch-");
    }

    fn interrupt(&self, mut launched: Process) {
        launched.signal(Signal::INT);
        launched.expect_exit(4);
        self.assert_nothing_is_left();
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // The supervisors go first, or they would restart their programs.
        for pid in ["launch-", "m2t"]
            .into_iter()
            .flat_map(|words| self.processes(words))
        {
            signal(pid, Signal::KILL);
        }
    }
}

#[test]
fn a_launch_outlives_its_connections_and_itself_and_stops_at_a_checkpoint_everywhere() {
    let site = Site::new(TWO);
    let fixture = &site.fixture;
    let mut launched = site.launch(ENDLESS);
    launched.wait_for_text("second | ");
    fixture.await_steps("out", 1);
    let daemon = site.pid_of("m2t-worker --name second");

    // First the connection to one host ends, then the launcher, and with it all connections.
    signal(
        fixture
            .run("tail -1 connections-of-me@second", 0)
            .parse()
            .unwrap(),
        Signal::KILL,
    );
    launched.wait_for_text("m2t: second: the connection ended");
    launched.wait_for_text("m2t: second: reconnected");
    launched.kill();
    fixture.await_steps("out", 3);

    // A launch with other arguments is refused. The same command reconnects to the run.
    fixture.expect(&site.line("--set steps=7"), 2, "with other arguments");
    let again = site.launch(ENDLESS);
    again.wait_for_text("coordinator | listening on");
    fixture.await_steps("out", 3);
    assert_eq!(site.pid_of("m2t-worker --name second"), daemon);

    site.interrupt(again);
    assert_eq!(fixture.newest("out").step.0, fixture.n_steps("out") as u64);
}

#[test]
fn what_is_killed_on_a_host_is_started_again_and_the_run_finishes() {
    let site = Site::new(TWO);
    site.control.hold(4);
    let mut launched = site.launch("--start-devices 2");
    testbed::wait_for("a step", || (site.fixture.n_steps("out") > 0).then_some(()));
    for (program, more) in [("m2t-worker", "--name second"), ("m2t-coordinator", "--")] {
        signal(site.pid_of(&format!("{program} {more}")), Signal::KILL);
        launched.wait_for_text(&format!("m2t: {program} was killed by signal 9; restarting it"));
    }

    site.control.release();
    launched.expect_exit(0);
    assert_says(&launched.output(), "finished at step 8");
    site.assert_nothing_is_left();
}

#[test]
fn a_host_or_a_recipe_that_cannot_be_used_is_named_and_nothing_begins() {
    let site = Site::new(TWO);
    let fixture = &site.fixture;
    // Another version either reports its number or does not know the subcommand.
    fixture.write_program(
        "old/m2t",
        "#!/bin/sh\necho '{\"is\":\"hello\",\"version\":\"0.0.1\"}'\nread line\n",
    );
    fixture.write_program(
        "older/m2t",
        "#!/bin/sh\necho \"error: unrecognized subcommand '$1'\" >&2\nexit 2\n",
    );

    let (launch, folder) = (site.line(""), fixture.folder.path().display());
    fixture.assert_answers(&format!(
        "2 | {launch} --programs /no/such/folder | cannot run /no/such/folder/m2t there & name the folder with --programs
         2 | {launch} --programs {folder}/old | is not of this version & install one build on all hosts
         2 | {launch} --programs {folder}/older | is not of this version & install one build on all hosts
         2 | {launch} --env NOT_SET | write NOT_SET=VALUE
         2 | {launch} --env =1 | write NAME=VALUE
         2 | {launch} --set no_such_key=1 | no_such_key
         0 | touch me@second-is-down |
         2 | {launch} | m2t: second: cannot connect with ssh (ssh: connect to host me@second port 22: No route to host) & \
             `ssh -o BatchMode=yes me@second true`
         0 | sed -i s/cpu:1/cpu:none/ hosts.txt |
         2 | {launch} | hosts.txt: line 2: invalid value 'cpu:none'
         0 | rm hosts.txt |
         2 | {launch} | cannot read the hosts in hosts.txt"
    ));
    assert!(!fixture.path("out").exists());
    site.assert_nothing_is_left();
}

#[test]
fn a_dry_run_names_every_host_of_a_range_and_connects_to_none() {
    let site = Site::new("node[1-2]:8\n");
    let options =
        "--dry-run --env HF_TOKEN=secret --address head -f automatic --val /it's --epochs 3 --extend";
    let words = format!(
        "--val \"/it's\" & --experiment automatic & --machines 2 & --epochs 3 & --extend & m2t-worker --name node1 --devices & \
         --name node2 --devices '0,1,2,3,4,5,6,7' --coordinator head:{} & sets      HF_TOKEN & !secret",
        site.port
    );
    assert_says(
        &site
            .fixture
            .run(&site.line(options).replace("-f tiny.toml", ""), 0),
        &words,
    );
    assert!(!site.fixture.path("connections-of-node1").exists());
}

#[test]
fn programs_get_the_variables_of_env_and_a_host_that_kills_at_logout_is_named() {
    let site = Site::new("first cpu:1\n");
    site.fixture
        .write_program("busctl", "#!/bin/sh\nprintf 'b true\\nas 0\\nas 0\\n'\n");
    let login = "exec env -u M2T_TOKENS USER=me XDG_SESSION_ID=7 PATH=\"$desk:$PATH\" sh -c";
    site.fixture.write("ssh", &SSH.replace("exec sh -c", login));
    let launched = site.launch("--start-devices 2 --env NCCL_DEBUG=a=$(b);' --env M2T_TOKENS");
    launched.wait_for_text("m2t: first: this host ends all processes of a login");
    launched.wait_for_text("first | ");

    let tokens = site.fixture.path("tokens");
    for program in ["m2t-worker --name first", "m2t-coordinator --"] {
        let variables = std::fs::read(format!("/proc/{}/environ", site.pid_of(program))).unwrap();
        let variables = String::from_utf8_lossy(&variables);
        for wanted in ["NCCL_DEBUG=a=$(b);'", &format!("M2T_TOKENS={}", tokens.display())] {
            assert!(
                variables.split('\0').any(|found| found == wanted),
                "{program}: {wanted}"
            );
        }
    }
    // The run has no step yet, so there is nothing to checkpoint.
    site.interrupt(launched);
}

#[test]
fn over_a_real_ssh_a_run_outlives_the_server() {
    if !Path::new("/usr/sbin/sshd").is_file() || !rustix::process::geteuid().is_root() {
        return testbed::skip(
            "sshd is not installed (Debian: apt install openssh-server), or this user is not root",
        );
    }
    let site = Site::new("first cpu:1\nsecond cpu:1\n");
    let fixture = &site.fixture;
    let (folder, port) = (fixture.folder.path().display(), free_port());
    std::fs::create_dir_all("/run/sshd").unwrap();
    for key in ["host_key", "key"] {
        crate::fixture::succeed(
            fixture
                .command("ssh-keygen -q -t ed25519 -N")
                .args(["", "-f", key]),
        );
    }
    let server = format!(
        "ListenAddress 127.0.0.1:{port}\nHostKey {folder}/host_key\nAuthorizedKeysFile {folder}/key.pub\nPidFile none\n\
         StrictModes no\nUsePAM no\nPermitRootLogin yes\nPasswordAuthentication no\nKbdInteractiveAuthentication no\n\
         SetEnv TMPDIR={folder} M2T_TOKENS={folder}/tokens\n"
    );
    let client = format!(
        "Host first second\n  HostName 127.0.0.1\n  Port {port}\n  User root\n  IdentityFile {folder}/key\n  \
         IdentitiesOnly yes\n  UserKnownHostsFile {folder}/known_hosts\n  StrictHostKeyChecking accept-new\n  \
         RemoteCommand tmux new\n  RequestTTY yes\n"
    );
    fixture.write("sshd_config", &server);
    fixture.write("ssh_config", &client);
    fixture.write(
        "ssh",
        &format!("#!/bin/sh\nexec ssh -F {folder}/ssh_config \"$@\"\n"),
    );
    let serve = || {
        let sshd = fixture.start(&format!("env -i /usr/sbin/sshd -D -e -f {folder}/sshd_config"));
        sshd.wait_for_text("Server listening on");
        sshd
    };

    let sshd = serve();
    let launched = site.launch(ENDLESS);
    fixture.await_steps("out", 1);
    drop(sshd);
    launched.wait_for_text("second: the connection ended");
    fixture.await_steps("out", 3);

    let _sshd = serve();
    for host in ["coordinator", "first", "second"] {
        launched.wait_for_text(&format!("m2t: {host}: reconnected"));
    }
    site.interrupt(launched);
}
