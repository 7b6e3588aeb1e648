//! Features of generated photographs: those of the network, in index order, and the same in every format.

mod accuracies;
mod predictions;

use std::fs;

use clap::{Args, Parser};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::{Rank, Step};
use m2t_data::loader::{CenterCrop, center_views};
use m2t_data::synth::{Synth, generate};
use m2t_encoder::model::Networks;
use m2t_encoder::model::norm::FrozenNorm;
use m2t_encoder::state::State;
use m2t_encoder::state::checkpoint::{self, CheckpointMetadata};
use m2t_torch::collective::SingleDevice;
use safetensors::SafeTensors;
use tch::{Device, Tensor};
use tempfile::TempDir;

use super::*;

/// Creates a run with a checkpoint, and 69 training photographs of 3 classes, which is more than a chunk.
fn stage() -> (TempDir, State) {
    let folder = tempfile::tempdir().unwrap();
    let photographs = Synth {
        classes: 3,
        train_per_class: 23,
        val_per_class: 1,
        pixels: 40,
        ..Synth::new(folder.path().join("photographs"))
    };
    generate(&photographs).unwrap();
    let toml = "arch = \"resnet18\"\nstem = \"small\"\nchannels = 8\nhidden_dim = 8\nlow_dim = 4\npixels = 32\nworld = 1\n\
                batch = 8\nsteps = 9\nwarmup_epochs = 0\n";
    let recipe = resolve(RecipeSource::Experiment { name: "small", toml }, &[], None).unwrap();
    let mut state = State::initial(
        &recipe,
        &m2t_encoder::state::spec(&recipe),
        &[Rank(0)],
        Device::Cpu,
    );
    state.step = Step(5);
    // Differs from the student's.
    let _ = state
        .statistics
        .for_rank(Rank(0))
        .teacher
        .var
        .shallow_clone()
        .fill_(2.0);
    let snapshot = state.snapshot(1, &SingleDevice::default()).unwrap();
    let metadata = CheckpointMetadata {
        recipe,
        n_samples: 69,
        origin: None,
        measures: std::collections::BTreeMap::new(),
    };
    std::fs::create_dir(folder.path().join("run")).unwrap();
    checkpoint::write(
        &folder.path().join("run/checkpoints"),
        &snapshot.tensor_refs(),
        &metadata,
    )
    .unwrap();
    (folder, state)
}

/// Parses the options of a command, in which `@` stands for the folder.
fn parse<T: Args>(folder: &TempDir, line: &str) -> T {
    #[derive(Parser)]
    struct Line<T: Args> {
        #[command(flatten)]
        options: T,
    }

    let line = format!("m2t {line}").replace('@', &format!("{}/", folder.path().display()));
    Line::parse_from(line.split_whitespace()).options
}

fn question(folder: &TempDir, to: &str, side: ExportEncoder) -> FeaturesOptions {
    FeaturesOptions {
        all_images: false,
        sizes: false,
        patches: false,
        data: vec![folder.path().join("photographs/train")],
        to: folder.path().join(to),
        of: FeaturesOf {
            run: folder.path().join("run"),
            side,
            projector: false,
            dtype: Precision::Float32,
            encoder: EncoderOptions::default(),
        },
    }
}

/// Computes the features of one image directly with the network.
fn own(folder: &TempDir, state: &State, side: ExportEncoder, i: u64) -> Vec<f32> {
    let index = Index::read(&folder.path().join("photographs/train")).unwrap();
    let (manifest, _) = checkpoint::read(&checkpoint::find(&folder.path().join("run"))).unwrap();
    let views = center_views(&index, i..i + 1, CenterCrop::of(&manifest.recipe)).unwrap();
    let images = Tensor::from_slice(&views.views).view([1, 3, 32, 32]);
    let history = state.statistics.for_rank(Rank(0));
    let (weights, statistics) = match side {
        ExportEncoder::Student => (&state.student.views, &history.student),
        ExportEncoder::Teacher => (&state.teacher.views, &history.teacher),
    };
    let mut norm = FrozenNorm { statistics };
    let network = Networks::new(&manifest.recipe, &m2t_encoder::state::spec(&manifest.recipe));
    let features = tch::no_grad(|| network.features(&images, weights, &mut norm));
    Vec::try_from(features.reshape([-1])).unwrap()
}

