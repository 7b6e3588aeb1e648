//! Elastic batches with real trainers. The result depends on the recorded slices, and not on the devices that had them.

use std::path::PathBuf;

use m2t_common::records::journal::JournalState;
use m2t_common::records::ledger::{LEDGER_FILE, RunLedger};
use m2t_run_files::journal::{JOURNAL, read_whole};
use testbed::{Binaries, Cluster, ClusterSettings, Replayed, Variants};

use crate::course;
use crate::evaluation::{figures, linear_head, pretraining};
use crate::gpu::Machine;
use crate::regroup::assert_nothing_lost;

/// Continues the table `[run]`. A trainer that fails ends the run, and every image is audited.
const ELASTIC: &str =
    "elastic = true\nrestarts = 0\nledger = \"full\"\nverify_every = 2\nmeasured_images = 0\n";

fn experiment(evaluate: &str, keys: &str) -> String {
    pretraining(evaluate).replace("steps = 25", keys) + ELASTIC
}

/// Trains four ranks of 4 images in slices of 6, 5 and 5.
pub(crate) fn on_three_devices(machine: &Machine, experiment: String, teacher: Option<PathBuf>) -> Cluster {
    let mut cluster = Cluster::new(ClusterSettings {
        world: 4,
        min_devices: Some(3),
        experiment,
        data: Some(machine.data.clone()),
        trainer: Binaries::get().path("m2t-trainer"),
        log: None,
    });
    cluster
        .coordinator_options
        .extend(teacher.map(|run| format!("--distill={}", run.display())));
    cluster.start_coordinator();
    cluster.daemon_process("a", "cpu:3", &[]).expect_exit(0);
    cluster.expect_exit(0);
    cluster
}

fn account(cluster: &Cluster) -> RunLedger {
    serde_json::from_slice(&std::fs::read(cluster.output().join(LEDGER_FILE)).unwrap()).unwrap()
}

fn assert_all_checks_passed(cluster: &Cluster) {
    let journal = JournalState::of(&read_whole(&cluster.output().join("state").join(JOURNAL)).unwrap());
    assert!(journal.checks.rulings.is_empty() && journal.checks.left_out.is_empty());
    assert_nothing_lost(cluster);
}

pub(crate) fn assert_one_process_agrees(cluster: &Cluster) {
    assert_all_checks_passed(cluster);

    let replayed = Replayed::of_cluster(cluster).unwrap();
    assert!(replayed.n_elastic_steps > 0);
    assert_eq!((replayed.digest, replayed.losses), course(cluster));
}

#[test]
fn an_undisturbed_elastic_run_equals_a_fixed_one() {
    let machine = Machine::new();
    let elastic = experiment("off", "steps = 2");
    let fixed = elastic.replace("elastic = true", "");
    assert_eq!(
        course(&machine.finished(2, &elastic, "cpu:2")),
        course(&machine.finished(2, &fixed, "cpu:1"))
    );
}

#[test]
fn a_spare_device_takes_a_slice_without_a_rank() {
    let machine = Machine::new();
    let mut cluster = machine.cluster(1, 1, &experiment("off", "steps = 100000"));
    let mut daemon = cluster.daemon_process("a", "cpu:2", &[]);
    let status = cluster.wait_for("two devices training", |status| {
        let devices = status.machines.iter().flat_map(|machine| &machine.devices);
        devices.filter(|device| !device.shard.is_empty()).count() == 2
    });

    cluster.wait_for_step(status.progress.unwrap().step.0 + 2);
    cluster.order(&["stop"]).unwrap();
    daemon.expect_exit(4);
    cluster.expect_exit(4);
    assert_one_process_agrees(&cluster);
}

#[test]
fn verified_pretraining_equals_one_process_with_the_same_slices() {
    let machine = Machine::new();
    for keys in Variants::asked_for().one_of([
        "encoder_statistics = \"matched\"",
        "loss = \"infonce_student\"\ndtype = \"float16\"",
        "loss = \"infonce\"\nteacher_norm = \"batch\"\naugment_on = \"device\"",
    ]) {
        let cluster = on_three_devices(&machine, experiment("full", &format!("steps = 3\n{keys}")), None);
        assert_one_process_agrees(&cluster);
        assert_eq!(figures(&cluster).last().unwrap().0, 3);
    }
}

#[test]
fn a_verified_distillation_equals_one_process_with_the_same_slices() {
    let machine = Machine::new();
    let teacher = machine.finished(1, &experiment("off", "steps = 1"), "cpu:1");
    let experiment = experiment("off", "steps = 3").replace("low_dim = 16\n", "");
    assert_one_process_agrees(&on_three_devices(&machine, experiment, Some(teacher.output())));
}

#[test]
fn a_linear_head_with_cached_features_equals_one_process_with_the_same_slices() {
    let machine = Machine::new();
    let encoder = machine.finished(1, &experiment("off", "steps = 1"), "cpu:1");
    let experiment = linear_head(&encoder, "draws = 1").replace("epochs = 6", "epochs = 2") + ELASTIC;
    assert_one_process_agrees(&on_three_devices(&machine, experiment, None));
}

/// The last GPU has room for a rank of 4 images. Among three GPUs it gets 5. Among five it gets 4, but checks a slice of 5.
#[test]
fn a_gpu_without_memory_for_a_large_slice_gets_smaller_ones_and_is_not_faulty() {
    let machine = Machine::new();
    for (n_gpus, n_steps_before) in Variants::asked_for().one_of([(3, 0), (5, 1)]) {
        let world = n_gpus + 1;
        let experiment =
            experiment("off", "steps = 2").replace("batch = 16", &format!("batch = {}", 4 * world));
        let mut cluster = machine.cluster(world, n_gpus, &experiment);
        cluster.gpus("a").fail((n_gpus - 1).into(), "no-workspace");
        cluster.start_daemon("a", &format!("gpu:{n_gpus}"));
        cluster.expect_exit(0);

        let said = cluster.coordinator().output();
        let (before, _) = said.split_once("ran out of memory on 5 images").expect(&said);
        assert!(before.contains("gives up its resident images"), "{said}");
        assert_all_checks_passed(&cluster);

        let last = account(&cluster).ledger.spans.pop().unwrap();
        assert_eq!((last.generation.0, last.from.0), (3, n_steps_before), "{said}");
        assert_eq!(last.placement.devices.len(), n_gpus as usize);
        assert!(last.placement.is_elastic());
    }
}
