//! `m2t-coordinator -f automatic`, on a machine that has neither the images nor a disk in common with its workers.

use testbed::Process;

use crate::fixture::{CommandFixture, listening_on};
use crate::spools::newest;

const SMALL: &str = "--set channels=8 --set hidden_dim=16";

fn coordinator(fixture: &CommandFixture, options: &str) -> (Process, String) {
    let line = format!("m2t-coordinator --data nowhere --listen 127.0.0.1:0 --http off {options}");
    let coordinator = fixture.start(&line);
    let address = listening_on(&coordinator);
    (coordinator, address)
}

fn worker(fixture: &CommandFixture, address: &str, name: &str, n_devices: u32) -> Process {
    fixture.start(&format!(
        "m2t-worker --coordinator {address} --name {name} -d cpu:{n_devices} --data set --spool spool-{name}"
    ))
}

/// Returns the rows of plan and summary that name no folder and no time.
fn rows(said: &str) -> Vec<&str> {
    let names = [
        "data      ",
        "encoder ",
        "method ",
        "batch ",
        "views ",
        "optimizer ",
        "metric ",
        "classes ",
        "k-NN ",
        "probe ",
        "held out ",
        "features ",
        "verdict ",
    ];
    let is_row = |line: &&str| names.iter().any(|name| line.starts_with(name));
    said.lines().filter(is_row).collect()
}

#[test]
fn two_workers_get_the_plan_the_digest_and_the_summary_of_m2t_train() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let keys = format!("{SMALL} --set low_dim=8 --set epochs=1");
    let alone = fixture.run(
        &format!("m2t train set -d cpu:2 -o alone --listen 127.0.0.1:0 {keys}"),
        0,
    );

    let (mut head, _) = coordinator(&fixture, &format!("-f automatic --machines 2 -o cluster {keys}"));
    let mut first = worker(&fixture, "cluster", "a", 1);
    head.wait_for_text("1 machine with 1 device; the recipe waits for 2 machines");
    let status = fixture.run("m2t status cluster", 0);
    assert!(
        status.contains("1 machine with 1 device") && !status.contains("0 ranks"),
        "{status}"
    );
    let mut second = worker(&fixture, "cluster", "b", 1);
    for process in [&mut head, &mut first, &mut second] {
        process.expect_exit(0);
    }

    let said = head.output();
    assert_eq!(
        newest(&fixture, "cluster").state_digest,
        newest(&fixture, "alone").state_digest
    );
    assert!(rows(&alone).len() >= 12, "{alone}");
    assert_eq!(rows(&said), rows(&alone), "{said}");
    assert!(said.contains("length    1 epoch, 3 steps: about "), "{said}");

    // Unequal machines distil that run, from its weights.
    let models = "--init alone --distill alone --set epochs=1";
    let (mut head, address) = coordinator(
        &fixture,
        &format!("-f automatic --machines 2 -o student {models}"),
    );
    let _workers = [
        worker(&fixture, &address, "a", 2),
        worker(&fixture, &address, "b", 1),
    ];
    head.expect_exit(0);
    let said = head.output();
    for text in ["resnet18 from alone", "teacher   ", "on 3 devices", "verdict "] {
        assert!(said.contains(text), "{text:?} is not in {said}");
    }
}

#[test]
fn a_restarted_coordinator_keeps_its_recipe_until_the_options_change_before_the_first_step() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let options = format!("-f automatic --machines 1 -o run {SMALL} --set epochs=1");

    // Its trainer never starts, so the run has no step.
    let (head, address) = coordinator(&fixture, &options);
    let broken = fixture.start(&format!(
        "m2t-worker --coordinator {address} -d cpu:2 --data set --trainer /bin/false"
    ));
    head.wait_for_text("attached with 2 devices");
    drop((head, broken));
    let chosen = std::fs::read_to_string(fixture.path("run/automatic.toml")).unwrap();

    let (head, _) = coordinator(&fixture, &options);
    head.wait_for_text("world 2 ranks, batch 16");
    drop(head);

    let (mut head, _) = coordinator(&fixture, &format!("{options} --set batch=8"));
    head.wait_for_text("chosen when the machines have joined");
    fixture.run("m2t pause run", 2);
    fixture.run("m2t stop run", 0);
    head.expect_exit(4);
    assert_eq!(
        std::fs::read_to_string(fixture.path("run/automatic.toml")).unwrap(),
        chosen
    );
}

#[test]
fn data_that_no_worker_can_train_on_end_the_run_with_code_2() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    for (options, data, expected) in [
        ("-f automatic --machines 1", "", "nowhere"),
        (
            "-f automatic --machines 1 --set batch=64",
            "--data set",
            "fewer than one global batch",
        ),
        (
            "--world 32 --set run.heartbeat_timeout=500ms",
            "--data set",
            "start a new run with -f automatic",
        ),
    ] {
        let (mut head, address) = coordinator(&fixture, options);
        fixture.run(&format!("m2t-worker --coordinator {address} -d cpu:1 {data}"), 2);
        head.expect_exit(2);
        let said = head.output();
        let (_, after_greeting) = said.split_once("listening on").unwrap();
        assert!(after_greeting.contains(expected), "{said}");
    }
}

#[test]
fn a_launch_waits_for_all_its_hosts() {
    let fixture = CommandFixture::new();
    fixture.write("hosts", "node[1-3]\n");
    let said = fixture.run(
        "m2t launch hosts -f automatic --data /photos -o /run --dry-run",
        0,
    );
    assert!(
        said.contains("--experiment automatic") && said.contains("--machines 3"),
        "{said}"
    );
}
