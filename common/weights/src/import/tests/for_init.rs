//! What `--init` takes from a source, what it assumes, and whether its advice works.

use m2t_common::network::tensors::floats;

use super::inputs::Inputs;
use super::*;

const INIT: [&str; 2] = ["--encoder-only", "--for-init"];

/// Returns the value of the first `--init` in a message.
fn advised(said: &str) -> PathBuf {
    let (_, advice) = said.split_once("--init ").expect(said);
    advice.split_whitespace().next().unwrap().into()
}

fn with(file: &Path, choices: &str) -> PathBuf {
    format!("{}{choices}", file.display()).into()
}

fn of_values(shape: &[usize], values: impl Iterator<Item = f32>) -> NamedBytes {
    NamedBytes {
        bytes: values.flat_map(f32::to_le_bytes).collect(),
        ..tensor(shape, 0)
    }
}

/// Returns an encoder whose first filters take the red of one pixel, and have seen it with this deviation.
fn trained_on(deviation: f32) -> Tensors {
    let mut tensors = encoder(1);
    let filters = (0..2 * 147).map(|i| f32::from(i % 147 == 0));
    tensors.insert("conv1.weight".to_owned(), of_values(&[2, 3, 7, 7], filters));
    let variances = [0.9, 1.1].into_iter().map(|share| share * deviation.powi(2));
    tensors.insert("bn1.running_var".to_owned(), of_values(&[2], variances));
    tensors.insert(
        "bn1.running_mean".to_owned(),
        of_values(&[2], [0.45; 2].into_iter()),
    );
    tensors
}

#[test]
fn takes_the_encoder_that_a_method_delivers_and_advises_the_other() {
    for (delivered, other) in [
        ("teacher.backbone.", "student.module.backbone."),
        ("teacher_backbone.", "student_backbone."),
        ("module.encoder_q.", "module.encoder_k."),
        ("module.base_encoder.", "module.momentum_encoder."),
        ("backbone.", "momentum_backbone."),
        ("backbone.", "backbone_momentum."),
        ("online_network.encoder.", "target_network.encoder."),
    ] {
        let folder = Folder::new();
        let tensors = under(&[(delivered, &encoder(1)), (other, &encoder(2))]);
        let run = imported(
            &folder.write("two", nested_pth(&[&["state_dict"]], &tensors)),
            &INIT,
        );
        run.assert_encoder(&encoder(1));
        let warning = &run.record.warnings[0];
        assert!(
            warning.contains(&format!("with the prefix {delivered};")),
            "{warning}"
        );
        let second = imported(&advised(warning), &INIT);
        second.assert_encoder(&encoder(2));
        assert!(!second.said.contains("2 encoders"), "{}", second.said);
    }
}

#[test]
fn the_advice_of_refusals_leads_to_an_import() {
    let mut odd = encoder(1);
    odd.remove("bn1.bias");
    odd.insert("prototypes.weight".to_owned(), tensor(&[3, 4], 1));
    let folder = Folder::new();
    let mut source = folder.write("a#b", safetensors(&under(&[("left.", &odd), ("right.", &odd)])));
    for words in ["holds 2 encoders", "bn1.bias [2]", "prototypes.weight [3, 4]"] {
        let said = try_import(&source, &INIT).err().unwrap();
        assert!(said.contains(words), "{said}");
        source = advised(&said);
    }
    imported(&source, &INIT);
    assert_refused(&with(&source, "#bgr"), &INIT, "#bgr in ");
    assert_refused(&with(&source, "#prefix=x."), &INIT, "leave out #prefix=x.");
}

#[test]
fn a_refusal_names_the_shape_that_it_found() {
    let folder = Folder::new();
    for (name, shape, words) in [
        (
            "conv1.weight",
            [2, 1, 7, 7],
            "[2, 1, 7, 7], for images with 1 channel",
        ),
        ("conv1.weight", [2, 3, 5, 5], "has the shape [2, 3, 5, 5]"),
        (
            "layer1.0.conv1.weight",
            [4, 2, 3, 3],
            "[4, 2, 3, 3] instead of [2, 2, 3, 3]; give the weights of a plain",
        ),
    ] {
        let mut tensors = encoder(1);
        tensors.insert(name.to_owned(), tensor(&shape, 1));
        assert_refused(&folder.write("file", safetensors(&tensors)), &INIT, words);
    }
    let file = folder.write("file", safetensors(&encoder(1)));
    assert_refused(&file, &["--set", "arch=resnet34"], "so add --set arch=resnet18");
}

#[test]
fn says_what_it_assumes_until_the_user_says_more() {
    let folder = Folder::new();
    let file = folder.write("file", safetensors(&trained_on(1.2)));
    let warnings = imported(&file, &INIT).record.warnings;
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("ImageNet's mean and deviation, and 224 pixels"));
    assert_eq!(
        imported(&with(&file, "#input=imagenet"), &INIT).record.warnings,
        [""; 0]
    );
    assert_eq!(
        imported(&file, &["--set", "augment.mean=[0.5,0.5,0.5]"])
            .record
            .warnings,
        [""; 0]
    );
}

#[test]
fn recognises_weights_for_another_scale_and_advises_the_right_one() {
    for (deviation, std) in [(60.0, 1.0 / 255.0), (0.25, 1.0)] {
        let folder = Folder::new();
        let file = folder.write("file", safetensors(&trained_on(deviation)));
        let refusal = try_import(&file, &INIT).err().unwrap();
        let run = imported(&advised(&refusal), &INIT);
        assert_eq!(run.recipe.augment.std, [std; 3]);
        assert_eq!(run.record.warnings, [""; 0]);
    }
}

/// With ImageNet's normalisation, dark scans, grey textures and bright slides deviate as little as values from 0 to 1.
#[test]
fn tells_images_of_little_contrast_from_values_from_0_to_1_by_their_mean() {
    let import = |mean: f32| {
        let mut tensors = trained_on(0.25);
        tensors.insert(
            "bn1.running_mean".to_owned(),
            of_values(&[2], [mean; 2].into_iter()),
        );
        let folder = Folder::new();
        try_import(&folder.write("file", safetensors(&tensors)), &INIT).map(|run| run.recipe.augment.std)
    };
    for mean in [-1.6, 0.0, 1.7] {
        assert_eq!(import(mean), Ok([0.229, 0.224, 0.225]));
    }
    for mean in [0.07, 0.93] {
        assert!(import(mean).unwrap_err().contains("input=0..1"), "{mean}");
    }
}

#[test]
fn reverses_the_channels_of_weights_for_bgr() {
    let folder = Folder::new();
    let file = folder.write("file", safetensors(&trained_on(60.0)));
    let run = imported(&file, &["--input", "caffe"]);
    let stem = floats(&run.state.tensors["teacher.conv1.weight"]).unwrap();
    let ones: Vec<usize> = (0..stem.len()).filter(|&i| stem[i] > 0.0).collect();
    assert_eq!(ones, [98, 147 + 98]);
}

#[test]
fn reads_the_normalisation_of_openmmlab() {
    let config = "norm = dict(\n  mean=[51.0, 102, 255,], std=[1.0, 1.0, 1.0], bgr_to_rgb=False)\ndict(target_mean=[0, 0, 0])";
    let inputs = Inputs::of_openmmlab(config).unwrap();
    assert!(inputs.is_bgr);
    assert_eq!(inputs.normalisation.mean, [1.0, 0.4, 0.2]);
    assert!(
        !Inputs::of_openmmlab(&config.replace("False", "True"))
            .unwrap()
            .is_bgr
    );
    assert_eq!(Inputs::of_openmmlab(&config.replace("target_", "")), None);
}
