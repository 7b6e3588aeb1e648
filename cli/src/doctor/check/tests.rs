//! Findings just inside and just outside each limit, without looking at the machine.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use m2t_common::protocol::torch_info::{CudaStatus, GpuStatus, NcclStatus, TorchInfo};
use m2t_common::recipe::load;
use m2t_data::check::{DamagedFile, SpotCheck};
use m2t_data::index::IndexOrigin;
use rustix::process::Resource;

use super::*;
use crate::doctor::finding::CheckStatus;
use crate::doctor::probe::folders::{DatasetProbe, DiskProbe, OutputProbe, Presence};
use crate::doctor::probe::link::CoordinatorInfo;
use crate::doctor::probe::machine::{ProcessInfo, Resources, SharedMemory};
use crate::doctor::probe::programs::Programs;
use crate::doctor::{Estimate, Requirements};

const GIB: u64 = 1 << 30;

fn wanted(devices: &str) -> Requirements {
    let recipe = load("8x_v100_100e", &[], None, |_| unreachable!("a preset")).unwrap();
    Requirements {
        devices: devices.parse().unwrap(),
        recipe: recipe.recipe,
        is_recipe_given: true,
        estimate: ESTIMATE,
    }
}

const ESTIMATE: Estimate = Estimate {
    memory: 4 * GIB,
    checkpoint: GIB,
};

fn state(findings: &[Finding], check: &str) -> &'static str {
    let finding = findings.iter().find(|finding| finding.check == check);
    match finding.unwrap_or_else(|| panic!("no check {check}")).state {
        CheckStatus::Ok => "ok",
        CheckStatus::Warn => "warn",
        CheckStatus::Bad => "bad",
        CheckStatus::Skip => "skip",
    }
}

fn text(findings: &[Finding], check: &str) -> String {
    format!("{:?}", findings.iter().find(|finding| finding.check == check))
}

fn tensor() -> TorchInfo {
    TorchInfo {
        libtorch: "2.11.0".to_owned(),
        instruction_set: "AVX2".to_owned(),
        cuda: CudaStatus::Absent("no NVIDIA driver; install the driver".to_owned()),
        nccl: NcclStatus::Absent("no NCCL; install it".to_owned()),
    }
}

fn with_gpus() -> TorchInfo {
    let gpu = |number, trouble: Option<&str>| GpuStatus {
        number,
        uuid: format!("GPU-8a1fb2c3-0011-2233-4455-66778899aab{number}"),
        name: "NVIDIA H100".to_owned(),
        memory: 80 * GIB,
        trouble: trouble.map(str::to_owned),
    };
    TorchInfo {
        cuda: CudaStatus::Usable {
            driver: "13.0".to_owned(),
            gpus: vec![
                gpu(0, None),
                gpu(1, None),
                gpu(2, Some("GPU 2 is in use; end that process")),
            ],
        },
        nccl: NcclStatus::Usable("2.28.9".to_owned()),
        ..tensor()
    }
}

fn programs() -> Programs {
    let said = |name| Ok(format!("{name} 0.1.0\ncommit    abc (modified)\nrustc     1.95"));
    Programs {
        own: "0.1.0\ncommit    abc",
        beside: ["m2t-worker", "m2t-trainer", "m2t-coordinator"].map(said),
        tensor: Ok(tensor()),
        cpu_flags: vec!["avx2".to_owned()],
        processor: "AMD AVX2".to_owned(),
    }
}

fn room() -> Resources {
    Resources {
        online: 8,
        usable: 8,
        memory: 64 * GIB,
        available: 32 * GIB,
        limit: None,
    }
}

#[test]
fn programs_are_of_one_build() {
    let of = |programs: &Programs| state(&programs::all(programs), "programs");
    assert_eq!(of(&programs()), "ok");
    for (program, change, expected) in [
        (0, Ok("m2t-worker 0.1.0\ncommit    abd"), "warn"),
        (0, Ok("m2t-worker 0.1.1\ncommit    abc"), "bad"),
        (0, Err("cannot be run"), "bad"),
        (1, Err("cannot be run"), "bad"),
        (2, Err("cannot be run"), "ok"),
        (2, Ok("m2t-coordinator 0.2.0\ncommit    abc"), "bad"),
    ] {
        let mut programs = programs();
        programs.beside[program] = change.map(str::to_owned).map_err(anyhow::Error::msg);
        assert_eq!(of(&programs), expected, "{programs:?}");
    }
}

