//! The Python module and its wheel with the real programs, through the scripts in `tests/clients/`.
//!
//! What needs no run is in `worker/trainer/tests/clients/`, where a command starts no process.

use std::path::Path;
use std::process::Command;

use crate::fixture::{CommandFixture, Parent, TINY, succeed};

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");

#[test]
fn the_python_module_trains_follows_stops_and_embeds() {
    run_clients(
        "torchvision",
        &["module.py", "resident.py", "notebook.py", "own_loss.py"],
    );
}

#[test]
fn doubtful_data_and_defective_encoders_are_reported_by_every_use() {
    run_clients("torchvision", &["data_forms.py", "states.py"]);
}

#[test]
fn models_of_other_libraries_train_teach_resume_and_classify() {
    let scripts = [
        "backbones.py",
        "any_teacher.py",
        "resuming.py",
        "distill.py",
        "classes.py",
    ];
    run_clients("timm", &scripts);
}

#[test]
fn a_clone_builds_a_wheel_with_module_programs_and_description() {
    let fixture = CommandFixture::new();
    if let Some(mut client) = fixture.python(&format!("{CLIENTS}/wheel_of_clone.py")) {
        succeed(client.args([
            concat!(env!("CARGO_MANIFEST_DIR"), "/.."),
            env!("CARGO_PKG_VERSION"),
        ]));
    }
}

mod soak {
    #[test]
    fn the_same_call_resumes_a_run_after_any_event() {
        super::run_clients("torch", &["resuming.py all"]);
    }
}

/// Returns the command that imports `modules` once, and then runs the scripts of its further arguments.
pub(crate) fn together(fixture: &CommandFixture, modules: &str) -> Option<Command> {
    let mut command = fixture.python(&format!("{CLIENTS}/together.py"))?;
    command.args(modules.split(' '));
    Some(command)
}

/// Runs each script in a folder of its own, which has photographs in `set`, `tiny.toml`, and a finished `run`.
fn run_clients(modules: &str, scripts: &[&str]) {
    let fixture = CommandFixture::new();
    let Some(mut command) = together(&fixture, modules) else {
        return;
    };
    fixture.few_photographs();

    for line in scripts {
        let mut words = line.split(' ');
        let script = Path::new(CLIENTS).join(words.next().unwrap());
        let folder = format!("of-{}", script.file_stem().unwrap().display());
        // The scripts compare with features at this size.
        fixture.write(
            &format!("{folder}/tiny.toml"),
            &TINY.replace("pixels = 16", "pixels = 32"),
        );
        succeed(&mut fixture.command(&format!("cp -r set {folder}")));
        fixture.copy_parent(Parent::Plain, &format!("{folder}/run"));
        command.args(["--", &folder]).arg(script).args(words);
    }
    assert!(command.status().unwrap().success(), "a script has failed");
}
