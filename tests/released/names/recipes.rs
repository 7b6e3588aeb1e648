//! Recipe keys with their defaults, what each preset changes, and the values that keys take.

use serde_json::Value;

use super::Names;
use crate::folder::Folder;
use crate::root;

const BASE: &str = "8x_v100_100e";
/// What `m2t eval` adds to the preset of a linear head.
const ENCODER: &str = "--set linear.digest=\"abc\" --set linear.classes=10 --set run.encoder=\"encoder\"";

pub(super) fn list(folder: &Folder) -> Names {
    let keys = |preset: &str| folder.json(&format!("m2t recipe {preset} --json"))["keys"].take();
    let base = keys(BASE);
    let mut names = Names::new();
    for (key, entry) in base.as_object().unwrap() {
        names.insert(format!("key {key} = {}", entry["value"]));
    }
    let published = folder.json("m2t recipe --json");
    let published = published.as_array().unwrap().iter().filter_map(Value::as_str);
    let others = [
        "momentum2_teacher",
        "demo",
        "clothing_demo",
        "linear_byol",
        "linear_moco",
    ];
    for preset in published.chain(others) {
        let more = if preset.starts_with("linear_") {
            ENCODER
        } else {
            ""
        };
        names.insert(format!("preset {preset}"));
        for (key, entry) in keys(&format!("{preset} {more}")).as_object().unwrap() {
            if entry["value"] != base[key]["value"] {
                names.insert(format!("preset {preset} {key} = {}", entry["value"]));
            }
        }
    }
    let settings = documented_settings().into_iter();
    names.extend(settings.filter(|name| is_accepted(folder, name)));
    names
}

/// Tries the value of a key.
pub(super) fn is_accepted(folder: &Folder, name: &str) -> bool {
    let Some(setting) = name.strip_prefix("setting ") else {
        return false;
    };
    let answer = folder
        .command(&format!("m2t recipe {BASE} --set {setting}"))
        .output();
    answer.unwrap().status.success()
}

/// Returns the words and the bounds in the manual's column of valid values.
fn documented_settings() -> Vec<String> {
    let page = std::fs::read_to_string(root().join("docs/recipe.md")).unwrap();
    let mut settings = vec!["setting steps=1000000".to_owned()];
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let [_, key, _, valid, ..] = row.split('|').collect::<Vec<_>>()[..] else {
            continue;
        };
        let key = key.trim().trim_matches('`');
        let words = valid.split([' ', ',', '`']);
        let values = words.filter(|word| word.starts_with('"') || word.parse::<f64>().is_ok());
        settings.extend(values.map(|value| format!("setting {key}={value}")));
    }
    settings
}