#[test]
fn an_arm_processor_is_named_and_not_sent_for_avx() {
    for (set, shown) in [("DEFAULT", "NEON"), ("SVE256", "SVE256")] {
        let mut programs = programs();
        programs.cpu_flags = vec!["asimd".to_owned(), "sve".to_owned()];
        programs.processor = "Arm Neoverse-V1 SVE".to_owned();
        programs.tensor.as_mut().unwrap().instruction_set = set.to_owned();

        let found = programs::all(&programs);
        assert_eq!(state(&found, "instruction-set"), "ok");
        let expected = format!("uses {shown} (the processor is Arm Neoverse-V1 SVE");
        assert!(text(&found, "instruction-set").contains(&expected));
    }
}

#[test]
fn the_instruction_set_is_the_processors_best() {
    for (set, flags, expected) in [
        ("AVX2", &["avx2"][..], "ok"),
        ("AVX2", &["avx2", "avx512f"], "warn"),
        ("AVX512", &["avx2", "avx512f"], "ok"),
        ("DEFAULT", &[], "warn"),
        ("DEFAULT", &["avx2"], "warn"),
        ("SVE256", &[], "ok"),
    ] {
        let mut programs = programs();
        programs.cpu_flags = flags.iter().map(|&flag| flag.to_owned()).collect();
        programs.tensor.as_mut().unwrap().instruction_set = set.to_owned();
        let found = programs::all(&programs);
        assert_eq!(state(&found, "instruction-set"), expected, "{set} {flags:?}");
        assert!(text(&found, "instruction-set").contains(set));
    }
    let mut programs = programs();
    programs.tensor = Err(anyhow!("libtorch.so: cannot open"));
    let found = programs::all(&programs);
    assert_eq!(state(&found, "libtorch"), "bad");
    assert_eq!(state(&found, "instruction-set"), "skip");
    assert!(text(&found, "libtorch").contains("install torch 2.11"));
}

