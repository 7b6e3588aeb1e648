//! All commands that describe a run take the same options, and mean the same by them.

use std::collections::BTreeMap;

use serde_json::Value;
use testbed::{Binaries, Process};

use crate::fixture::{CommandFixture, NARROW, listening_on, succeed};

const HERE: &str = "--listen 127.0.0.1:0";

/// Returns the keys that `m2t recipe` prints, without their origins.
fn recipe(fixture: &CommandFixture, arguments: &str) -> BTreeMap<String, Value> {
    let [json, _] = succeed(&mut fixture.command(&format!("m2t recipe {arguments} --json")));
    let json: Value = serde_json::from_str(&json).unwrap();
    let keys = json["keys"].as_object().unwrap().iter();
    keys.map(|(key, entry)| (key.clone(), entry["value"].clone()))
        .collect()
}

/// Returns the recipe of the run in `output`, which the shell `command` starts.
fn started(fixture: &CommandFixture, command: &str, output: &str) -> BTreeMap<String, Value> {
    let mut shell = fixture.command("sh -c");
    listening_on(&Process::start(command, shell.arg(format!("exec {command}"))));
    recipe(fixture, output)
}

#[test]
fn train_recipe_launch_and_the_coordinator_decide_the_same_recipe() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.write("hosts", "node\n");

    // Each row has a key that shows its effect. The second begins with the result of the first.
    let table = [
        (
            "-b 8 --epochs 1 --lr 1e-3 --seed 7 --set seed=1 --world 1",
            "seed",
            Value::from(7),
        ),
        (
            "--init train-0 --distill train-0 --set low_dim=64 --set steps=1",
            "distill.pixels",
            Value::from(16),
        ),
        (
            "--val set/val --elastic --set steps=1",
            "run.evaluate",
            Value::from("light"),
        ),
    ];
    for (number, (options, key, value)) in table.into_iter().enumerate() {
        let options = format!("-f tiny.toml --data set/train {options}");
        fixture.run(
            &format!("m2t train {options} -d cpu:1 {HERE} -o train-{number}"),
            0,
        );
        let trained = recipe(&fixture, &format!("train-{number}"));
        assert_eq!(trained[key], value, "{options}");

        let printed = succeed(&mut fixture.command(&format!("m2t recipe {options} -d cpu:1")));
        fixture.write("preview.toml", &printed[0]);
        assert_eq!(recipe(&fixture, "preview.toml"), trained, "recipe {options}");

        let coordinator = format!("m2t-coordinator {options} {HERE} --expn {number}");
        let output = format!("outputs/{number}");
        assert_eq!(started(&fixture, &coordinator, &output), trained, "{coordinator}");

        let output = format!("launch-{number}");
        let plan = fixture.run(
            &format!("m2t launch hosts {options} {HERE} -o {output} --dry-run"),
            0,
        );
        let launched = plan.lines().find_map(|line| line.strip_prefix("  runs      "));
        let launched = format!("env -C / {}", launched.unwrap());
        assert_eq!(started(&fixture, &launched, &output), trained, "{launched}");
    }

    // A folder without other programs shows that m2t reads weights in its own process.
    std::fs::copy(Binaries::get().path("m2t"), fixture.path("alone")).unwrap();
    let preview = "./alone recipe -f demo --init train-0 --distill train-0";
    fixture.expect(preview, 0, "channels = 8");

    let checked = fixture.start("m2t doctor -f demo --data set/train --init missing.pth");
    checked.wait_for_text("--init: cannot read missing.pth");
    fixture.expect("m2t eval train-0 --init train-1", 2, "name the encoder as RUN");
}

#[test]
fn an_automatic_recipe_is_previewed_with_the_options_and_the_folder_of_train() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let options = format!("set -d cpu:1 -b 16 --epochs 1 --lr 0.5 --seed 7 --elastic {NARROW} -o run");

    let preview = recipe(&fixture, &options);
    assert_eq!((&preview["batch"], &preview["seed"]), (&16.into(), &7.into()));
    fixture.run(&format!("m2t train {options} {HERE}"), 0);
    assert_eq!(recipe(&fixture, "run/automatic.toml"), preview);
    assert_eq!(recipe(&fixture, &options), preview);
    fixture.expect("m2t recipe set -d cpu:1 -o run", 2, "began with batch = 16");
    fixture.expect(
        "m2t doctor set -d cpu:1 -b 12 --epochs 2",
        0,
        "8 steps of 12 images",
    );
}

#[test]
fn an_option_without_an_effect_is_refused() {
    let fixture = CommandFixture::new();
    for (line, words) in [
        ("m2t recipe demo --mirror s3://b/run", "so --mirror has no effect"),
        ("m2t recipe data --extend", "so --extend has no effect"),
        ("m2t doctor --min-devices 2", "so --min-devices has no effect"),
        (
            "m2t doctor data --start-devices 2",
            "so --start-devices has no effect",
        ),
        ("m2t doctor -f automatic", "depends on the training images"),
        ("m2t recipe --epochs 2", "need a recipe or training images"),
        ("m2t recipe data --data data", "both data and --data"),
        ("m2t recipe demo -f tiny.toml", "demo is not a folder"),
    ] {
        fixture.expect(line, 2, words);
    }
}

#[test]
fn the_help_states_the_length_of_the_default_recipe() {
    let fixture = CommandFixture::new();
    let epochs = &recipe(&fixture, "--data data -d cpu:1")["epochs"];
    fixture.expect("m2t train --help", 0, &format!("a ResNet-50 for {epochs} epochs"));
}
