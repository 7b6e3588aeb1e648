//! The benchmarks' races are fair only while the peers' scripts have the network and the settings of m2t's side.

use testbed::ClusterSettings;

use crate::fixture::{CommandFixture, succeed};
use crate::python::together;

/// The race's settings, with the fixed views of `clients/peers.py`.
const SAME_AS_LIGHTLY: &str = r#"
base = "lightly_cifar10"
channels = 4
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
fn peers_have_the_network_the_settings_and_the_losses_of_m2t() {
    let fixture = CommandFixture::new();
    let Some(mut client) = together(&fixture, "torch") else {
        return;
    };
    fixture.write("same.toml", SAME_AS_LIGHTLY);
    fixture.write(
        "race.toml",
        &ClusterSettings::endless(fixture.folder.path()).experiment,
    );
    fixture.run(
        "m2t train -f race.toml --data photographs/train -d cpu:1 --listen 127.0.0.1:0 --set steps=1 -o race",
        0,
    );
    succeed(client.args([
        "--",
        ".",
        concat!(env!("CARGO_MANIFEST_DIR"), "/clients/peers.py"),
    ]));
}