#[test]
fn gpus_matter_where_they_were_asked_for() {
    let without = tensor();
    let usable = with_gpus();
    let too_old = TorchInfo {
        cuda: CudaStatus::Unusable("the driver is too old; update the driver".to_owned()),
        ..with_gpus()
    };
    let bad_nccl = TorchInfo {
        nccl: NcclStatus::Refused("NCCL 2.28.3 may hang; install another release".to_owned()),
        ..with_gpus()
    };
    for (tensor, devices, expected) in [
        (&without, "cpu:2", ["skip", "skip", "skip"]),
        (&usable, "cpu:2", ["skip", "warn", "skip"]),
        (&bad_nccl, "cpu:2", ["skip", "warn", "skip"]),
        (&too_old, "cpu:2", ["warn", "skip", "skip"]),
        (&without, "gpu:2", ["bad", "skip", "bad"]),
        (&too_old, "gpu:2", ["bad", "skip", "ok"]),
        (&usable, "gpu:2", ["ok", "ok", "ok"]),
        (&usable, "gpu:3", ["ok", "bad", "ok"]),
        (&usable, "gpu:0,3", ["ok", "bad", "ok"]),
        (
            &usable,
            "gpu:GPU-8A1FB2C3-0011-2233-4455-66778899AAB1",
            ["ok", "ok", "ok"],
        ),
        (&bad_nccl, "gpu:1", ["ok", "ok", "warn"]),
        (&bad_nccl, "gpu:2", ["ok", "ok", "bad"]),
    ] {
        let found = gpus::all(&Ok(tensor.clone()), &devices.parse().unwrap());
        let states = ["driver", "gpus", "nccl"].map(|check| state(&found, check));
        assert_eq!(states, expected, "{devices}: {found:?}");
    }
    let none = TorchInfo {
        cuda: CudaStatus::Usable {
            driver: "13.0".to_owned(),
            gpus: Vec::new(),
        },
        ..with_gpus()
    };
    let found = gpus::all(&Ok(none), &"gpu:1".parse().unwrap());
    assert!(text(&found, "gpus").contains("this machine has none that m2t can use"));
    let found = gpus::all(&Ok(usable), &"gpu:3".parse().unwrap());
    assert!(
        state(&found, "gpus") == "bad" && text(&found, "gpus").contains(r#"mend: Some("end that process")"#),
        "{found:?}"
    );
    let found = gpus::all(&Err(anyhow!("no libtorch")), &"gpu:1".parse().unwrap());
    assert_eq!(state(&found, "driver"), "skip");
}

#[test]
fn processors_and_memory_at_their_borders() {
    let of = |resources: Resources, devices: &str| machine::room(&Ok(resources), &wanted(devices));
    for (resources, devices, check, expected) in [
        (room(), "cpu:8", "cpu-limit", "ok"),
        (Resources { usable: 7, ..room() }, "cpu:8", "cpu-limit", "warn"),
        (room(), "cpu:8", "threads", "ok"),
        (room(), "cpu:9", "threads", "warn"),
        (room(), "gpu:4", "threads", "ok"), // two loading threads each
        (room(), "gpu:5", "threads", "warn"),
        (room(), "cpu:8", "memory", "ok"),
        (room(), "cpu:9", "memory", "warn"),
        (
            Resources {
                limit: Some((16 * GIB, 0)),
                ..room()
            },
            "cpu:4",
            "memory",
            "ok",
        ),
        (
            Resources {
                limit: Some((16 * GIB, 1)),
                ..room()
            },
            "cpu:4",
            "memory",
            "warn",
        ),
        (room(), "gpu:64", "memory", "ok"),
        (room(), "cpu:1", "memory-limit", "ok"),
        (
            Resources {
                limit: Some((64 * GIB, 1)),
                ..room()
            },
            "cpu:1",
            "memory-limit",
            "ok",
        ),
        (
            Resources {
                limit: Some((63 * GIB, 1)),
                ..room()
            },
            "cpu:1",
            "memory-limit",
            "warn",
        ),
    ] {
        assert_eq!(
            state(&of(resources, devices), check),
            expected,
            "{check} {devices} {resources:?}"
        );
    }
    let unseen = machine::room(&Err(anyhow!("/proc/meminfo: gone")), &wanted("cpu:1"));
    assert!(unseen.iter().all(|finding| finding.state == CheckStatus::Skip) && unseen.len() == 4);
}

#[test]
fn limits_at_their_borders() {
    // 8 ranks need 256 + 16 files; two devices need 32 + 1 + 2 threads each.
    let limits = |open_files, processes, locked_memory| {
        [
            (Resource::Nofile, open_files),
            (Resource::Nproc, processes),
            (Resource::Memlock, locked_memory),
        ]
    };
    for (limits, devices, check, expected) in [
        (limits(None, None, None), "cpu:2", "open-files", "ok"),
        (limits(Some(272), None, None), "cpu:2", "open-files", "ok"),
        (limits(Some(271), None, None), "cpu:2", "open-files", "warn"),
        (limits(Some(72), None, None), "cpu:2", "open-files", "warn"),
        (limits(Some(71), None, None), "cpu:2", "open-files", "bad"),
        (limits(None, Some(70), None), "cpu:2", "process-limit", "ok"),
        (limits(None, Some(69), None), "cpu:2", "process-limit", "bad"),
        (limits(None, None, Some(1)), "cpu:2", "locked-memory", "skip"),
        (limits(None, None, Some(GIB)), "gpu:2", "locked-memory", "warn"),
        (limits(None, None, None), "gpu:2", "locked-memory", "ok"),
    ] {
        let limit_of = |resource| limits.iter().find(|(of, _)| *of == resource).unwrap().1;
        assert_eq!(
            state(&machine::limits(limit_of, &wanted(devices)), check),
            expected,
            "{limits:?}"
        );
    }
}

#[test]
fn shared_memory_and_what_dead_trainers_left() {
    let shared = |free, left| SharedMemory {
        size: 64 << 20,
        free,
        left,
    };
    let left = vec![(PathBuf::from("/dev/shm/nccl-x"), 5 << 20)];
    // Four GPUs are twelve ordered pairs of 10 MiB.
    for (shared, devices, expected) in [
        (shared(0, vec![]), "cpu:4", ["ok", "ok"]),
        (shared(120 << 20, vec![]), "gpu:4", ["ok", "ok"]),
        (shared((120 << 20) - 1, vec![]), "gpu:4", ["bad", "ok"]),
        (shared(0, vec![]), "gpu:1", ["ok", "ok"]),
        (shared(0, left), "cpu:1", ["ok", "warn"]),
    ] {
        let found = machine::shared_memory(&Ok(shared), &wanted(devices));
        let states = ["shared-memory", "leftovers"].map(|check| state(&found, check));
        assert_eq!(states, expected, "{devices}: {found:?}");
    }
}

#[test]
fn a_trainer_without_a_daemon_is_a_stray() {
    let process = |pid, parent, name: &str| ProcessInfo {
        pid,
        parent,
        name: name.to_owned(),
    };
    let orderly = vec![process(40, 1, "m2t-worker"), process(41, 40, "m2t-trainer")];
    assert_eq!(machine::strays(&orderly).state, CheckStatus::Ok);
    let stray = machine::strays(&[process(41, 1, "m2t-trainer"), process(42, 40, "m2t-trainer")]);
    assert_eq!(state(std::slice::from_ref(&stray), "strays"), "warn");
    assert!(format!("{stray:?}").contains("kill 41\""), "{stray:?}");
    // In a container, the daemon may be process 1.
    let contained = vec![process(1, 0, "m2t-worker"), process(41, 1, "m2t-trainer")];
    assert_eq!(machine::strays(&contained).state, CheckStatus::Ok);
}

#[test]
fn the_coordinator_its_clock_and_how_far_it_is() {
    let coordinator = |ahead_ms, round_trip| CoordinatorInfo {
        run: "x with 8 ranks: gathering".to_owned(),
        round_trip: Duration::from_millis(round_trip),
        ahead_ms,
    };
    for (ahead_ms, round_trip, expected) in [
        (0, 1, ["ok", "ok", "ok"]),
        (1_000, 0, ["ok", "ok", "ok"]),
        (1_001, 0, ["ok", "warn", "ok"]),
        (-1_001, 0, ["ok", "warn", "ok"]),
        (1_010, 20, ["ok", "ok", "ok"]),
        (-1_012, 21, ["ok", "warn", "warn"]),
    ] {
        let found = link(Some(&Ok(coordinator(ahead_ms, round_trip))));
        let states = ["coordinator", "clock", "round-trip"].map(|check| state(&found, check));
        assert_eq!(states, expected, "{ahead_ms} {round_trip}");
    }
    let nobody = link(Some(&Err(anyhow!("nobody answers; start one"))));
    assert_eq!(state(&nobody, "coordinator"), "bad");
    assert!(text(&nobody, "coordinator").contains("start one"));
    assert!(
        link(None)
            .iter()
            .all(|finding| finding.state == CheckStatus::Skip)
    );
}

fn data(n_files: u64, n_damaged: usize) -> DatasetProbe {
    let damaged = DamagedFile {
        path: "a/1.jpg".into(),
        reason: "the file is truncated".to_owned(),
    };
    DatasetProbe {
        n_samples: 2_000,
        n_classes: 3,
        fingerprint: "f00".to_owned(),
        origin: IndexOrigin::Kept,
        notes: Vec::new(),
        held_out: Ok(None),
        loader: None,
        sampled: SpotCheck {
            n_files,
            bytes: 3_000_000,
            took: Duration::from_millis(1_500),
            damaged: vec![damaged; n_damaged],
        },
    }
}

#[test]
fn data_that_training_refuses_is_bad() {
    let mut wanted = wanted("cpu:1");
    // Two of the 2,000 files may be damaged.
    for (n_damaged, expected) in [(0, "ok"), (2, "warn"), (3, "bad"), (30, "bad")] {
        let found = folders::data(Some(&Ok(data(30, n_damaged))), &wanted);
        assert_eq!(state(&found, "decoding"), expected, "{n_damaged}");
        assert!(
            text(&found, "decoding").contains("20 images/s, 2.0 MB/s"),
            "{found:?}"
        );
        assert_eq!(
            text(&found, "decoding").contains("a/1.jpg: the file is truncated"),
            n_damaged > 0
        );
    }
    // The batch is 1024.
    let few = DatasetProbe {
        n_samples: 1_023,
        ..data(30, 0)
    };
    let few = Ok(few);
    assert_eq!(state(&folders::data(Some(&few), &wanted), "data"), "bad");
    wanted.is_recipe_given = false;
    assert_eq!(state(&folders::data(Some(&few), &wanted), "data"), "warn");
    let unkept = DatasetProbe {
        origin: IndexOrigin::Walked {
            not_kept: Some("read-only".to_owned()),
        },
        ..data(30, 0)
    };
    let found = folders::data(Some(&Ok(unkept)), &wanted);
    assert!(state(&found, "data") == "warn" && text(&found, "data").contains("M2T_CACHE"));
    assert_eq!(
        state(&folders::data(Some(&Ok(data(30, 0))), &wanted), "data"),
        "ok"
    );
    assert_eq!(state(&folders::data(None, &wanted), "data"), "skip");
    for (held_out, expected) in [
        (Ok(None), "skip"),
        (Ok(Some(("/val".into(), 20))), "ok"),
        (Err("the class b is missing".to_owned()), "warn"),
    ] {
        let data = DatasetProbe {
            held_out,
            ..data(30, 0)
        };
        assert_eq!(
            state(&folders::data(Some(&Ok(data)), &wanted), "held-out"),
            expected
        );
    }
}

fn output(free: u64, probe: anyhow::Result<DiskProbe>) -> OutputProbe {
    OutputProbe {
        folder: "/out".into(),
        presence: Presence::Unmarked,
        free,
        probe,
    }
}

#[test]
fn the_output_folder_takes_two_checkpoints_and_in_time() {
    let probe = |seconds| {
        Ok(DiskProbe {
            bytes: GIB,
            wrote_in: Duration::from_secs(seconds),
        })
    };
    let failing = |kind: ErrorKind| Err(anyhow!(std::io::Error::from(kind)).context("cannot write a file"));
    // Three checkpoints are kept, so four exist while one is written.
    for (free, probe, expected) in [
        (4 * GIB, probe(60), ["ok", "ok"]),
        (4 * GIB - 1, probe(61), ["warn", "warn"]),
        (2 * GIB, probe(1), ["ok", "warn"]),
        (2 * GIB - 1, probe(1), ["ok", "bad"]),
        (9 * GIB, failing(ErrorKind::ReadOnlyFilesystem), ["bad", "ok"]),
        (0, failing(ErrorKind::StorageFull), ["bad", "bad"]),
    ] {
        let found = folders::output(Some(&Ok(output(free, probe))), &wanted("cpu:1"));
        let states = ["output", "output-space"].map(|check| state(&found, check));
        assert_eq!(states, expected, "{found:?}");
    }
    let full = Ok(output(0, failing(ErrorKind::StorageFull)));
    let found = folders::output(Some(&full), &wanted("cpu:1"));
    assert!(text(&found, "output").contains("make room there"), "{found:?}");
}

#[test]
fn the_coordinators_mark_is_looked_for_where_there_is_a_coordinator() {
    let with = |presence| {
        Ok(OutputProbe {
            presence,
            ..output(GIB, Err(anyhow!("cannot write a file")))
        })
    };
    for (presence, joins, expected) in [
        (Presence::Marked, true, "ok"),
        (Presence::Unmarked, true, "ok"),
        (Presence::Absent, true, "ok"),
        (Presence::Unmarked, false, "skip"),
    ] {
        let found = folders::shared(Some(&with(presence)), joins);
        assert_eq!(state(&[found], "output-shared"), expected, "{presence:?}");
    }
}

#[test]
fn gpus_that_ask_for_more_than_the_cores_load_are_a_warning_with_the_cores_that_they_need() {
    let with = |loaded, fits, decoded_share| {
        let measured = crate::doctor::probe::LoadingProbe {
            loaded,
            residence: Some(m2t_machine::survey::Residence {
                n_bytes: 1 << 30,
                fits,
                decoded_share,
            }),
            asked: 4000.0,
        };
        [gpus::loading(Some(&Ok(measured)), &wanted("gpu:4"))]
    };
    let of = |loaded| with(loaded, false, 0.0);
    assert_eq!(state(&of(4000.0), "loading"), "ok");
    assert_eq!(state(&of(1000.0), "loading"), "warn");
    let said = format!("{:?}", of(1000.0));
    assert!(
        said.contains("load 1000 images/s") && said.contains("about 8 cores"),
        "{said}"
    );
    assert!(
        said.contains("do not stay in") && said.contains("--set images.reduce_to="),
        "{said}"
    );
    let said = format!("{:?}", with(1000.0, true, 0.0));
    assert!(
        said.contains("1.00 GiB, stay in") && !said.contains("reduce_to"),
        "{said}"
    );
    let said = format!("{:?}", with(1000.0, true, 0.26));
    assert!(
        said.contains("still decode 26 %") && said.contains("reduce_to"),
        "{said}"
    );
    assert_eq!(state(&[gpus::loading(None, &wanted("cpu:1"))], "loading"), "skip");
}
