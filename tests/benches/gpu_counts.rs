//! Counts launches and memory at full size, in the dry mode of the stand-in GPU. Prints a line of JSON per case.

use std::path::Path;

use anyhow::Result;
use m2t_common::network::Arch;
use m2t_common::recipe::gpu_memory::{ALLOWANCE, GpuStep};
use m2t_common::recipe::presets;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use serde_json::{Value, json};
use testbed::{FakeGpus, GpuCounts, PublishedCard, count_automatic, lose_a_quarter, synthesise};

const BATCH: i64 = 128;
const CASES: [(&str, &str); 4] = [
    ("bfloat16", "--set dtype=bfloat16"),
    (
        "bfloat16_unfused",
        "--set dtype=bfloat16 --set run.fused_norms=false",
    ),
    ("sgd", "--set optimizer=sgd"),
    ("lars", "--set optimizer=lars"),
];
/// With the names that `pytorch_step.py` has for them.
const OF_PYTORCH: [(&str, &str); 2] = [("bfloat16", "best"), ("sgd", "best_float32")];

/// What the automatic recipe chooses for a network with LayerNorm, and what `timm_step.py` does.
const LIKE_TIMM: &str = "--set dtype=bfloat16 --set loss=infonce_student --set optimizer=adamw --set weight_decay_on=weights \
                         --set clip_grad_norm=3 --set reduction=float";
/// MiB and compute capability of a T4, an A10 and an H100.
const CARDS: [(u64, u32); 3] = [(15_360, 75), (23_000, 86), (81_000, 90)];

/// Runs that lose one of four GPUs: name, MiB and compute capability of the cards, and options.
const LOSSES: [(&str, u64, u32, &str); 3] = [
    (
        "vit_large",
        23_000,
        86,
        "--experiment automatic --set arch=vit_large --set pixels=224",
    ),
    (
        "resnet50_elastic",
        16_000,
        70,
        "--experiment 8x_v100_100e --set batch=512 --elastic",
    ),
    (
        "resnet50_fixed",
        16_000,
        70,
        "--experiment 8x_v100_100e --set batch=512",
    ),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Count only these
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "resnet,views,timm,muon,presets,methods,automatic,loss"
    )]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Part {
    Resnet,
    Views,
    Timm,
    Muon,
    Presets,
    Methods,
    Automatic,
    Loss,
}

pub(super) fn run(folder: &Path, options: &Options) -> Result<()> {
    let data = synthesise(&folder.join("data"), 40, 1);
    let gpus = FakeGpus::new(folder.join("gpus"))
        .dry()
        .with("FAKE_GPU_MIB", 40_960);

    for part in &options.parts {
        match part {
            Part::Resnet => resnet(&gpus, &data)?,
            Part::Views => five_views(&gpus, &data)?,
            Part::Timm => against_timm(&gpus, &data)?,
            Part::Muon => muon(&gpus, &data),
            Part::Presets => presets(folder),
            Part::Methods => methods(folder)?,
            Part::Automatic => automatic(&gpus, &data),
            Part::Loss => after_a_loss(folder),
        }
    }
    Ok(())
}

fn resnet(gpus: &FakeGpus, data: &Path) -> Result<()> {
    for (case, sets) in CASES {
        let options = format!("-d gpu:1 --world 1 -b {BATCH} --set reduction=float {sets}");
        let counts = gpus.count_step(|| gpus.train("run", data, &options));
        println!("{}", of_step(case, counts));
    }

    for (case, theirs) in OF_PYTORCH {
        let options = format!("{BATCH} --device cuda --backward-per-view --case {theirs} --steps");
        println!("{}", of_pytorch(gpus, case, "pytorch_step", &options)?);
    }
    Ok(())
}

fn five_views(gpus: &FakeGpus, data: &Path) -> Result<()> {
    for (dtype, theirs) in [("float32", "best_float32"), ("bfloat16", "best")] {
        for (views, sets) in [
            ("two", "--set=optimizer=lars"),
            ("five", crate::step::OF_FIVE_VIEWS),
        ] {
            let options =
                format!("-d gpu:1 --world 1 -b {BATCH} --set reduction=float --set dtype={dtype} {sets}");
            let counts = gpus.count_step(|| gpus.train("run", data, &options));
            println!("{}", of_step(&format!("{views}_views_{dtype}"), counts));
        }

        let options = format!("{BATCH} --device cuda --five-views --case {theirs} --steps");
        println!(
            "{}",
            of_pytorch(gpus, &format!("five_views_{dtype}"), "pytorch_step", &options)?
        );
    }
    Ok(())
}

fn against_timm(gpus: &FakeGpus, data: &Path) -> Result<()> {
    let n_images = BATCH / 2;
    for arch in [Arch::VitBase, Arch::ConvnextTiny] {
        let name = arch.timm_name();
        let options = format!("-d gpu:1 --world 1 -b {n_images} --set arch={arch} {LIKE_TIMM}");
        let ours = of_step(name, gpus.count_step(|| gpus.train("run", data, &options)));
        let theirs = of_pytorch(gpus, name, "timm_step", &format!("{name} {n_images}"))?;

        for mut line in [ours, theirs] {
            line["image_bytes"] = json!(BATCH * 3 * 224 * 224);
            println!("{line}");
        }
    }
    Ok(())
}

