//! ViTs and ConvNeXts by name. `python.rs` compares them with their libraries.

use crate::fixture::{BRIEF, CommandFixture, succeed};

#[test]
fn pretrained_weights_distil_themselves_and_decide_what_a_student_may_drop() {
    let fixture = CommandFixture::with_stored("network-1", "stored");
    let tokens = "--set drop_tokens=[0.5,0]";
    let line = format!("m2t train set --init stored/dinov2 {BRIEF} {tokens} --world 2 -o run");
    fixture.expect(&line, 0, "the pretrained weights");
    fixture.expect(&line, 0, "finished at step 3");
    fixture.expect("cat run/automatic.toml", 0, "own_teacher");
    fixture.expect("m2t recipe run", 0, "drop_tokens = [0.5, 0.0]");

    fixture.fake_trainers();
    let recipe = "m2t recipe set -d cpu:1";
    let convnext = format!("{recipe} --init stored/convnextv2");
    let branches = "--set drop_path=0.1 --set loss=infonce_student";
    let said = fixture.run(&format!("{convnext} {branches}"), 0);
    assert!(said.contains("SimCLR") && !said.contains("own_teacher"), "{said}");

    for (line, keys, reason) in [
        (recipe, branches, "needs a ViT or a ConvNeXt"),
        (recipe, tokens, "needs a built-in or pretrained ViT"),
        (&convnext, tokens, "needs a built-in or pretrained ViT"),
        (&convnext, "--set arch=convnext_nano", "cannot change the network"),
    ] {
        fixture.expect(&format!("{line} {keys}"), 2, reason);
    }
}

#[test]
fn a_stored_run_gives_its_source_back() {
    let fixture = CommandFixture::with_stored("source-1", "stored");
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
    let fixture = CommandFixture::with_stored("network-1", "stored");
    std::fs::create_dir(fixture.path("loads")).unwrap();

    // The loader writes a file for each process. With named devices, only the plan's trial step needs libtorch.
    let mut recipe =
        fixture.command("m2t recipe set -d cpu:1 --init stored/convnextv2 --distill stored/dinov2");
    recipe.env("LD_DEBUG", "files");
    succeed(recipe.env("LD_DEBUG_OUTPUT", fixture.path("loads/process")));

    let logs = std::fs::read_dir(fixture.path("loads")).unwrap();
    let logs = Vec::from_iter(logs.map(|log| std::fs::read_to_string(log.unwrap().path()).unwrap()));
    assert_eq!(
        logs.len(),
        2,
        "m2t reads the models itself, and starts only the trial step"
    );
    assert!(logs.iter().filter(|log| log.contains("libtorch_cpu")).count() <= 1);
}