fn floats(bytes: &[u8]) -> Vec<f32> {
    let (values, _) = bytes.as_chunks();
    values.iter().map(|value| f32::from_le_bytes(*value)).collect()
}

#[test]
fn each_row_is_an_image_of_the_index_with_its_label_and_name_in_every_format() {
    let (folder, state) = stage();
    let labels: Vec<u8> = (0..3i64)
        .flat_map(|class| [class.to_le_bytes(); 23])
        .flatten()
        .collect();
    for side in [ExportEncoder::Student, ExportEncoder::Teacher] {
        let said = write(&question(&folder, "a.safetensors", side)).unwrap();
        assert!(
            said.contains("features [69, 64]") && said.contains("step 5"),
            "{said}"
        );
        let file = fs::read(folder.path().join("a.safetensors")).unwrap();
        let table = SafeTensors::deserialize(&file).unwrap();
        let features = table.tensor("features").unwrap();
        assert_eq!(
            (features.shape(), features.dtype()),
            ([69, 64].as_slice(), safetensors::Dtype::F32)
        );
        assert_eq!(table.tensor("labels").unwrap().data(), labels);
        let rows = floats(features.data());
        for i in [0, 22, 23, 63, 64, 68] {
            let row = &rows[64 * i..64 * (i + 1)];
            let own = own(&folder, &state, side, i as u64);
            let scale = own.iter().fold(0.0f32, |most, value| most.max(value.abs()));
            assert!(scale > 1e-3, "the features are almost zero");
            assert!(
                row.iter().zip(&own).all(|(a, b)| (a - b).abs() <= 1e-5 * scale),
                "{side:?}, image {i}"
            );
        }
        let (_, header) = SafeTensors::read_metadata(&file).unwrap();
        let about = header.metadata().clone().unwrap();
        let names: Vec<String> = serde_json::from_str(&about["files"]).unwrap();
        let index = Index::read(&folder.path().join("photographs/train")).unwrap();
        let expected: Vec<String> = index
            .entries()
            .map(|entry| entry.path().display().to_string())
            .collect();
        assert_eq!(names, expected);
        let classes: Vec<String> = serde_json::from_str(&about["classes"]).unwrap();
        assert_eq!(classes, index.classes().collect::<Vec<_>>());
        assert_eq!(
            (about["side"].as_str(), about["step"].as_str()),
            (side.to_string().as_str(), "5")
        );
        assert_eq!(about["data_fingerprint"], index.facts().fingerprint);

        write(&question(&folder, "b.npy", side)).unwrap();
        let read = |name: &str| fs::read(folder.path().join(name)).unwrap();
        let npy = read("b.npy");
        assert!(npy.starts_with(
            b"\x93NUMPY\x01\x00v\x00{'descr': '<f4', 'fortran_order': False, 'shape': (69, 64, ), }"
        ));
        assert_eq!(npy[128..], *features.data());
        assert_eq!(read("b.labels.npy")[128..], labels);
        assert_eq!(
            String::from_utf8(read("b.files.txt"))
                .unwrap()
                .lines()
                .collect::<Vec<_>>(),
            names
        );
        assert_eq!(
            String::from_utf8(read("b.classes.txt"))
                .unwrap()
                .lines()
                .collect::<Vec<_>>(),
            classes
        );
    }
}

#[test]
fn images_that_cannot_be_decoded_have_no_row_and_are_counted() {
    let (folder, state) = stage();
    let index = Index::read(&folder.path().join("photographs/train")).unwrap();
    let damaged = [0, 25, 64].map(Sample);
    for image in damaged {
        fs::write(index.locate(image), "no picture").unwrap();
    }
    let index = Index::read(index.root()).unwrap();
    let intact = index.pick((0..69).map(Sample).filter(|image| !damaged.contains(image)));
    for to in ["a.safetensors", "a.npy"] {
        let said = write(&question(&folder, to, ExportEncoder::Teacher)).unwrap();
        assert!(
            said.contains("[66, 64]") && said.contains("left out 3 of 69 images"),
            "{said}"
        );
    }
    let file = fs::read(folder.path().join("a.safetensors")).unwrap();
    let table = SafeTensors::deserialize(&file).unwrap();
    let rows = floats(table.tensor("features").unwrap().data());
    let own = own(&folder, &state, ExportEncoder::Teacher, 26);
    assert!(
        rows[64 * 24..64 * 25]
            .iter()
            .zip(&own)
            .all(|(a, b)| (a - b).abs() <= 1e-4)
    );
    let labels: Vec<u8> = intact
        .entries()
        .flat_map(|entry| i64::from(entry.class).to_le_bytes())
        .collect();
    assert_eq!(table.tensor("labels").unwrap().data(), labels);
    let names = fs::read_to_string(folder.path().join("a.files.txt")).unwrap();
    assert!(
        names
            .lines()
            .eq(intact.entries().map(|entry| entry.path().display().to_string()))
    );
    assert_eq!(
        fs::read(folder.path().join("a.npy")).unwrap().len(),
        128 + 66 * 64 * 4
    );
}

