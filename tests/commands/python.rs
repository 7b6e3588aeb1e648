//! The Python module, its wheel, and the libraries that open exports, through the clients in `tests/clients/`.

use std::path::Path;

use crate::fixture::CommandFixture;

#[test]
fn the_python_module_trains_follows_stops_and_embeds() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "module.py", &[]);
}

#[test]
fn onnxruntime_timm_and_transformers_compute_the_trainers_features() {
    client(&CommandFixture::new(), "exports.py", &[]);
}

#[test]
fn a_clone_builds_a_wheel_with_module_programs_and_description() {
    let clone = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let arguments = [clone, env!("CARGO_PKG_VERSION")];
    client(&CommandFixture::new(), "wheel_of_clone.py", &arguments);
}

/// Runs a copy of a client beside the module, so that it can import it.
fn client(fixture: &CommandFixture, name: &str, arguments: &[&str]) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients").join(name);
    std::fs::copy(script, fixture.path(name)).unwrap();
    let Some(mut client) = fixture.python(name) else {
        return;
    };
    let output = client.args(arguments).output().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{said}");
}
