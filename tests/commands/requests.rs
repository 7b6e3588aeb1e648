//! All commands that describe a run take the same options, and mean the same by them.

use std::collections::BTreeMap;

use serde_json::Value;
use testbed::Process;

use crate::fixture::{CommandFixture, TRAIN_HERE, listening_on, succeed};

/// Returns the keys that `m2t recipe` prints, without their origins.
fn recipe(fixture: &CommandFixture, arguments: &str) -> BTreeMap<String, Value> {
    let [json, _] = succeed(&mut fixture.command(&format!("m2t recipe {arguments} --json")));
    let json: Value = json.parse().unwrap();
    let keys = json["keys"].as_object().unwrap().iter();
    BTreeMap::from_iter(keys.map(|(key, entry)| (key.clone(), entry["value"].clone())))
}

#[test]
fn train_recipe_launch_and_the_coordinator_decide_the_same_recipe() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.fake_trainers();
    fixture.write("hosts", "node\n");
    let options = "-f tiny.toml --data set/train -b 8 --epochs 1 --lr 1e-3 --seed 7 --set seed=1 --world 1 --val set/val --elastic";

    fixture.run(&format!("{TRAIN_HERE} {options} -o train"), 0);
    let trained = recipe(&fixture, "train");
    let keys = [
        "batch",
        "epochs",
        "lr256",
        "seed",
        "world",
        "run.evaluate",
        "run.elastic",
    ];
    assert_eq!(
        keys.map(|key| trained[key].to_string()).join(" "),
        r#"8 1 0.001 7 1 "light" true"#
    );
    assert_eq!(recipe(&fixture, &format!("{options} -d cpu:1")), trained);

    let options = format!("{options} --listen 127.0.0.1:0");
    let plan = fixture.run(&format!("m2t launch hosts {options} -o launched --dry-run"), 0);
    let launched = plan.lines().find_map(|line| line.strip_prefix("  runs      "));
    for (command, output) in [
        (format!("m2t-coordinator {options} --expn x"), "outputs/x"),
        (format!("env -C / {}", launched.unwrap()), "launched"),
    ] {
        let mut shell = fixture.command("sh -c");
        listening_on(&Process::start(&command, shell.arg(format!("exec {command}"))));
        assert_eq!(recipe(&fixture, output), trained, "{command}");
    }
}

#[test]
fn the_help_states_the_length_of_the_default_recipe() {
    let fixture = CommandFixture::new();
    let epochs = &recipe(&fixture, "--data data -d cpu:1")["epochs"];
    fixture.expect("m2t train --help", 0, &format!("a ResNet-50 for {epochs} epochs"));
}
