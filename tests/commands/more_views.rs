//! Runs with small and cutout views, from the command line to their exports.

use m2t_common::records::journal::JournalRecord;
use m2t_run_files::journal::{JOURNAL, STATE, read_whole};
use safetensors::SafeTensors;
use testbed::Variants;

use crate::fixture::{BRIEF, CommandFixture, NARROW, succeed};

const PRESET: &str =
    "-f mulan_resnet50 --world 1 --set arch=resnet18 --set projector_layers=3 --set warmup_epochs=0";

const CHECK_EXPORTS: &str = r#"
import m2t, onnxruntime, torch

images = torch.randn(3, 3, 32, 32)
encoder = m2t.load_encoder("projector.safetensors").eval()
assert len(encoder.fc) == 5, encoder.fc
session = onnxruntime.InferenceSession("projector.onnx")
[found] = session.run(None, {session.get_inputs()[0].name: images.numpy()})
torch.testing.assert_close(torch.from_numpy(found), encoder(images).detach(), rtol=1e-3, atol=1e-4)
"#;

const TRAIN_MODULE: &str = r#"
import json, m2t
from torch import nn

module = nn.Sequential(nn.Conv2d(3, 8, 3, 2), nn.BatchNorm2d(8), nn.ReLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten())
keys = {"pixels": 64, "steps": 2, "hidden_dim": 16, "run.evaluate": "off", "run.measured_images": 0}
for output, more, small in [("chosen", {}, 32), ("given", {"views.small": 2, "views.small_pixels": 24}, 24)]:
    # The second call finds the finished run, whose file it must write again.
    for _ in range(2):
        m2t.train("set", init=module, random_weights=True, output=output, batch_size=8, devices="cpu:1",
                  set=keys | more, arguments=["--listen", "127.0.0.1:0"], progress=False)
    views = json.load(open(f"{output}/recipe.json"))["views"]
    assert views["small"] > 0 and views["small_pixels"] == small, views
"#;

const TRAIN_MODULE_ON_TWO_DEVICES: &str = r#"
import sys, m2t
from torch import nn

module = nn.Sequential(nn.Conv2d(3, 8, 3, 2), nn.BatchNorm2d(8), nn.ReLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten())
pairs = (key.split("=") for key in sys.argv[2:])
keys = {key: int(value) if value.isdigit() else value for key, value in pairs}
m2t.train("set", init=module, output=sys.argv[1], batch_size=8, devices="cpu:2", set=keys,
          arguments=["--world", "2", "--listen", "127.0.0.1:0"], progress=False)
"#;

fn with_finished_preset() -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.run(
        &format!("m2t train --data set {PRESET} {BRIEF} {NARROW} -o first"),
        0,
    );
    fixture
}

fn state(fixture: &CommandFixture, source: &str) -> Vec<u8> {
    fixture.run(
        &format!("m2t export {source} --what all --to state.safetensors"),
        0,
    );
    std::fs::read(fixture.path("state.safetensors")).unwrap()
}

#[test]
fn a_continued_run_keeps_its_views_and_every_predictor() {
    let fixture = with_finished_preset();
    fixture.run(
        &format!("m2t train set {BRIEF} --init first#continue -o second"),
        0,
    );

    let [first, second] =
        ["first", "second"].map(|run| fixture.json(&format!("{run}/recipe.json")).remove(0));
    for key in [
        "/arch",
        "/channels",
        "/hidden_dim",
        "/low_dim",
        "/projector_layers",
        "/views",
        "/weight_decay_on",
    ] {
        assert_eq!(first.pointer(key).unwrap(), second.pointer(key).unwrap(), "{key}");
    }

    let states = ["first", "second/checkpoints/step-000000000"].map(|source| state(&fixture, source));
    let [end, start] = states
        .each_ref()
        .map(|bytes| SafeTensors::deserialize(bytes).unwrap());
    for name in [
        "fc.middle.0",
        "fc.4",
        "fc.predictors.small.4",
        "fc.predictors.cutout.7",
    ] {
        let name = format!("student.{name}.weight");
        assert!(
            start.tensor(&name).unwrap() == end.tensor(&name).unwrap(),
            "{name}"
        );
    }

    // The first drops two predictors, and the second begins with two new ones.
    let two = "--set views.small=0 --set views.cutout=0";
    fixture.run(
        &format!("m2t train set {BRIEF} --init second#continue {two} -o third"),
        0,
    );
    fixture.run(
        &format!("m2t train set {BRIEF} --init third#continue --set views.small=1 -o fourth"),
        0,
    );
}

