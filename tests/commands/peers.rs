//! The benchmarks' races are fair only while the peers' scripts have the network and the settings of m2t's side.

use std::path::Path;

use testbed::ClusterSettings;

use crate::fixture::CommandFixture;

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
    let output = client.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
