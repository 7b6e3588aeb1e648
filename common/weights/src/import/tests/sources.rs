//! Folders, runs and the hub as sources, and what they state about the recipe.

use serde_json::json;

use super::*;
use crate::hub::tests::server::Hub;

const STATED: [&str; 5] = [
    "arch=resnet18",
    "channels=2",
    "stem=imagenet",
    "augment.mean=[0.5, 0.25, 0.125]",
    "augment.std=[0.5, 0.5, 0.5]",
];

fn described(source: &Path) -> Description {
    describe(&options(source, &["--describe"])).unwrap()
}

/// Returns the teacher's encoder in a state, with the statistics of rank 0.
fn teacher(state: &Snapshot) -> Tensors {
    let tensor = |name: &str| {
        let shared = state.tensors.get(&format!("teacher.{name}"));
        shared
            .unwrap_or_else(|| &state.tensors[&format!("rank0.teacher.{name}")])
            .clone()
    };
    encoder(0)
        .into_keys()
        .map(|name| (name.clone(), tensor(&name)))
        .collect()
}

#[test]
fn takes_weights_and_normalisation_from_a_models_folder() {
    let mean = [0.5, 0.25, 0.125];
    let std = [0.5; 3];
    for (name, config) in [
        (
            "config.json",
            json!({"architecture": "resnet18", "pretrained_cfg": {"mean": mean, "std": std}}),
        ),
        (
            "config.json",
            json!({"architecture": "resnet18", "num_features": 512, "mean": mean, "std": std}),
        ),
        (
            "preprocessor_config.json",
            json!({"image_mean": mean, "image_std": 0.5, "rescale_factor": 0.003_921_57}),
        ),
        (
            "preprocessor_config.json",
            json!({"image_mean": [127.5, 63.75, 31.875], "image_std": 127.5, "do_rescale": false}),
        ),
    ] {
        let folder = Folder::new();
        folder.write(&format!("model/{name}"), config.to_string());
        folder.write("model/pytorch_model.bin", flat_pth(&encoder(1), "{}"));
        imported(&folder.path("model"), &[]).assert_encoder(&encoder(1));
        let file = folder.write("model/model.safetensors", safetensors(&encoder(2)));
        let run = imported(&folder.path("model"), &[]);
        run.assert_encoder(&encoder(2));
        assert_eq!((run.recipe.augment.mean, run.recipe.augment.std), (mean, std));
        assert_eq!(Path::new(&run.record.source), folder.path("model"));
        let expected = Description {
            file: file.clone(),
            facts: Pretrained {
                blake3: run.record.blake3,
                start: run.recipe.history.unwrap().start.unwrap(),
                sets: STATED.map(str::to_owned).into(),
                ..Pretrained::default()
            },
            network: None,
        };
        assert_eq!(described(&folder.path("model")), expected);
        assert_eq!(described(&file), expected);
        imported(&file, &["--set", "augment.std=[1.0, 1.0, 1.0]"])
            .assert_said("the weights expect augment.mean");
    }
}

#[test]
fn knows_the_size_that_the_weights_were_made_for() {
    let timm = json!({"architecture": "resnet18", "pretrained_cfg": {"input_size": [3, 176, 176]}});
    let cropped = json!({"size": {"shortest_edge": 256}, "crop_size": {"height": 200, "width": 200}});
    let uncropped = json!({"size": {"height": 96, "width": 128}, "crop_size": 64, "do_center_crop": false});
    for (name, config, pixels) in [
        ("config.json", timm, Some(176)),
        ("preprocessor_config.json", json!({"size": 224}), Some(224)),
        ("preprocessor_config.json", cropped, Some(200)),
        ("preprocessor_config.json", uncropped, Some(96)),
        ("preprocessor_config.json", json!({"size": -1}), None),
    ] {
        let folder = Folder::new();
        folder.write(name, config.to_string());
        let file = folder.write("model.safetensors", safetensors(&encoder(1)));
        assert_eq!(described(&file).facts.pixels, pixels, "{config}");
        assert_eq!(imported(&file, &[]).record.pixels, pixels, "{config}");
    }
    let folder = Folder::new();
    let about = json!({"m2t_version": "0.1.0", "pixels": "48"}).to_string();
    let export = folder.write("export.pth", flat_pth(&encoder(1), &about));
    assert_eq!(described(&export).facts.pixels, Some(48));
}

