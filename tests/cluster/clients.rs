//! `tests/clients/status.py`: a user's Python client that needs only gRPC reflection, and an example to copy.

use std::path::Path;

use testbed::{Process, python};

use crate::{N_STEPS, assert_finished, held_at, patient};

const SERVICES: &str = "services: grpc.health.v1.Health grpc.reflection.v1.ServerReflection \
                        grpc.reflection.v1alpha.ServerReflection m2t.v1.Checkpoints m2t.v1.Control \
                        m2t.v1.Coordinator m2t.v1.Status";

#[test]
fn a_python_client_reads_status_and_stream_by_reflection_alone() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/status.py");
    let Some(mut command) = python(&script) else {
        return;
    };
    let mut cluster = held_at(5, patient());
    command.args([&cluster.address().to_string(), "--watch", "--access"]);
    command.arg(cluster.output().join("state/security"));
    let mut client = Process::start("status.py", &mut command);
    client.wait_for_text(&format!("then: training, world 4, step 5 of {N_STEPS}"));
    cluster.control.hold(20);
    client.wait_for_text(&format!("then: training, world 4, step 20 of {N_STEPS}"));
    cluster.control.release();
    assert_finished(&mut cluster);
    client.expect_exit(0);
    let said = client.output();
    let mut lines = said.lines();
    assert_eq!(lines.next(), Some(SERVICES), "{said}");
    assert_eq!(
        lines.next(),
        Some(&*format!("now: training, world 4, step 5 of {N_STEPS}"))
    );
    let steps: Vec<u64> = lines.map(step).collect();
    assert!(steps.is_sorted(), "{said}");
    assert_eq!(
        (steps.first(), steps.last()),
        (Some(&5), Some(&N_STEPS)),
        "{said}"
    );
    let last = said.lines().last().unwrap();
    assert_eq!(
        last,
        format!("then: finished, world 4, step {N_STEPS} of {N_STEPS}")
    );
}

fn step(line: &str) -> u64 {
    let words = line
        .strip_prefix("then: ")
        .and_then(|line| line.split_once(", step "));
    let (_, progress) = words.unwrap_or_else(|| panic!("no step in {line:?}"));
    progress.split(' ').next().unwrap().parse().unwrap()
}
