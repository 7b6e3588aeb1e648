//! A backbone file has the guarantees of the built-in networks. `M2T_BACKBONE` names another file than the stored samples.

use testbed::{Binaries, Cluster, ClusterSettings, Variants};

use crate::course;
use crate::gpu::Machine;
use crate::gpu_counts::assert_lean;
use crate::regroup::assert_nothing_lost;
use crate::survival::assert_whole_state_returns;
use crate::verification::n_verified_without_alarm;

const EXPERIMENT: &str = "hidden_dim = 32\nlow_dim = 16\nbatch = 12\nsteps = 12\nwarmup_epochs = 0\ncpu_kernels = 'm2t2'\n\
                          threads_per_device = 2\n[run]\nevaluate = 'off'\nmeasured_images = 0\nverify_every = 1\n";

/// By default, the first half of a network with LayerNorm is frozen, and its operators have no backward pass.
const ALL_LAYERS: &str = "--set frozen_share=0";

fn stored(name: &str) -> String {
    format!(
        "{}/released/backbone-1/{name}.safetensors",
        env!("CARGO_MANIFEST_DIR")
    )
}

fn file(name: &str) -> String {
    std::env::var("M2T_BACKBONE").unwrap_or_else(|_| stored(name))
}

fn cluster(machine: &Machine, n_devices: u32, keys: &str) -> Cluster {
    let mut cluster = Cluster::new(ClusterSettings {
        world: 4,
        min_devices: Some(n_devices),
        experiment: format!("{keys}\n{EXPERIMENT}"),
        data: Some(machine.data.clone()),
        trainer: Binaries::get().path("m2t-trainer"),
        log: None,
    });
    cluster
        .coordinator_options
        .extend(["--init".to_owned(), file("mixed")]);
    cluster.start_coordinator();
    cluster
}

#[test]
fn a_killed_machine_changes_no_bit_and_no_device_is_blamed() {
    let machine = Machine::new();

    for (kind, keys) in Variants::asked_for().one_of([
        ("cpu", "encoder_statistics = 'fixed'"),
        ("cpu", "encoder_statistics = 'batch'\nfrozen_share = 0"),
        ("cpu", "encoder_statistics = 'matched'\nloss = 'infonce_student'\noptimizer = 'muon'\ndtype = 'bfloat16'"),
        ("gpu", "loss = 'infonce_student'\ndtype = 'float16'\ninitial_loss_scale = 16"),
    ]) {
        let one = format!("{kind}:1");
        let mut calm = cluster(&machine, 1, keys);
        calm.start_daemon("a", &one);
        calm.expect_exit(0);

        // The machine that returns gets the backbone from a peer.
        let mut troubled = cluster(&machine, 3, keys);
        troubled.start_daemon("a", &one);
        troubled.start_daemon("b", &format!("{kind}:2"));
        troubled.wait_for_step(2);
        troubled.daemon("a").kill();
        troubled.start_daemon("a", &one);
        troubled.expect_exit(0);

        assert!(!troubled.audit().contains("1 generation"));
        assert_nothing_lost(&troubled);
        assert_eq!(course(&troubled), course(&calm));
        // The kill may take the report of one check.
        assert!(n_verified_without_alarm(&mut troubled) >= 11);
        assert_whole_state_returns(&calm);
    }
}

#[test]
fn gpus_follow_the_float32_loss_in_16_bits_and_in_the_strict_mode() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");

    for (name, dtype) in Variants::asked_for().one_of([
        ("mixed", "bfloat16"),
        ("rare", "float16"),
        ("mixed", "float16"),
        ("rare", "bfloat16"),
    ]) {
        let [exact, narrow] = [("cpu", "float32"), ("gpu", dtype)].map(|(kind, own)| {
            let run = format!("{name}-{dtype}-{kind}");
            let scale = if own == "float16" { "--set initial_loss_scale=16" } else { "" };
            let options = format!(
                "-d {kind}:1 --world 1 -b 8 --set steps=2 --set hidden_dim=64 --set dtype={own} {scale} \
                 --set encoder_statistics=batch --set run.deterministic=true --set run.measured_images=0 {ALL_LAYERS} --init"
            );
            gpus.count(gpus.train(&run, &machine.data, &options).arg(file(name)));

            let metrics = std::fs::read_to_string(gpus.output(&run).join("metrics.jsonl")).unwrap();
            let last: serde_json::Value = metrics.lines().last().unwrap().parse().unwrap();
            last["loss"].as_f64().unwrap()
        });
        assert!(
            (narrow / exact - 1.0).abs() < 0.05,
            "{name} in {dtype}: {narrow} for {exact}"
        );
    }
}

#[test]
fn gpus_wait_once_per_step() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();

    for (name, n_launches) in Variants::asked_for().one_of([("mixed", 700), ("rare", 1_180)]) {
        let options = format!(
            "-d gpu:1 --world 1 -b 8 --set hidden_dim=32 --set dtype=bfloat16 {ALL_LAYERS} --init {}",
            stored(name)
        );
        assert_lean(
            gpus.count_step(|| gpus.train("run", &machine.data, &options)),
            n_launches,
            name,
        );
    }
}