#[test]
fn refuses_networks_that_only_have_the_shapes_of_a_resnet() {
    let folder = Folder::new();
    let file = folder.write("model/model.safetensors", safetensors(&encoder(1)));
    for (config, words) in [
        (
            json!({"model_type": "resnet", "downsample_in_bottleneck": true}),
            "downsample_in_bottleneck",
        ),
        (
            json!({"model_type": "resnet", "downsample_in_first_stage": true}),
            "downsample_in_first_stage",
        ),
        (
            json!({"model_type": "resnet", "hidden_act": "silu"}),
            "hidden_act = \"silu\"",
        ),
        (
            json!({"architecture": "resnetblur18", "num_features": 512}),
            "resnetblur18",
        ),
        (
            json!({"architecture": "resnet18", "model_args": {"output_stride": 8}}),
            "output_stride = 8",
        ),
        (
            json!({"model_type": "detr", "backbone": "resnet18", "dilation": true}),
            "dilation",
        ),
        (
            json!({"model_type": "detr", "backbone_config": {"model_type": "resnet", "hidden_act": "gelu"}}),
            "gelu",
        ),
    ] {
        folder.write("model/config.json", config.to_string());
        assert_refused(
            &folder.path("model"),
            &["--allow-missing", "--allow-extra"],
            words,
        );
        assert_refused(&file, &[], words);
    }
    folder.write("model/config.json", "{");
    assert_refused(&file, &[], "config.json is not valid JSON");
    for config in [
        json!({"model_type": "resnet", "layer_type": "basic", "downsample_in_bottleneck": true}),
        json!({"architecture": "resnet18", "model_args": {"drop_rate": 0.1}}),
        json!([1, 2]),
    ] {
        folder.write("model/config.json", config.to_string());
        imported(&file, &[]).assert_encoder(&encoder(1));
    }
}

#[test]
fn takes_the_teachers_encoder_of_a_runs_newest_checkpoint() {
    for statistics in ["teacher_statistics=global", "teacher_statistics=local"] {
        let folder = Folder::new();
        let recipe = narrow(&[statistics, STATED[3], STATED[4]]);
        let metadata = CheckpointMetadata {
            recipe: recipe.clone(),
            n_samples: 100,
            origin: None,
            measures: std::collections::BTreeMap::new(),
        };
        for step in [3, 5] {
            let state = state(&recipe, step);
            checkpoint::write(
                &folder.path("checkpoints"),
                &state.tensor_refs(),
                &metadata,
                || (),
            )
            .unwrap();
        }
        let run = imported(folder.0.path(), &[]);
        run.assert_encoder(&teacher(&state(&recipe, 5)));
        assert_eq!(run.state.step, Step(0));
        let older = imported(&folder.path("checkpoints/step-000000003"), &[]);
        older.assert_encoder(&teacher(&state(&recipe, 3)));
        let description = described(folder.0.path());
        assert_eq!(description.facts.sets, STATED);
        assert_eq!(description.facts.pixels, Some(recipe.training.pixels));
        assert_eq!(
            description.facts.blake3,
            blake3::hash(&fs::read(&description.file).unwrap()).to_string()
        );
        assert_eq!(described(&description.file), description);
    }
}

#[test]
fn a_whole_state_keeps_its_step_unless_only_the_encoder_is_taken() {
    let recipe = narrow(&[STATED[3], STATED[4]]);
    let state = state(&recipe, 7);
    let about = json!({
        "m2t_version": "0.1.0", "mean": "[0.5, 0.25, 0.125]", "std": "[0.5, 0.5, 0.5]",
        "recipe_json": json!(recipe).to_string(), "step": "7", "n_samples": "100",
    });
    let folder = Folder::new();
    let file = folder.write("all.pth", flat_pth(&state.tensors, &about.to_string()));
    assert!(imported(&file, &[]).state == state);
    let run = imported(&file, &["--encoder-only"]);
    run.assert_encoder(&teacher(&state));
    assert_eq!(run.state.step, Step(0));
    assert_eq!(described(&file).facts.sets, STATED);
}

