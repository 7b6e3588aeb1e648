//! The failure policies of the Kubernetes Jobs, held against the exit codes of the real programs.

use rustix::process::Signal;
use serde_json::Value;
use testbed::{Cluster, ClusterSettings, Process};

use crate::read;

struct Job(Value);

impl Job {
    fn of(file: &str) -> Self {
        let objects: Vec<Value> = serde_saphyr::from_multiple(&read(file)).unwrap();
        Self(
            objects
                .into_iter()
                .find(|object| object["kind"] == "Job")
                .unwrap(),
        )
    }

    /// Returns the options that decide how the program ends.
    fn options(&self) -> Vec<&'static str> {
        let arguments = self.0["spec"]["template"]["spec"]["containers"][0]["args"].as_array();
        let is_service = arguments.unwrap().contains(&"--service".into());
        Vec::from_iter(is_service.then_some("--service"))
    }

    /// Returns what the job controller does once the process has ended, in a pod that was not evicted.
    fn action_after(&self, process: &mut Process) -> &str {
        let code = Value::from(process.wait().unwrap_or(137));
        let rules = self.0["spec"]["podFailurePolicy"]["rules"].as_array().unwrap();
        let applies = |rule: &&Value| {
            let codes = rule["onExitCodes"]["values"].as_array();
            codes.is_some_and(|codes| codes.contains(&code))
        };
        let rule = rules.iter().find(applies);
        rule.map_or("Count", |rule| rule["action"].as_str().unwrap())
    }
}

#[test]
fn a_pod_is_replaced_after_a_signal_but_not_after_a_stop_or_a_refusal() {
    let coordinator = Job::of("kubernetes/coordinator.yaml");
    let worker = Job::of("kubernetes/worker.yaml");
    let mut cluster = Cluster::new(ClusterSettings {
        min_devices: Some(1),
        ..ClusterSettings::fake()
    });
    cluster.control.hold(13);
    cluster.options = coordinator.options();
    cluster.start_coordinator();
    cluster.options = worker.options();
    for name in ["a", "b", "c", "d"] {
        cluster.start_daemon(name, "cpu:1");
    }
    cluster.wait_for_devices(4);
    let mut twin = cluster.daemon_process("a", "cpu:1", &[]);
    assert_eq!(worker.action_after(&mut twin), "FailIndex");
    cluster.daemon("a").signal(Signal::TERM);
    assert_eq!(worker.action_after(cluster.daemon("a")), "Ignore");
    cluster.order(&["drain", "b"]).unwrap();
    assert_eq!(worker.action_after(cluster.daemon("b")), "FailIndex");
    cluster.daemon("c").signal(Signal::KILL);
    assert_eq!(worker.action_after(cluster.daemon("c")), "Count");

    cluster.coordinator().signal(Signal::TERM);
    assert_eq!(coordinator.action_after(cluster.coordinator()), "Ignore");
    cluster.options = coordinator.options();
    cluster.start_coordinator();
    cluster.wait_for_devices(1);
    cluster.order(&["stop"]).unwrap();
    assert_eq!(coordinator.action_after(cluster.coordinator()), "FailJob");
    assert_eq!(worker.action_after(cluster.daemon("d")), "FailIndex");

    let mut command = cluster.program("m2t-coordinator");
    command.args(["--experiment", "no-such-recipe"]);
    let mut refused = Process::start("coordinator", command.args(coordinator.options()));
    assert_eq!(coordinator.action_after(&mut refused), "FailJob");
}

#[test]
fn no_pod_is_replaced_after_a_pause_that_nobody_ends() {
    let coordinator = Job::of("kubernetes/coordinator.yaml");
    let worker = Job::of("kubernetes/worker.yaml");

    let mut cluster = Cluster::new(ClusterSettings::fake());
    cluster.control.diverge(3);
    cluster.coordinator_options = vec!["--set=run.pause_limit=100ms".to_owned()];
    cluster.options = coordinator.options();
    cluster.start_coordinator();
    cluster.options = worker.options();
    cluster.start_daemon("a", "cpu:4");

    assert_eq!(coordinator.action_after(cluster.coordinator()), "FailJob");
    assert_eq!(worker.action_after(cluster.daemon("a")), "FailJob");
    cluster.coordinator().expect_exit(6);
    assert!(cluster.output().join("checkpoints/step-000000002").is_dir());
}

#[test]
fn only_a_pod_that_never_reached_a_coordinator_gives_up() {
    let worker = Job::of("kubernetes/worker.yaml");
    assert!(read("kubernetes/worker.yaml").contains("- --join-timeout="));

    let mut cluster = Cluster::new(ClusterSettings::fake());
    cluster.control.hold(2);
    cluster.start_coordinator();
    cluster.options = vec!["--service", "--join-timeout=1s"];
    cluster.start_daemon("a", "cpu:4");
    cluster.wait_for_devices(4);
    cluster.coordinator().signal(Signal::KILL);
    cluster.coordinator().wait();

    let mut late = cluster.daemon_process("b", "cpu:1", &[]);
    assert_eq!(worker.action_after(&mut late), "FailIndex");
    assert!(late.output().contains("(--join-timeout)"), "{}", late.output());

    cluster.options = Vec::new();
    cluster.start_coordinator();
    cluster.wait_for_devices(4);
}

#[test]
fn every_job_passes_signals_to_its_program_and_ignores_evictions() {
    for file in ["coordinator", "worker", "evaluation"] {
        let Job(job) = Job::of(&format!("kubernetes/{file}.yaml"));

        let program = &job["spec"]["template"]["spec"]["containers"][0]["command"][0];
        assert!(program.as_str().unwrap().starts_with("m2t"), "{file}");
        let rule = &job["spec"]["podFailurePolicy"]["rules"][0];
        assert_eq!(rule["action"], "Ignore", "{file}");
        assert_eq!(rule["onPodConditions"][0]["type"], "DisruptionTarget", "{file}");
    }
}
