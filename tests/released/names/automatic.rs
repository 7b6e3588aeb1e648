//! What only `m2t train DATA --init WEIGHTS --mirror URL` writes: files, their fields, objects and metrics.

use testbed::{S3, wait_for};

use super::Names;
use super::outputs::{add_fields, add_metrics, ask, page_of};
use crate::folder::{Folder, HERE_ONLY};

pub(super) fn list(s3: &S3) -> Names {
    let mut folder = Folder::of_oldest_release();
    folder.variables = s3.environment();
    let mut train = folder.start(&format!(
        "m2t train data/train --init encoder.safetensors --output outputs/run --mirror {} {HERE_ONLY} \
         --epochs 10000 --batch-size 12 --set hidden_dim=16 --set threads_per_device=1",
        s3.url("run")
    ));
    let page = page_of(&train);
    let mut names = Names::new();
    wait_for("a checkpoint in the mirror", || {
        std::thread::sleep(std::time::Duration::from_millis(50));
        let (_, metrics) = ask(&folder, &page, "GET /metrics");
        add_metrics(&metrics, &mut names);
        // The imported checkpoint may be there before any machine has read the data.
        let has_trained = folder.path("outputs/run/ledger.json").exists();
        (has_trained && metrics.contains("\nm2t_mirror_step ")).then_some(())
    });
    names.retain(|name| name.contains("m2t_mirror"));
    folder.run("m2t stop --coordinator outputs/run");
    train.expect_exit(4);

    for file in ["init.json", "imported.json"] {
        let document = folder.read(&format!("outputs/run/{file}")).parse().unwrap();
        add_fields(&format!("json {file} "), &document, &mut names);
    }
    let recipe = folder.json("m2t recipe outputs/run/automatic.toml --json");
    assert!(recipe.is_object(), "automatic.toml is an experiment file");
    let head: serde_json::Value = serde_json::from_slice(&s3.get("run/mirror.json")).unwrap();
    add_fields("json mirror.json .format", &head["format"], &mut names);
    let mirrored = head["snapshot"]["files"].as_object().unwrap().keys();
    names.extend(mirrored.map(|file| format!("mirrored {}", without_numbers(file))));
    let objects = s3.list("run");
    names.extend(
        objects
            .iter()
            .map(|name| format!("object {}", without_numbers(name))),
    );
    let files = folder.files("outputs/run");
    let visible = files
        .iter()
        .filter(|file| !file.starts_with('.') && !file.contains("/."));
    names.extend(visible.map(|file| format!("file {}", without_numbers(file))));
    names
}

/// Replaces steps and hashes by an asterisk.
fn without_numbers(path: &str) -> String {
    let is_number = |word: &&str| word.len() > 8 && word.chars().all(|c| c.is_ascii_hexdigit());
    let number = path.split(['/', '-', '.']).find(is_number);
    number.map_or_else(|| path.to_owned(), |number| path.replace(number, "*"))
}