#[test]
fn describes_no_encoder_that_is_incomplete_or_not_finite() {
    let folder = Folder::new();
    let refusal = |tensors: &Tensors| {
        let file = folder.write("file", safetensors(tensors));
        describe(&options(&file, &["--describe"]))
            .unwrap_err()
            .to_string()
    };
    let mut tensors = encoder(1);
    tensors.get_mut("bn1.bias").unwrap().bytes.fill(0xff);
    assert!(refusal(&tensors).contains("bn1.bias holds values that are not finite"));
    tensors.remove("bn1.bias");
    assert!(refusal(&tensors).contains("it lacks 1 tensors"));
}

#[test]
fn takes_a_resolved_recipe_within_its_bounds() {
    let folder = Folder::new();
    let file = folder.write("file", safetensors(&encoder(1)));
    let mut recipe = narrow(&["seed=9"]);
    let path = folder.write("recipe.json", json!(recipe).to_string());
    let more = ["--recipe", path.to_str().unwrap()];
    assert_eq!(imported(&file, &more).recipe.keys(), recipe.keys());
    recipe.training.world = 0;
    folder.write("recipe.json", json!(recipe).to_string());
    assert_refused(&file, &more, "recipe.json is not a valid recipe: world = 0");
    for other in [["-f", "x"], ["--set", "seed=1"], ["--world", "2"]] {
        let words = [&["import", "file", "--to", "run"][..], &more, &other].concat();
        assert!(Command::try_parse_from(words).is_err(), "{other:?}");
    }
}

#[test]
fn a_mistyped_path_is_not_asked_of_the_hub() {
    // Tests run in the crate's folder, which has `src`.
    for path in [
        "weights/resnet.pth",
        "acme/net.PT",
        "outputs/typo",
        "src/typo",
        "./acme/net",
        "a/b/c",
        "typo",
    ] {
        let request = options(Path::new(path), &["--describe"]).request().unwrap();
        let error = Location::find(&request, || panic!("{path}")).err().unwrap();
        assert!(error.to_string().contains("no such file"), "{error}");
    }
    assert_refused(
        Folder::new().0.path(),
        &[],
        "is a folder without model.safetensors",
    );
}

#[test]
fn fetches_a_model_by_each_form_of_its_name() {
    let config =
        json!({"architecture": "resnet18", "pretrained_cfg": {"mean": [0.5, 0.25, 0.125], "std": 0.5}});
    let hub = Hub::serve(&[
        ("config.json", config.to_string().as_bytes()),
        ("pytorch_model.bin", &flat_pth(&encoder(1), "{}")),
    ]);
    let folder = Folder::new();
    let find = |name: &str| {
        let request = options(Path::new(name), &["--describe"]).request().unwrap();
        Location::find(&request, || Ok(hub.settings(&folder.path("cache"))))
    };
    let unknown = find("acme/net").err().unwrap().to_string();
    assert!(unknown.contains("or write hf://acme/net"), "{unknown}");
    for name in ["hf://acme/net", "acme/net", "hf-hub:acme/net@main"] {
        let location = find(name).unwrap();
        assert_eq!(location.source, name);
        assert_eq!(described(&location.file).facts.sets, STATED);
    }
    let refusal = |name| find(name).err().unwrap().to_string();
    assert!(refusal("hf://net").contains("is not the name of a model"));
    hub.state().commit = "f".repeat(40);
    hub.state().files.remove("pytorch_model.bin");
    assert!(refusal("acme/net").contains("has neither model.safetensors nor pytorch_model.bin"));
}

#[test]
fn reads_a_record_without_a_source() {
    let folder = Folder::new();
    folder.write(
        "imported.json",
        r#"{"file": "a.pth", "blake3": "00", "held": "", "summary": []}"#,
    );
    assert_eq!(ImportRecord::of(folder.0.path()).unwrap().source, "");
}
