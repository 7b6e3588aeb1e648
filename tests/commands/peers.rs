//! The benchmarks' races are fair only while the peers' scripts have the network and the settings of m2t's side.

use std::path::Path;

use testbed::ClusterSettings;

use crate::fixture::{CommandFixture, succeed};

/// The race's settings, with the fixed views of `lightly_steps.py`.
const SAME_AS_LIGHTLY: &str = r#"
base = "lightly_cifar10"
channels = 4
steps = 4
dtype = "float64"

[augment]
crop_area = [1.0, 1.0]
crop_ratio = [1.0, 1.0]
jitter_p = 0.0
grayscale_p = 0.0
flip_p = 0.0
solarize_p = [0.0, 1.0]
mean = [0.0, 0.0, 0.0]
std = [1.0, 1.0, 1.0]

[run]
evaluate = "off"
on_collapse = "warn"
"#;

#[test]
fn peers_get_the_network_and_the_settings_of_m2t() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/peers.py");
    let Some(mut client) = testbed::python(&script) else {
        return;
    };
    let fixture = CommandFixture::new();
    fixture.write(
        "race.toml",
        &ClusterSettings::endless(fixture.folder.path()).experiment,
    );
    let train = "m2t train --data photographs/train --listen 127.0.0.1:0 --set steps=1";
    fixture.run(&format!("{train} -f race.toml"), 0);
    fixture.run(
        &format!("{train} -f lightly_cifar10 --set channels=4 --set run.evaluate=off"),
        0,
    );
    client.arg(fixture.path("outputs/lightly_cifar10/recipe.json"));
    client.arg(fixture.path("outputs/race/checkpoints/step-000000001/state.safetensors"));
    succeed(&mut client);
}

#[test]
fn with_the_same_weights_and_batches_the_losses_are_lightlys() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/lightly_steps.py");
    let Some(mut lightly) = testbed::python(&script) else {
        return;
    };
    let fixture = CommandFixture::new();
    let [losses, _] = succeed(lightly.arg("4").current_dir(fixture.folder.path()));
    let theirs: Vec<f64> = serde_json::from_str(&losses).unwrap();

    fixture.write("same.toml", SAME_AS_LIGHTLY);
    fixture.run(
        "m2t import lightly.safetensors --to same -f same.toml --data batch",
        0,
    );
    fixture.run(
        "m2t train --data batch --output same -f same.toml --listen 127.0.0.1:0",
        0,
    );
    let ours = fixture.json("same/metrics.jsonl");
    assert_eq!([ours.len(), theirs.len()], [4, 4]);
    for (line, theirs) in ours.iter().zip(theirs) {
        let loss = line["loss"].as_f64().unwrap();
        assert!((loss - theirs).abs() < 1e-7, "lightly has {theirs}: {line}");
    }
}
