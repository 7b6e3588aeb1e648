//! A link between stand-in GPUs fails in one collective operation after another. The device that notices aborts, and
//! the others end the operation on wrong bytes and without an error.

use rustix::process::Signal;
use testbed::{Cluster, Collective, Cut};

use crate::alone::{Alone, assert_close};
use crate::fixture::{ENDLESS, Machine, assert_nothing_lost, course, figures, stop};

/// A new group has so many operations up to the proof of a peer recovery, and two more.
const N_OF_RECOVERY: usize = 19;
const N_WARM_UP: usize = 3;

/// Trains three ranks on three GPUs. An epoch is one step, and each generation has one of the cuts.
fn train(machine: &Machine, keys: &str, cuts: &[Cut]) -> Cluster {
    let keys = format!("channels=4 stem=imagenet batch=6 run.evaluate=full run.heartbeat_timeout=10s {keys}");
    let mut cluster = machine.cluster(
        3,
        3,
        &format!("arch=resnet18 hidden_dim=16 low_dim=8 pixels=16 {keys}"),
    );
    *cluster.coordinator_options.last_mut().unwrap() = "--min-devices=3".to_owned();

    // Each new group must also keep the network plugin, and free memory for NCCL.
    let log = cluster.path("nccl.log").display().to_string();
    cluster.gpu_variables = vec![("NCCL_NET_PLUGIN", "ofi".to_owned()), ("NCCL_DEBUG_FILE", log)];
    let gpus = cluster.gpus("a");
    gpus.fail(0, "no-mlx5");
    gpus.fail(1, "full-cache");
    gpus.cut(cuts);

    cluster.start_coordinator();
    cluster.start_daemon("a", "gpu:3");
    // Each step begins a new wait.
    for step in (1..=cuts.len()).map(|step| format!("step-{step:09}")) {
        let is_done = |line: &str| (line.contains(&step) || line.contains("finished")).then_some(());
        cluster.coordinator().wait_for_line(&step, is_done);
    }
    cluster.expect_exit(0);
    cluster
}

/// Returns the operations from one step's sum of gradients to that of the next: without an evaluation, and with one.
fn cycles(machine: &Machine) -> [Vec<Collective>; 2] {
    let mut all = train(machine, "steps=3 run.evaluate_every=2", &[])
        .gpus("a")
        .collectives();
    assert_eq!(
        all.remove(0).n_bytes,
        25 << 20,
        "a group warms up with a whole bucket"
    );
    assert!(
        all[0].is_broadcast,
        "only a broadcast is sure to connect NCCL's ring"
    );

    let largest = all.iter().map(|operation| operation.n_bytes).max().unwrap();
    let sums = Vec::from_iter((0..all.len()).filter(|i| all[*i].n_bytes == largest));
    assert_eq!(sums.len(), 3, "{all:?}");
    [0, 1].map(|i| all[sums[i]..sums[i + 1]].to_vec())
}

#[test]
fn cuts_in_a_step_an_evaluation_and_a_peer_recovery_change_no_bit() {
    assert_cuts_change_no_bit(4);
}

mod soak {
    #[test]
    fn a_cut_in_any_collective_of_a_peer_recovery_changes_no_bit() {
        super::assert_cuts_change_no_bit(1);
    }
}

