//! The full ledger, which lists the samples of every step. An audit finds lines that were changed or removed.

use testbed::Cluster;
use testbed::fake::Fault;

use crate::{N_STEPS, assert_finished, on_at_least, start, wait_held_at};

pub(crate) fn full() -> Cluster {
    let mut settings = on_at_least(1);
    settings.experiment.push_str("ledger = \"full\"\n");
    let mut cluster = Cluster::new(settings);
    cluster.control.hold(13);
    cluster.control.fault("b:1", 7, Fault::Die);
    start(&mut cluster);
    cluster
}

#[test]
fn every_sample_is_told_once_through_faults_and_a_tampered_line_is_named() {
    let mut cluster = full();
    wait_held_at(&cluster, 13);
    cluster.coordinator().kill();
    cluster.start_coordinator();
    cluster.control.release();
    assert_finished(&mut cluster);
    let said = cluster.audit_with_exit(0);
    assert!(
        said.contains(&format!(
            "samples of {N_STEPS} steps: each rank consumed the planned ones"
        )),
        "{said}"
    );

    let path = cluster.output().join("samples.jsonl");
    let text = std::fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    let without = |skipped: usize| -> String {
        let kept = lines.iter().enumerate().filter(|(i, _)| *i != skipped);
        kept.map(|(_, line)| format!("{line}\n")).collect()
    };
    let mut line: serde_json::Value = serde_json::from_str(lines[40]).unwrap();
    let ranks = line["ranks"].as_array_mut().unwrap();
    ranks[2][1] = ranks[2][0].clone();
    let tampered = text.replace(lines[40], &line.to_string());
    for (content, fault) in [
        (tampered, "in step 41 rank 2 consumed sample"),
        (without(9), "the samples of step 10 are missing"),
        (
            format!("{text}{}\n", lines[0]),
            "the samples of step 1 are recorded twice",
        ),
        (without(59), "the samples of step 60 are missing"),
    ] {
        std::fs::write(&path, content).unwrap();
        let said = cluster.audit_with_exit(1);
        assert!(
            said.contains("NOT CLEAN") && said.contains(fault),
            "{fault:?} is missing in: {said}"
        );
    }
}
