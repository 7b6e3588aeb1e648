//! What commit 29c85ad did and 0.1.0 did not, so that the stored files of 0.1.0 cannot show it.

use std::fs;

use serde_json::Value;

use crate::folder::Folder;

const FILE_OF_TWO_RUNS: &str = "exps/arxiv/exp_128_2080ti/momentum2_teacher_100e_4096batch_16mm_exp.py";

#[test]
fn a_published_file_without_a_device_count_means_128_ranks() {
    let folder = Folder::of_oldest_release();
    let assumption = "is taken for the preset 128x_2080ti_100e (128 ranks); for 32x_v100_100e";
    let said = folder.run(&format!("m2t recipe {FILE_OF_TWO_RUNS}"));
    assert!(
        said.contains("world = 128 ") && said.contains(assumption),
        "{said}"
    );
    let said = folder.run(&format!("m2t recipe {FILE_OF_TWO_RUNS} --world 64"));
    assert!(
        said.contains("world = 64 ") && said.contains(assumption),
        "{said}"
    );
    let said = folder.run(&format!("m2t recipe {FILE_OF_TWO_RUNS} --world 32"));
    assert!(
        said.contains("# 32x_v100_100e") && !said.contains("is taken for"),
        "{said}"
    );
    let options = format!("{FILE_OF_TWO_RUNS} --data data/train --listen 127.0.0.1:0");
    // The images are fewer than a batch.
    let said = folder.exits(2, &format!("m2t train -b 4096 -f {options}"));
    assert!(said.contains(assumption) && said.contains("4096"), "{said}");
    let coordinator = folder.start(&format!("m2t-coordinator --experiment {options}"));
    coordinator.wait_for_text(assumption);
    coordinator.wait_for_text("listening on");
    let recipe: Value = folder
        .read("outputs/128x_2080ti_100e/recipe.json")
        .parse()
        .unwrap();
    assert_eq!(recipe["world"], 128);
}

#[test]
fn checkpoints_are_measured() {
    let folder = Folder::empty();
    let sets = "--set arch=resnet18 --set channels=8 --set hidden_dim=16";
    let answer = folder.json(&format!(
        "m2t-trainer measure-checkpoint measured --runs 2 {sets}"
    ));
    for field in ["save", "load", "stall", "copy"] {
        let seconds: Vec<f64> = answer[field]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(Value::as_f64)
            .collect();
        assert!(
            seconds.len() == 2 && seconds.iter().all(|&one| one > 0.0),
            "{answer}"
        );
    }
    let state = folder
        .path(answer["checkpoint"].as_str().unwrap())
        .join("state.safetensors");
    assert_eq!(answer["n_bytes"], fs::metadata(state).unwrap().len());
}