#[test]
fn every_export_works_and_keeps_a_projector_of_three_layers() {
    let fixture = with_finished_preset();
    for options in [
        "--to encoder.pth",
        "--to all.pth --what all",
        "--to projector.safetensors --projector",
        "--to projector.onnx --projector",
    ] {
        fixture.run(&format!("m2t export first {options}"), 0);
    }
    fixture.run("m2t import all.pth -o imported", 0);
    let digests = ["first", "imported"].map(|run| fixture.run(&format!("m2t-trainer digest {run}"), 0));
    assert_eq!(digests[0], digests[1]);

    fixture.write("check.py", CHECK_EXPORTS);
    if let Some(mut python) = fixture.python("check.py") {
        succeed(&mut python);
    }
}

#[test]
fn every_family_trains_with_all_kinds_of_views() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let networks = [
        "--set arch=vit_tiny --set drop_path=0.1 --set drop_tokens=[0.5,0]",
        "--set arch=mobilenet_v3_small",
        "--set arch=convnext_atto",
    ];
    let cases = itertools::iproduct!(networks, ["distance", "infonce", "infonce_student"]);

    for (number, (network, loss)) in Variants::asked_for().one_of(cases).into_iter().enumerate() {
        let keys =
            format!("{network} --set loss={loss} --set pixels=32 --set hidden_dim=16 --set run.evaluate=off");
        let line =
            format!("m2t train set {BRIEF} {keys} --set views.small=2 --set views.cutout=1 -o run{number}");
        fixture.expect(&line, 0, "and 1 cutout view of 32 pixels");

        let metrics = fixture.json(&format!("run{number}/metrics.jsonl"));
        assert!(metrics[2]["gradient_norm"].as_f64().unwrap() > 0.0, "{keys}");
    }
}

#[test]
fn a_module_gets_a_graph_for_its_small_views() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.write("module.py", TRAIN_MODULE);
    if let Some(mut python) = fixture.python("module.py") {
        succeed(&mut python);
    }
}

/// The stored run stopped after two of its four steps. Its learning rate is small.
#[test]
fn a_stored_run_continues_with_all_its_heads() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/released/views-1");
    succeed(fixture.command("cp -r").args([stored, "run"]));

    let before = state(&fixture, "run");
    fixture.run(
        "m2t train -f run/views.toml --data set/train -d cpu:1 --listen 127.0.0.1:0 -o run",
        0,
    );
    let after = state(&fixture, "run");
    assert_eq!(fixture.json("run/metrics.jsonl").len(), 2);

    for name in ["fc.middle.0", "fc.predictors.small.4", "fc.predictors.cutout.7"] {
        let [old, new] = [&before, &after].map(|bytes| {
            let file = SafeTensors::deserialize(bytes).unwrap();
            let tensor = file.tensor(&format!("student.{name}.weight")).unwrap();
            Vec::from_iter(
                tensor
                    .data()
                    .as_chunks()
                    .0
                    .iter()
                    .copied()
                    .map(f32::from_le_bytes),
            )
        });
        let changes = old.iter().zip(new).map(|(old, new)| (new - old).abs());
        let largest = changes.fold(0.0, f32::max);
        assert!(largest > 0.0 && largest < 0.001, "{name}: {largest}");
    }
}

#[test]
fn every_kind_of_views_trains_from_every_kind_of_start_on_two_devices() {
    let small = "views.small=2 views.small_pixels=16";
    let views = [
        format!("{small} views.cutout=1"),
        small.to_owned(),
        "views.small=0 views.cutout=1".to_owned(),
        "views.small=0".to_owned(),
    ];
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.write("module.py", TRAIN_MODULE_ON_TWO_DEVICES);
    fixture.run(&format!("m2t train set {BRIEF} {NARROW} -o source"), 0);
    fixture.run("m2t export source --to encoder.safetensors", 0);

    for (number, views) in Variants::asked_for().one_of(views).into_iter().enumerate() {
        let keys = format!(
            "{views} pixels=32 hidden_dim=32 steps=2 frozen_steps=0 threads_per_device=1 run.verify_every=1 run.evaluate=off \
             run.measured_images=0"
        );
        let sets = keys.replace(' ', " --set ");
        let assert_verified = |run: &str| {
            let journal = read_whole(&fixture.path(run).join(STATE).join(JOURNAL)).unwrap();
            let is_verified = |record: &JournalRecord| matches!(record, JournalRecord::Verified { .. });
            assert!(journal.iter().any(is_verified), "{run} with {views}");
        };

        for (start, options) in [
            ("random", "--set channels=4"),
            ("weights", "--init encoder.safetensors"),
            ("continued", "--init source#continue"),
        ] {
            let run = format!("{start}{number}");
            let machine = "-d cpu:2 --world 2 -b 8 --listen 127.0.0.1:0";
            fixture.run(
                &format!("m2t train set {machine} --set {sets} {options} -o {run}"),
                0,
            );
            assert_verified(&run);
        }
        if let Some(mut python) = fixture.python("module.py") {
            let run = format!("module{number}");
            succeed(python.arg(&run).args(keys.split(' ')));
            assert_verified(&run);
        }
    }
}
