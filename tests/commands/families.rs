//! ViTs and ConvNeXts by name. `python.rs` compares them with their libraries.

use crate::fixture::{BRIEF, CommandFixture};

const STORED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released/network-1");

fn with_stored() -> CommandFixture {
    let fixture = CommandFixture::new();
    crate::fixture::succeed(fixture.command("cp -r").args([STORED, "stored"]));
    fixture
}

/// Returns the last `n` features of the last image.
fn features(fixture: &CommandFixture, source: &str, data: &str, n: usize) -> Vec<f32> {
    fixture.run(
        &format!("m2t features {source} --data {data} --to features.npy"),
        0,
    );
    let bytes = std::fs::read(fixture.path("features.npy")).unwrap();
    bytes[bytes.len() - 4 * n..]
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(f32::from_le_bytes)
        .collect()
}

fn assert_close(found: &[f32], expected: &[f32]) {
    assert!(
        found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 1e-4),
        "{found:?} for {expected:?}"
    );
}

#[test]
fn stored_checkpoints_give_the_features_of_transformers() {
    let fixture = with_stored();
    let mut stored = fixture.json("stored/features.json").remove(0);

    for name in ["dinov2", "dinov3", "convnextv2"] {
        let expected: [f32; 8] = serde_json::from_value(stored[name].take()).unwrap();
        assert_close(
            &features(&fixture, &format!("stored/{name}"), "stored/images", 8),
            &expected,
        );
    }
}

#[test]
fn pretrained_weights_distil_themselves_alike_on_one_device_and_on_two() {
    let fixture = with_stored();
    fixture.few_photographs();

    for name in testbed::Variants::asked_for().one_of(["dinov2", "dinov3", "convnextv2"]) {
        let [one, two] = ["cpu:1", "cpu:2"].map(|devices| {
            let options = BRIEF.replace("cpu:1", devices);
            let run = format!("{name}-{}", devices.replace(':', ""));
            let line = format!(
                "m2t train set --init stored/{name} {options} --world 4 --set clip_grad_norm=0.01 -o {run}"
            );
            fixture.expect(&line, 0, "the pretrained weights");
            fixture.run(&line, 0);
            fixture.expect(
                &format!("cat {run}/automatic.toml"),
                0,
                "self_distillation = true",
            );
            fixture.run(&format!("m2t checkpoint digest {run}"), 0)
        });
        assert_eq!(one, two);

        let other = fixture.run(
            &format!("m2t recipe set --init stored/{name} --set loss=infonce_student"),
            0,
        );
        assert!(
            other.contains("SimCLR") && !other.contains("self_distillation = true"),
            "{other}"
        );
    }
}

#[test]
fn the_network_of_the_weights_decides_what_a_student_may_drop() {
    let fixture = with_stored();
    fixture.few_photographs();
    let tokens = "--set drop_tokens=[0.5,0]";
    let branches = "--set drop_path=0.1 --set loss=infonce_student";

    let line = format!("m2t train set --init stored/dinov2 {BRIEF} {tokens} -o out");
    fixture.run(&line, 0);
    fixture.expect("m2t recipe out", 0, "drop_tokens = [0.5, 0.0]");

    let recipe = "m2t recipe set -d cpu:1";
    fixture.run(&format!("{recipe} --init stored/convnextv2 {branches}"), 0);
    fixture.expect(&format!("{recipe} {branches}"), 2, "needs a ViT or a ConvNeXt");
    for network in ["", "--init stored/convnextv2"] {
        let line = format!("{recipe} {network} {tokens}");
        fixture.expect(&line, 2, "needs a built-in or pretrained ViT");
    }
}

#[test]
fn a_named_size_trains_from_random_weights() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();

    for arch in testbed::Variants::asked_for().one_of(["vit_tiny", "convnext_atto", "convnextv2_atto"]) {
        let line =
            format!("m2t train set {BRIEF} --set arch={arch} --set pixels=32 --set hidden_dim=32 -o {arch}");
        fixture.expect(&line, 0, "random initialisation");
        fixture.run(&format!("m2t export {arch} --format timm --to {arch}-timm"), 0);

        let [own, exported] =
            ["", "-timm"].map(|ending| features(&fixture, &format!("{arch}{ending}"), "set/val", 192));
        assert_close(&exported, &own);

        let again = format!("m2t recipe set --init {arch}-timm --set arch=");
        fixture.run(&format!("{again}{arch}"), 0);
        fixture.expect(&format!("{again}convnext_nano"), 2, "cannot change the network");
    }
}

#[test]
fn a_stored_run_gives_its_source_back() {
    let fixture = CommandFixture::new();
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/released/source-1");
    crate::fixture::succeed(fixture.command("cp -r").args([stored, "stored"]));
    fixture.run("m2t export stored/run --like-source --to back.safetensors", 0);

    let [found, expected] = ["back.safetensors", "stored/vit.safetensors"].map(|name| {
        let bytes = std::fs::read(fixture.path(name)).unwrap();
        let n_header = u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
        let (header, tensors) = bytes[8..].split_at(n_header);
        let mut header: serde_json::Value = serde_json::from_slice(header).unwrap();
        header.as_object_mut().unwrap().remove("__metadata__");
        (header, tensors.to_vec())
    });
    assert_eq!(found, expected);

    // A mirror keeps the records.
    let records = m2t_run_files::record_names(&fixture.path("stored/run")).unwrap();
    assert!(records.iter().any(|name| name.starts_with("source-")));
}

#[test]
fn deciding_a_recipe_loads_libtorch_at_most_once() {
    let fixture = with_stored();
    fixture.few_photographs();
    std::fs::create_dir(fixture.path("loads")).unwrap();

    // The loader writes a file for each process. With named devices, only the plan's trial step needs libtorch.
    let mut recipe =
        fixture.command("m2t recipe set -d cpu:1 --init stored/convnextv2 --distill stored/dinov2");
    recipe.env("LD_DEBUG", "files");
    crate::fixture::succeed(recipe.env("LD_DEBUG_OUTPUT", fixture.path("loads/process")));

    let logs = std::fs::read_dir(fixture.path("loads")).unwrap();
    let logs = Vec::from_iter(logs.map(|log| std::fs::read_to_string(log.unwrap().path()).unwrap()));
    assert_eq!(
        logs.len(),
        2,
        "m2t reads the models itself, and starts only the trial step"
    );
    assert!(logs.iter().filter(|log| log.contains("libtorch_cpu")).count() <= 1);
}
