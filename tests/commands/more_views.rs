//! Runs with small and cutout views, from the command line to their exports.

use m2t_common::records::journal::JournalRecord;
use m2t_run_files::journal::{JOURNAL, STATE, read_whole};
use safetensors::SafeTensors;

use crate::continuation::state;
use crate::fixture::{BRIEF, CommandFixture, Parent, TRAIN_HERE, succeed};

const CLIENT: &str = r#"
import json, m2t, onnxruntime, torch
from torch import nn

encoder = m2t.load_encoder("projector.safetensors").eval()
assert len(encoder.fc) == 5, encoder.fc
session = onnxruntime.InferenceSession("projector.onnx")
images = torch.randn(3, 3, 32, 32)
[found] = session.run(None, {session.get_inputs()[0].name: images.numpy()})
torch.testing.assert_close(torch.from_numpy(found), encoder(images).detach(), rtol=1e-3, atol=1e-4)

module = nn.Sequential(nn.Conv2d(3, 8, 3, 2), nn.BatchNorm2d(8), nn.ReLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten())
keys = {"pixels": 64, "steps": 2, "hidden_dim": 16, "run.evaluate": "off", "run.measured_images": 0}
# The second call finds the finished run, whose file it must write again.
for _ in range(2):
    m2t.train("set", init=module, random_weights=True, output="module", batch_size=8, devices="cpu:1",
              set=keys, arguments=["--listen", "127.0.0.1:0"], progress=False)
views = json.load(open("module/recipe.json"))["views"]
assert views["small"] > 0 and views["small_pixels"] == 32, views
"#;

/// The stored run has five views and a projector of three layers. It stopped after two of its four steps, at a small learning rate.
fn with_stored_run() -> CommandFixture {
    CommandFixture::with_stored("views-1", "run")
}

#[test]
fn python_loads_a_projector_of_three_layers_and_a_module_gets_a_graph_for_its_small_views() {
    let fixture = with_stored_run();
    for format in ["safetensors", "onnx"] {
        fixture.run(&format!("m2t export run --to projector.{format} --projector"), 0);
    }
    fixture.write("client.py", CLIENT);
    if let Some(mut python) = fixture.python("client.py") {
        succeed(&mut python);
    }
}

#[test]
fn a_stored_run_continues_with_all_its_heads_and_survives_an_export() {
    let fixture = with_stored_run();
    let before = state(&fixture, "run");
    fixture.run(
        &format!("{TRAIN_HERE} -f run/views.toml --data set/train -o run"),
        0,
    );
    let after = state(&fixture, "run");
    assert_eq!(fixture.n_steps("run"), 2);

    for name in ["fc.middle.0", "fc.predictors.small.4", "fc.predictors.cutout.7"] {
        let [old, new] = [&before, &after].map(|bytes| {
            let file = SafeTensors::deserialize(bytes).unwrap();
            let bytes = file.tensor(&format!("student.{name}.weight")).unwrap().data();
            Vec::from_iter(bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes))
        });
        let changes = old.iter().zip(new).map(|(old, new)| (new - old).abs());
        let largest = changes.fold(0.0, f32::max);
        assert!(largest > 0.0 && largest < 0.001, "{name}: {largest}");
    }

    fixture.run("m2t export run --to all.pth --what all", 0);
    fixture.run("m2t import all.pth -o imported", 0);
    assert_eq!(fixture.digest("imported"), fixture.digest("run"));
}

#[test]
fn two_devices_verify_a_continued_run_with_new_predictors() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "source");
    let sets = "views.small=2 views.small_pixels=8 views.cutout=1 run.verify_every=1 run.evaluate=off"
        .replace(' ', " --set ");
    let line = format!("m2t train set {BRIEF} -d cpu:2 --world 2 --set {sets} --init source#continue -o run");
    fixture.expect(&line, 0, "and 1 cutout view of 16 pixels");

    let journal = read_whole(&fixture.path("run").join(STATE).join(JOURNAL)).unwrap();
    assert!(
        journal
            .iter()
            .any(|record| matches!(record, JournalRecord::Verified { .. }))
    );
}
