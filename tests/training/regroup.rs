//! Trainers, daemons and coordinators are killed. The run ends with the bits of one trainer that nothing disturbs.

use std::fs;

use m2t_run_files::checkpoints::CheckpointFolder;
use rustix::process::Signal;
use testbed::{Cluster, Sharing, assert_verified};

use crate::alone::Alone;
use crate::fixture::{ENDLESS, Machine, RELEASED, assert_nothing_lost, checkpoint, course, stop, train_on};

/// A prediction must find its target among those of the batch and of a queue. The first queue follows the text.
const QUEUE: &str = "m2t-loss 2 queue\nstored 0 40 16\nbuffer keys %0 40 16\nforward\n\
    predictions\ntargets\nviews\nstate 0\nselect %0 0 0\nselect %1 0 1\ncat 0 %5 %3\npermute %6 1 0\nmatmul %4 %7\natan %8\n\
    log_softmax %9 1\ndiagonal %10 0 0 1\nmean %11 0\nneg %12\nslice %6 0 0 40 1\ntanh %14\n\
    term contrast %13\nupdate 0 %15\nend\n";

/// The recipe has all that must travel: a backbone, a loss with stored tensors, Muon's buffers, and checkpoints from a spool.
#[test]
fn an_elastic_run_survives_a_killed_trainer_and_a_killed_machine_that_returns() {
    let machine = Machine::new();
    let loss = machine.path("queue.loss");
    let numbers = (0..40 * 16u16).flat_map(|i| f32::from(i).sin().to_le_bytes());
    fs::write(&loss, Vec::from_iter(QUEUE.bytes().chain(numbers))).unwrap();

    let keys = format!(
        "{ENDLESS} loss_function={} hidden_dim=32 low_dim=16 optimizer=muon lr256=0.02 frozen_share=0 frozen_steps=0 \
         encoder_statistics=matched run.elastic=true run.verify_every=2 run.ledger=full run.keep_checkpoints=100000",
        loss.display()
    );
    let mut cluster = machine.cluster(4, 3, &keys);
    cluster
        .coordinator_options
        .push(format!("--init={RELEASED}/backbone-1/mixed.safetensors"));
    cluster.sharing = Sharing::Spool;
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:1");
    cluster.start_daemon("b", "cpu:2");
    cluster.wait_for_step(2);

    testbed::signal(cluster.daemon("b").children()[0], Signal::KILL);
    cluster.wait_for("a regroup", |status| status.generation.0 > 1);
    train_on(&cluster, 2);

    // The survivors train by themselves. The machine that returns gets backbone and state from them.
    cluster.daemon("a").kill();
    cluster.coordinator().wait_for_text("machine a is lost");
    train_on(&cluster, 2);
    cluster.start_daemon("a", "cpu:1");
    cluster.wait_for_devices(3);
    stop(&mut cluster);

    assert_nothing_lost(&cluster);
    assert_verified(&cluster.output());
    let ledger = m2t_run_files::account(&cluster.output(), &mut Default::default())
        .unwrap()
        .ledger;
    assert!(ledger.spans[0].placement.is_elastic(), "{ledger:?}");
    assert_eq!(course(&cluster), Alone::replay(&cluster, None).course());
    assert_whole_state_returns(&cluster);
}

/// Exports the whole state of a run, and imports it again.
fn assert_whole_state_returns(cluster: &Cluster) {
    let [run, file, imported] = ["output", "all.safetensors", "imported"].map(|name| cluster.path(name));
    let [from, file, to] = [&run, &file, &imported].map(|path| path.to_str().unwrap());
    cluster.trainer_output(&["export", from, "--what", "all", "--to", file]);
    cluster.trainer_output(&["import", file, "--to", to]);
    assert_eq!(
        crate::fixture::manifest(&imported).state_digest,
        course(cluster).0
    );
}

#[test]
fn training_continues_without_its_coordinator_and_resumes_after_all_programs_are_killed() {
    let machine = Machine::new();
    let mut cluster = machine.started(
        2,
        2,
        &format!("{ENDLESS} run.keep_checkpoints=100000 run.checkpoint_every=2"),
    );
    cluster.start_daemon("a", "cpu:2");
    cluster.wait_for_step(1);

    let saved = |cluster: &Cluster| {
        CheckpointFolder::of(&cluster.output())
            .list_by_ledger()
            .unwrap()
            .of_any_owner()
    };
    cluster.coordinator().kill();
    let n_saved = saved(&cluster).len();
    testbed::wait_for("checkpoints without a coordinator", || {
        (saved(&cluster).len() > n_saved + 1).then_some(())
    });
    cluster.start_coordinator();
    train_on(&cluster, 2);
    assert_eq!(cluster.wait_for_devices(2).generation.0, 1);

    cluster.daemon("a").kill();
    cluster.coordinator().kill();
    // The run would continue from a checkpoint that is ahead of the metrics, and the comparison needs every line of them.
    let n_lines = fs::read_to_string(cluster.output().join("metrics.jsonl"))
        .unwrap()
        .matches('\n')
        .count() as u64;
    for step in saved(&cluster)
        .iter()
        .map(|name| name.step().0)
        .filter(|step| *step > n_lines)
    {
        fs::remove_dir_all(checkpoint(&cluster.output(), step)).unwrap();
    }

    cluster
        .coordinator_options
        .retain(|option| !option.starts_with("--start-devices"));
    cluster.coordinator_options.push("--start-devices=1".to_owned());
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:1");
    cluster.wait_for_devices(1);
    stop(&mut cluster);
    assert_eq!(course(&cluster), Alone::replay(&cluster, None).course());
}
