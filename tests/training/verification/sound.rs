//! Nothing is wrong with the hardware, so no device may be convicted and no step undone, however the machines differ.

use std::fs;
use std::path::{Path, PathBuf};

use testbed::{Cluster, FaultyProcessor, Process, Variants};

use super::{ALARMS, Run};
use crate::course;
use crate::evaluation::pictures;

/// The usual machines and the devices of each. The odd machine, a, has as many.
const SHAPES: [(&[&str], usize); 3] = [(&["b"], 1), (&["b"], 2), (&["b", "c"], 1)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Oddity {
    DamagedCopy,
    OtherArithmetic,
}

/// When the odd machine appears.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arrival {
    AtTheStart,
    Late,
    /// It took part as a usual one, and was killed.
    Returning,
    AfterAnExtension,
    /// The run was not verified so far, like those of releases before 0.11.0.
    AfterAnUpgrade,
}

#[test]
fn a_damaged_copy_is_named_and_costs_no_step() {
    try_cells(Oddity::DamagedCopy, 1);
}

#[test]
fn other_arithmetic_is_left_out_and_costs_no_step() {
    try_cells(Oddity::OtherArithmetic, 0);
}

fn try_cells(oddity: Oddity, first: usize) {
    use Arrival::{AfterAnExtension, AfterAnUpgrade, AtTheStart, Late, Returning};
    // Each arrival meets another shape under each oddity.
    let arrivals = [Late, Returning, AtTheStart, AfterAnExtension, AfterAnUpgrade];
    let cells = arrivals.into_iter().zip(SHAPES.into_iter().cycle().skip(first));

    for (arrival, (usual, n_each)) in Variants::asked_for().one_of(cells) {
        eprintln!("{oddity:?} {arrival:?}, beside {usual:?} with {n_each} devices each");
        let cluster = train(oddity, arrival, usual, n_each);

        let alarms = ALARMS.map(|kind| cluster.events(kind)).concat();
        assert!(alarms.is_empty(), "{alarms:#?}");

        let audit = cluster.audit();
        let named = match oddity {
            Oddity::DamagedCopy => ".jpg on machine a differs",
            // A run without a past has no arithmetic yet.
            Oddity::OtherArithmetic if arrival == AtTheStart && usual.len() == 1 => {
                "as with another compiler"
            }
            Oddity::OtherArithmetic => "showed that device a:0",
        };
        assert!(
            audit.contains(named) && audit.contains("no step is undone"),
            "{audit}"
        );
    }
}

/// Returns the run, stopped a few steps after the odd machine was noticed.
fn train(oddity: Oddity, arrival: Arrival, usual: &[&str], n_each: usize) -> Cluster {
    let run = Run::new("off", "steps = 100000", "verify_every = 2\n");
    let mut cluster = run.cluster(None);
    let devices = format!("cpu:{n_each}");
    let n_all = (usual.len() + 1) * n_each;
    let start = |cluster: &mut Cluster, option: &str| {
        cluster.coordinator_options = vec!["--min-devices=1".to_owned(), option.to_owned()];
        cluster.start_coordinator();
        Vec::from_iter(
            usual
                .iter()
                .map(|name| cluster.daemon_process(name, &devices, &[])),
        )
    };

    let _usual: Vec<Process> = match arrival {
        Arrival::AtTheStart | Arrival::Returning => start(&mut cluster, &format!("--start-devices={n_all}")),
        Arrival::Late => start(&mut cluster, "--start-devices=1"),
        Arrival::AfterAnExtension => {
            let first = start(&mut cluster, "--set=steps=3");
            cluster.expect_exit(0);
            drop(first);
            start(&mut cluster, "--extend")
        }
        Arrival::AfterAnUpgrade => {
            let first = start(&mut cluster, "--set=run.verify_every=0");
            stop_after(&mut cluster, 3);
            drop(first);
            start(&mut cluster, "--start-devices=1")
        }
    };

    let earlier = (arrival == Arrival::Returning).then(|| cluster.daemon_process("a", &devices, &[]));
    if arrival != Arrival::AtTheStart {
        cluster.wait_for_step(cluster.metrics().len() as u64 + 3);
    }
    if let Some(mut earlier) = earlier {
        earlier.kill();
        cluster.wait_for_devices(n_all - n_each);
    }
    let before = cluster.metrics();

    let _odd = match oddity {
        Oddity::DamagedCopy => {
            let copy = damaged_copy(&cluster.path("copy"), 8);
            cluster.daemon_process("a", &devices, &["--data", copy.to_str().unwrap()])
        }
        Oddity::OtherArithmetic => {
            let other = FaultyProcessor::rounding_differently(&cluster.path(""));
            cluster.daemon_process("a", &devices, &other.options())
        }
    };
    let status = cluster.wait_for("the mismatch", |status| !status.mismatches.is_empty());
    stop_after(&mut cluster, status.mismatches[0].step.0 + 2);

    assert_eq!(cluster.metrics()[..before.len()], before);
    cluster
}