fn muon(gpus: &FakeGpus, data: &Path) {
    for arch in [Arch::Resnet50, Arch::VitBase] {
        for optimizer in ["adamw", "muon"] {
            let sets = format!("--set arch={arch} {LIKE_TIMM} --set optimizer={optimizer}");
            let options = format!("-d gpu:1 --world 1 -b {} {sets}", BATCH / 2);
            let counts = gpus.count_step(|| gpus.train("run", data, &options));
            println!("{}", of_step(&format!("{arch}_{optimizer}"), counts));
        }
    }
}

fn automatic(gpus: &FakeGpus, data: &Path) {
    for arch in [Arch::VitSmall, Arch::VitBase, Arch::VitLarge] {
        for (mib, capability) in CARDS {
            let mut line = json!({ "bench": "gpu-counts", "case": arch, "card_mib": mib });
            let gpus = gpus.clone().with("FAKE_GPU_CAPABILITY", capability);
            match count_automatic(&gpus, mib, data, &format!("--set arch={arch} --set pixels=224")) {
                Ok((recipe, counts)) => {
                    line["batch_per_rank"] = json!(recipe.training.batch_per_rank());
                    line["allocated_mib"] = json!(counts.peak_allocated >> 20);
                }
                Err(refusal) => line["refused"] = json!(refusal),
            }
            println!("{line}");
        }
    }
}

fn after_a_loss(folder: &Path) {
    // No epoch ends, so no checkpoint is written.
    let data = synthesise(&folder.join("more-data"), 500, 1);

    for (case, mib, capability, options) in LOSSES {
        let takeover = lose_a_quarter(&data, mib, capability, options);
        let line = json!({
            "bench": "gpu-counts",
            "case": case,
            "card_mib": mib,
            "slices_after_loss": takeover.slices,
            "allocated_mib": takeover.peak_allocated >> 20,
        });
        println!("{line}");
    }
}

/// One GPU cannot hold a whole published batch. So it takes two ranks of the published network, and then the loss of the whole batch
/// on a tiny network.
fn methods(folder: &Path) -> Result<()> {
    let data = synthesise(&folder.join("many"), 420, 1);
    let gpus = FakeGpus::new(folder.join("large"))
        .dry()
        .with("FAKE_GPU_MIB", 81_000);

    for preset in presets::of_methods() {
        let published = resolve(RecipeSource::Preset(&preset), &[], None)?;
        let two_ranks = format!("world=2 batch={}", 2 * published.training.batch_per_rank());
        let tiny = "world=1 arch=resnet18 channels=2 pixels=8 drop_path=0";

        for (case, keys) in [("two_ranks", two_ranks.as_str()), ("whole_batch", tiny)] {
            let all = format!(
                "{keys} steps=1 warmup_epochs=0 run.measured_images=0 run.online_probe=false run.on_collapse=warn"
            );
            let sets = Vec::from_iter(all.split(' ').map(str::to_owned));
            let recipe = resolve(RecipeSource::Preset(&preset), &sets, None)?;
            let estimate = GpuStep::of(&recipe).bytes(recipe.training.batch_per_rank().into()) - ALLOWANCE;

            let output = tempfile::tempdir_in(folder)?;
            let mut train = gpus.m2t(&format!(
                "train --listen 127.0.0.1:0 -d gpu:1 -f {preset} --set {}",
                sets.join(" --set ")
            ));
            let counts = gpus.count(train.arg("--data").arg(&data).arg("--output").arg(output.path()));
            let line = json!({
                "bench": "gpu-counts",
                "case": format!("{preset}_{case}"),
                "estimate_mib": estimate >> 20,
                "allocated_mib": counts.peak_allocated >> 20,
            });
            println!("{line}");
        }
    }
    Ok(())
}

fn presets(folder: &Path) {
    for card in PublishedCard::ALL {
        let [step, linear] = card.count(&folder.join(card.preset));
        let line = json!({
            "bench": "gpu-counts",
            "case": card.preset,
            "card_mib": card.mib,
            "estimate_mib": card.estimate() >> 20,
            "allocated_mib": step.peak_allocated >> 20,
            "reserved_mib": step.peak_reserved >> 20,
            "linear_reserved_mib": linear.peak_reserved >> 20,
        });
        println!("{line}");
    }
}

/// Counts the second step of a script. The number of steps follows its `options`.
fn of_pytorch(gpus: &FakeGpus, case: &str, script: &str, options: &str) -> Result<Value> {
    let python = crate::script(script)?;
    let [one, two] = ["1", "2"].map(|n_steps| {
        let mut command = gpus.command(python.get_program().as_ref());
        command
            .env_remove("LD_LIBRARY_PATH")
            .env_remove("PYTHONDONTWRITEBYTECODE");
        gpus.count(
            command
                .args(python.get_args())
                .args(options.split(' '))
                .arg(n_steps),
        )
    });

    let mut line = of_step(case, two.since(one));
    line["baseline"] = json!("pytorch");
    Ok(line)
}

fn of_step(case: &str, counts: GpuCounts) -> Value {
    json!({
        "bench": "gpu-counts",
        "case": case,
        "operations": counts.operations,
        "kernels": counts.kernels,
        "waits": counts.waits,
        "host_reads": counts.host_reads,
        "blocking_copies": counts.blocking_copies,
        "bytes_to_device": counts.bytes_to_device,
        "image_bytes": 2 * BATCH * 3 * 224 * 224,
        "gigabytes_moved_at_128": (counts.bytes_moved as f64 / 1e8).round() / 10.0,
        "allocated_mib": counts.peak_allocated >> 20,
        "reserved_mib": counts.peak_reserved >> 20,
    })
}