#[test]
fn what_cannot_be_done_is_said_and_an_older_file_stays() {
    let (folder, _) = stage();
    let path = |name: &str| folder.path().join(name);
    write(&question(&folder, "a.npy", ExportEncoder::Student)).unwrap();
    let old = fs::read(path("a.npy")).unwrap();
    for (to, words) in [
        ("a.csv", "end it in .safetensors or .npy"),
        ("missing/a.npy", "make it first"),
    ] {
        let said = format!(
            "{:#}",
            write(&question(&folder, to, ExportEncoder::Teacher)).unwrap_err()
        );
        assert!(said.contains(words), "{said}");
    }
    fs::create_dir_all(path("none/class")).unwrap();
    fs::write(path("none/class/1.jpg"), "no picture").unwrap();
    let none = FeaturesOptions {
        data: vec![path("none")],
        ..question(&folder, "a.npy", ExportEncoder::Teacher)
    };
    assert!(format!("{:#}", write(&none).unwrap_err()).contains("no image in"));
    assert!(fs::read(path("a.npy")).unwrap() == old);
    let mut nothing = question(&folder, "b.npy", ExportEncoder::Teacher);
    nothing.of.run = path("nowhere");
    assert!(format!("{:#}", write(&nothing).unwrap_err()).contains("nowhere"));
}

#[test]
fn stored_checkpoints_give_the_features_of_transformers() {
    let folder = tempfile::tempdir().unwrap();
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/network-1");
    std::os::unix::fs::symlink(stored, folder.path().join("stored")).unwrap();
    let expected = fs::read(format!("{stored}/features.json")).unwrap();
    let expected: serde_json::Value = serde_json::from_slice(&expected).unwrap();

    for name in ["dinov2", "dinov3", "convnextv2"] {
        write(&parse(
            &folder,
            &format!("@stored/{name} --data @stored/images --to @a.npy"),
        ))
        .unwrap();
        let found = floats(&fs::read(folder.path().join("a.npy")).unwrap()[128..]);
        let expected: [f32; 8] = serde_json::from_value(expected[name].clone()).unwrap();
        let mut pairs = found[found.len() - 8..].iter().zip(expected);
        assert!(pairs.all(|(a, b)| (a - b).abs() < 1e-4), "{name}: {found:?}");
    }
}

#[test]
fn no_command_replaces_an_edited_or_foreign_file() {
    let (folder, _) = stage();
    let images = "@photographs/val";
    let features = |to: &str| {
        write(&parse(
            &folder,
            &format!("@run --data {images} --sizes --to @{to}"),
        ))
        .map(drop)
    };
    let choose = || {
        crate::choose::write(&parse(
            &folder,
            &format!("@run {images} --to @a.csv --page @a.html"),
        ))
    };
    let command = |name: &str| match name {
        "a.safetensors" => features(name),
        "a.csv" | "a.html" => choose().map(drop),
        _ => features("a.npy"),
    };

    for ending in [
        "safetensors",
        "npy",
        "labels.npy",
        "classes.txt",
        "files.txt",
        "sizes.txt",
        "csv",
        "html",
    ] {
        let name = format!("a.{ending}");
        command(&name).unwrap();
        let file = folder.path().join(&name);
        for words in ["was edited", "exists and is not"] {
            fs::write(&file, "mine").unwrap();
            let said = format!("{:#}", command(&name).unwrap_err());
            assert!(said.contains(&format!("{name} {words}")), "{said}");
            assert_eq!(fs::read(&file).unwrap(), b"mine");
            fs::remove_file(&file).unwrap();
        }
    }
}