fn stop_after(cluster: &mut Cluster, step: u64) {
    cluster.wait_for_step(step);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
}

/// Returns the images of a run, some of which end in zeros, as after an interrupted copy.
fn damaged_copy(folder: &Path, n_damaged: usize) -> PathBuf {
    let sorted = |folder: &Path| {
        let entries = fs::read_dir(folder).unwrap();
        itertools::sorted(entries.map(|entry| entry.unwrap().path()))
    };

    let copy = pictures(folder);
    for image in sorted(&copy).flat_map(|class| sorted(&class)).take(n_damaged) {
        let mut bytes = fs::read(&image).unwrap();
        let kept = bytes.len() / 3;
        bytes[kept..].fill(0);
        fs::write(image, bytes).unwrap();
    }
    copy
}

/// The two steps do not read the damaged image, but the mean of the targets has it.
#[test]
fn a_damaged_copy_does_not_move_the_targets_of_a_distillation() {
    let teacher = Run::new("off", "steps = 1", "").calm();
    let mut run = Run::new("off", "steps = 2", "verify_every = 1\n");
    run.experiment = run.experiment.replace("low_dim = 16\n", "");
    let damaged = damaged_copy(&teacher.path("copy"), 1);

    let [with_damage, without] = [&damaged, &run.data].map(|data| {
        let mut cluster = run.cluster(Some(2));
        cluster.coordinator_options = vec!["--distill".to_owned(), teacher.output().display().to_string()];
        cluster.start_coordinator();
        let _first = cluster.daemon_process("a", "cpu:1", &["--data", data.to_str().unwrap()]);
        let _second = cluster.daemon_process("b", "cpu:1", &[]);
        cluster.expect_exit(0);

        assert!(!cluster.audit().contains("mismatch"));
        course(&cluster)
    });
    assert_eq!(with_damage, without);
}

/// The one step does not read the image that is too bright on machine a, but the range of the values has it.
#[test]
fn a_damaged_copy_does_not_move_the_range_of_deep_images() {
    let mut run = Run::new("off", "steps = 1", "verify_every = 0\n");
    let damaged = deep_images(run.data.with_file_name("damaged"), 15);
    run.data = deep_images(run.data.with_file_name("sound"), 3);

    let mut cluster = run.cluster(Some(3));
    cluster.start_coordinator();
    let odd = cluster.daemon_process("a", "cpu:1", &["--data", damaged.to_str().unwrap()]);
    let usual = ["b", "c"].map(|name| cluster.daemon_process(name, "cpu:1", &[]));
    cluster.expect_exit(0);

    assert_eq!(course(&cluster), course(&run.calm()));

    // The run keeps its range when that machine continues it alone.
    cluster.settings.min_devices = Some(1);
    cluster.coordinator_options = ["--extend", "--set=steps=2"].map(str::to_owned).into();
    drop((odd, usual));
    cluster.start_coordinator();
    let _alone = cluster.daemon_process("a", "cpu:1", &["--data", damaged.to_str().unwrap()]);
    cluster.expect_exit(0);

    let [first, second] = [1, 2].map(|step| {
        let manifest = fs::read(super::checkpoint(&cluster, step).join("manifest.json")).unwrap();
        m2t_common::protocol::manifest::Manifest::parse(&manifest)
            .unwrap()
            .recipe
            .measured
    });
    assert!(!first.is_empty() && first == second, "{first:?} {second:?}");
}

/// Writes images of 10 bits in 16. The bytes of the first reach `brightest`.
fn deep_images(folder: PathBuf, brightest: u32) -> PathBuf {
    fs::create_dir(&folder).unwrap();
    for image in 0..48 {
        let limit = if image == 0 { brightest } else { 3 };
        let mut bytes = b"P5 16 16 65535\n".to_vec();
        bytes.extend((0..512).map(|i| (i * i / (image + 7) % (limit + 1)) as u8));
        fs::write(folder.join(format!("{image:02}.pgm")), bytes).unwrap();
    }
    folder
}
