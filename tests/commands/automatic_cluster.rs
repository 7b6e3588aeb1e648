//! `m2t-coordinator -f automatic`, on a machine that has neither the images nor a disk in common with its workers.

use testbed::Process;

use crate::fixture::{CommandFixture, Parent, assert_says, listening_on};

fn coordinator(fixture: &CommandFixture, options: &str) -> (Process, String) {
    let line = format!("m2t-coordinator --data nowhere --listen 127.0.0.1:0 --http off {options}");
    let coordinator = fixture.start(&line);
    let address = listening_on(&coordinator);
    (coordinator, address)
}

#[test]
fn a_worker_gets_the_recipe_and_the_digest_of_m2t_train_and_then_distils_that_run() {
    let fixture = CommandFixture::with_parent(Parent::Automatic, "alone");
    let train = |options: &str| {
        let (mut head, address) = coordinator(&fixture, &format!("-f automatic --machines 1 {options}"));
        let worker = format!("m2t-worker --coordinator {address} -d cpu:1 --data set --spool spool");
        fixture.run(&worker, 0);
        head.expect_exit(0);
        head.output()
    };

    let keys = Parent::Automatic.options().strip_prefix("set").unwrap();
    let said = train(&format!("{keys} -o cluster"));
    assert_says(
        &said,
        "length    2 epochs, 6 steps & classes   4 & held out  16 images & verdict",
    );
    let [alone, cluster] = ["alone", "cluster"].map(|run| fixture.newest(run));
    assert_eq!(cluster.recipe.keys(), alone.recipe.keys());
    assert_eq!(cluster.state_digest, alone.state_digest);

    let said = train("--init alone --distill alone --set steps=2 -o student");
    assert_says(
        &said,
        "resnet18 from alone & alone, frozen & finished at step 2 & verdict",
    );
}

#[test]
fn a_restarted_coordinator_keeps_its_recipe_until_the_options_change_before_the_first_step() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let options = "-f automatic --machines 1 -o run --set channels=8 --set hidden_dim=16 --set epochs=1";

    // Its trainer never starts, so the run has no step.
    let (head, address) = coordinator(&fixture, options);
    let broken = fixture.start(&format!(
        "m2t-worker --coordinator {address} -d cpu:2 --data set --trainer /bin/false"
    ));
    head.wait_for_text("attached with 2 devices");
    drop((head, broken));
    let chosen = fixture.run("cat run/automatic.toml", 0);

    let (head, _) = coordinator(&fixture, options);
    head.wait_for_text("world 2 ranks, batch 16");
    drop(head);

    let (mut head, _) = coordinator(&fixture, &format!("{options} --set batch=8"));
    head.wait_for_text("chosen when the machines have joined");
    fixture.run("m2t pause run", 2);
    fixture.run("m2t stop run", 0);
    head.expect_exit(4);
    assert_eq!(fixture.run("cat run/automatic.toml", 0), chosen);
}

#[test]
fn data_that_no_worker_can_train_on_end_the_run_with_code_2() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.fake_trainers();
    for (options, data, expected) in [
        ("-f automatic --machines 1", "", "nowhere"),
        (
            "-f automatic --machines 1 -b 64",
            "--data set",
            "than one global batch",
        ),
        ("--world 32", "--data set", "start a new run with -f automatic"),
    ] {
        let (mut head, address) = coordinator(&fixture, options);
        fixture.run(&format!("m2t-worker --coordinator {address} -d cpu:1 {data}"), 2);
        head.expect_exit(2);
        assert_says(head.output().split_once("listening on").unwrap().1, expected);
    }
}
