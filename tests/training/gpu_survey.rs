//! What commands find out about stand-in GPUs before a run.

use std::net::TcpListener;

use testbed::{Binaries, Process};

use crate::alone::measure;
use crate::fixture::{Machine, RELEASED, SMALL, options};

#[test]
fn the_doctor_reports_network_memory_and_the_demand_for_images() {
    let machine = Machine::new();
    let mut doctor = machine
        .gpus("a")
        .dry()
        .with("NCCL_NET_PLUGIN", "ofi")
        .m2t("doctor -d gpu:2 --data");
    let said = Process::start("m2t doctor", doctor.arg(&machine.data).args(options(SMALL))).output();

    for words in [
        "NCCL uses the network ofi",
        "ok    gpu-memory",
        "and the GPUs ask for",
    ] {
        assert!(said.contains(words), "{words}: {said}");
    }
}

/// A worker that was not told its devices must not fall back to the CPU without a word.
#[test]
fn a_gpu_without_kernels_is_refused_with_the_build_to_install() {
    let machine = Machine::new();
    let v100 = machine.gpus("a").with("FAKE_GPU_CAPABILITY", 70);
    v100.fail(0, "no-kernels");

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = v100.command(&Binaries::get().path("m2t-worker"));
    command.arg(format!("--coordinator={}", silent.local_addr().unwrap()));
    let mut worker = Process::start("m2t-worker", &mut command);
    worker.expect_exit(2);

    let said = worker.output();
    assert!(said.contains("no kernels for GPU 0"), "{said}");
    assert_eq!(said.contains("cu126"), cfg!(target_arch = "x86_64"), "{said}");
}

#[test]
fn a_variable_admits_a_gpu_whose_memory_is_in_use() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry().with("M2T_GPU_MAX_USED_MIB", 16384);
    gpus.fail(0, "busy");

    let line = measure(Some(&gpus), &format!("{} --batch=2", options(SMALL).join(" ")));
    assert_eq!(line["losses"].as_array().unwrap().len(), 2);
}

#[test]
fn a_card_without_bfloat16_gets_float16_unless_the_weights_overflow_it() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry().with("FAKE_GPU_CAPABILITY", 75);

    for (factor, dtype) in [(1.0, "float16"), (1e4, "float32")] {
        let mut bytes = std::fs::read(format!("{RELEASED}/source-1/vit.safetensors")).unwrap();
        let n_header = u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
        for value in bytes[8 + n_header..].as_chunks_mut().0 {
            *value = (f32::from_le_bytes(*value) * factor).to_le_bytes();
        }
        let file = machine.path(&format!("{dtype}.safetensors"));
        std::fs::write(&file, bytes).unwrap();

        let mut command = gpus.m2t(&format!("recipe -d gpu:1 --init {}#heads=1", file.display()));
        let recipe = Process::start("m2t", command.arg(&machine.data)).output();
        assert!(recipe.contains(&format!("\ndtype = \"{dtype}\"")), "{recipe}");
    }
}