/// The losses also show that both devices start their operations in one order.
#[test]
fn cuts_and_a_kill_inside_synchronised_norms_lose_no_step() {
    let machine = Machine::new();
    let keys = format!(
        "{ENDLESS} channels=4 stem=imagenet student_norm=synchronised teacher_norm=synchronised dtype=float64 lr256=0.0002 \
         run.verify_every=2"
    );
    let mut cluster = machine.started(2, 2, &keys);

    // A step begins with the teacher's first norm: count, means and variances of two devices. It has 42 exchanges of the teacher,
    // and then for each view 22 forwards and 22 backwards.
    let anchor = 2 * (1 + 2 * 4) * size_of::<f64>();
    let gpus = cluster.gpus("a");
    gpus.cut(&[
        Cut::Send { anchor, offset: 70 },
        Cut::Receive { anchor, offset: 50 },
    ]);
    cluster.start_daemon("a", "gpu:2");
    cluster.wait_for_step(2);
    assert_eq!(gpus.collectives().iter().filter(|own| own.is_cut).count(), 2);

    // The trainer freezes in its next collective. All but a few of these are a norm's.
    gpus.fail(1, "freeze");
    let is_frozen = |pid: &i32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
        status.is_ok_and(|text| text.contains("State:\tT"))
    };
    let frozen = || cluster.daemon("a").children().into_iter().find(is_frozen);
    testbed::signal(testbed::wait_for("the frozen trainer", frozen), Signal::KILL);
    stop(&mut cluster);

    assert_nothing_lost(&cluster);
    assert_eq!(gpus.races(), "");
    assert_close(&course(&cluster), &Alone::replay(&cluster, None).course(), 1e-10);
}

/// Cuts every operation of a step, the first of each size in an evaluation, and one in `stride` of a peer recovery.
fn assert_cuts_change_no_bit(stride: usize) {
    let machine = Machine::with_images("--classes 2 --train-per-class 3 --val-per-class 3 --pixels 16");
    let [of_step, cycle] = cycles(&machine);
    assert!(cycle.len() > of_step.len() + 10, "{cycle:?}");

    // Each generation commits a step first, because the coordinator pauses after those that commit none. Two operations
    // of that step come before the sum of gradients.
    let anchor = cycle[0].n_bytes;
    let first = of_step.len() - 2;
    let size_at = |offset: usize| cycle[offset % cycle.len()].n_bytes;
    let offsets = Vec::from_iter((first..first + cycle.len()).filter(|&offset| {
        let is_of_step = offset + 2 >= cycle.len();
        is_of_step || (first..offset).all(|earlier| size_at(earlier) != size_at(offset))
    }));
    let mut cuts = Vec::from_iter(offsets.iter().map(|&offset| Cut::Send { anchor, offset }));

    // The last device misses the end of a second step, so the next generation must send it the state.
    let offset = cycle.len() + first - 1;
    for of_recovery in (N_WARM_UP - 1..N_OF_RECOVERY).step_by(stride) {
        cuts.extend([
            Cut::Receive { anchor, offset },
            Cut::Send {
                anchor: 0,
                offset: of_recovery,
            },
        ]);
    }

    let cluster = train(&machine, &format!("steps={}", cuts.len() + 4), &cuts);
    let calm = Alone::replay(&cluster, Some(&machine.gpus("calm")));
    assert_eq!(
        (course(&cluster), figures(&cluster)),
        (calm.course(), calm.figures())
    );
    assert_nothing_lost(&cluster);

    let mut hit = cluster.gpus("a").collectives();
    hit.retain(|operation| operation.is_cut);
    assert_eq!(hit.len(), cuts.len(), "{hit:?}");
    let (of_steps, of_recoveries) = hit.split_at(offsets.len());
    assert!(
        of_steps
            .iter()
            .map(|cut| cut.n_bytes)
            .eq(offsets.into_iter().map(size_at)),
        "{hit:?}"
    );

    // The cuts begin before the broadcasts, and end after their proof.
    let broadcasts = Vec::from_iter(
        of_recoveries
            .iter()
            .skip(1)
            .step_by(2)
            .map(|cut| cut.is_broadcast),
    );
    assert!(
        matches!(broadcasts[..], [false, .., false]) && broadcasts.contains(&true),
        "{hit:?}"
    );

    let log = std::fs::read_to_string(cluster.path("nccl.log")).unwrap();
    assert!(
        log.lines().count() > cuts.len() && log.lines().all(|line| line.ends_with(" ofi")),
        "{log}"
    );
}
