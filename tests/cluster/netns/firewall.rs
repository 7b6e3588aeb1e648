//! Real trainers on a network that allows only what the manual asks for.

use std::process::Command;

use testbed::{Machine, Process, photographs};

use super::published::Site;

const MANUAL: &str = include_str!("../../../docs/network.md");
const SMALL: &str = "--set arch=resnet18 --set channels=8 --set hidden_dim=32 --set low_dim=16 --set pixels=16 \
                     --set batch=8 --set steps=2 --set warmup_epochs=0 --set run.heartbeat_timeout=20s \
                     --set run.measured_images=0 --set run.online_probe=false";

/// Drops every packet that opens a connection from another machine, unless it goes to one of `ports`.
fn close_all_but(machine: &Machine, nft: &std::path::Path, ports: &str) {
    let rules = format!(
        "add table inet wall; add chain inet wall in {{ type filter hook input priority 0; policy drop; }}; \
         add rule inet wall in iif lo accept; add rule inet wall in ct state established accept; \
         add rule inet wall in tcp dport {ports} accept"
    );
    Process::start("nft", &mut machine.wrap(Command::new(nft).arg(rules))).expect_exit(0);
}

/// The name server drops all queries, there is no default route, and the first worker names the coordinator as 127.0.0.1.
#[test]
fn two_machines_train_behind_a_firewall_without_dns() {
    let Some(nft) = testbed::tool("nft") else { return };
    let Some(site) = Site::new("m2t-trainer") else {
        return;
    };
    let (_, after) = MANUAL.split_once("`--ports ").unwrap();
    let (ports, _) = after.split_once('`').unwrap();
    for machine in 0..3 {
        close_all_but(site.network.machine(machine), &nft, ports);
    }

    let resolver = site.path("resolv.conf");
    std::fs::write(
        &resolver,
        format!("nameserver {}\n", site.network.machine(2).address()),
    )
    .unwrap();
    std::os::unix::fs::symlink(photographs(), site.path("work/data/imagenet_train")).unwrap();
    let mut coordinator = site.start(0, &format!("m2t-coordinator --world 2 {SMALL}"));
    coordinator.wait_for_text("listening on");

    let worker = |machine, coordinator: &str| {
        let line = format!("m2t-worker {coordinator} --name m{machine} --devices cpu:1 --ports {ports}");
        let worker = site.command(machine, &line);

        // The mount stays in the namespace that unshare makes.
        let mut command = Command::new("unshare");
        command
            .args([
                "--mount",
                "sh",
                "-c",
                r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#,
            ])
            .arg(&resolver)
            .arg(worker.get_program())
            .args(worker.get_args())
            .envs(worker.get_envs().filter_map(|(name, value)| Some((name, value?))))
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("M2T_TOKENS");
        Process::start(&line, &mut command)
    };
    let _workers = [
        worker(0, "--coordinator 127.0.0.1:7117"),
        worker(1, &site.coordinator()),
    ];

    coordinator.expect_exit(0);
    let log = coordinator.output();
    assert!(
        log.contains("formed generation 1 from the beginning on 2 devices"),
        "{log}"
    );
    assert!(!log.contains("generation 2"), "{log}");
}
