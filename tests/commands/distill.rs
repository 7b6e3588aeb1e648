//! `--distill`: a run learns the features of a frozen teacher, and keeps every promise of other runs.

mod features;
mod judged;
mod mobilenet;
mod patches;
mod storage;
mod views;

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use m2t_common::recipe::EncoderStatistics;
use m2t_common::recipe::random::RandomStream;
use serde_json::{Map, json};
use testbed::{FakeGpus, PATIENCE, Process, S3};

use crate::fixture::{CommandFixture, TINY, listening_on};
use crate::spools::{assert_size_is_bounded, newest};

const TRAIN: &str = "m2t train -f small.toml --data set/train --listen 127.0.0.1:0 -d cpu:1";
const WIDTH: usize = 12;

/// Returns a folder with 140 training images, which are three chunks, with `small.toml`, and with a tiny ViT in `vit`.
fn with_teacher() -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.run(
        "m2t data synth set --classes 4 --train-per-class 35 --val-per-class 10 --pixels 24",
        0,
    );
    let small = TINY
        .replace("low_dim = 8\n", "")
        .replace("steps = 8", "steps = 12");
    fixture.write("small.toml", &small.replace("\"500ms\"", "\"3s\""));
    write_vit(&fixture, "vit", 0);
    fixture
}

fn a_class_folder(fixture: &CommandFixture) -> std::path::PathBuf {
    let mut classes = fixture.path("set/train").read_dir().unwrap();
    classes.next().unwrap().unwrap().path()
}

fn write_vit(fixture: &CommandFixture, folder: &str, seed: u64) {
    let config =
        json!({"model_type": "vit", "hidden_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2});
    fixture.write(&format!("{folder}/config.json"), &config.to_string());
    let inputs = json!({"image_mean": 0.5, "image_std": 0.5, "size": 24});
    fixture.write(&format!("{folder}/preprocessor_config.json"), &inputs.to_string());
    fixture.write(
        &format!("{folder}/README.md"),
        "---\ntags: [a]\nlicense: \"cc-by-nc-4.0\"\n---\nlicense: no\n",
    );
    let mut shapes = vec![
        ("embeddings.cls_token".to_owned(), vec![1, 1, WIDTH]),
        ("embeddings.position_embeddings".to_owned(), vec![1, 10, WIDTH]),
    ];
    let mut layers = vec![
        (
            "embeddings.patch_embeddings.projection".to_owned(),
            vec![WIDTH, 3, 8, 8],
        ),
        ("layernorm".to_owned(), vec![WIDTH]),
    ];
    for name in ["layernorm_before", "layernorm_after"] {
        layers.push((format!("encoder.layer.0.{name}"), vec![WIDTH]));
    }
    let attention = [
        "attention.query",
        "attention.key",
        "attention.value",
        "output.dense",
    ];
    let mlp = ["intermediate.dense".to_owned(), "output.dense".to_owned()];
    for name in attention
        .map(|name| format!("attention.{name}"))
        .into_iter()
        .chain(mlp)
    {
        layers.push((format!("encoder.layer.0.{name}"), vec![WIDTH, WIDTH]));
    }
    for (name, shape) in layers {
        shapes.push((format!("{name}.bias"), vec![WIDTH]));
        shapes.push((format!("{name}.weight"), shape));
    }
    let mut random = RandomStream::new("a tiny ViT", &[seed]);
    let (mut header, mut data) = (Map::new(), Vec::new());
    for (name, shape) in shapes {
        let begin = data.len();
        for _ in 0..shape.iter().product() {
            data.extend((0.3 * random.normal() as f32).to_le_bytes());
        }
        header.insert(
            name,
            json!({"dtype": "F32", "shape": shape, "data_offsets": [begin, data.len()]}),
        );
    }
    let header = serde_json::to_vec(&header).unwrap();
    let file = [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat();
    fs::write(fixture.path(&format!("{folder}/model.safetensors")), file).unwrap();
}

fn teachers_file(fixture: &CommandFixture, run: &str) -> PathBuf {
    let distill = newest(fixture, run).recipe.training.distill.unwrap();
    fixture.path(run).join(distill.file_name())
}

fn losses(fixture: &CommandFixture, run: &str) -> Vec<f64> {
    let lines = fixture.json(&format!("{run}/metrics.jsonl"));
    lines.iter().map(|line| line["loss"].as_f64().unwrap()).collect()
}

fn n_cached(fixture: &CommandFixture, run: &str) -> u64 {
    let entries = |folder: PathBuf| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = entries(fixture.path(run).join("features")).flat_map(entries);
    files.map(|file| file.metadata().unwrap().len()).sum::<u64>() / (40 + 4 * WIDTH as u64)
}

fn assert_close(found: &[f64], expected: &[f64], tolerance: f64) {
    let is_close = |(one, other): (&f64, &f64)| (one - other).abs() < tolerance;
    assert!(
        found.len() == expected.len() && found.iter().zip(expected).all(is_close),
        "{found:?} {expected:?}"
    );
}

/// Trains into `run` on three devices, one of them with a spool. The machine of the other two is killed, and comes back.
fn train_with_a_killed_machine(fixture: &CommandFixture, keys: &str, remove_source: impl FnOnce()) {
    let mut coordinator = fixture.start(&format!(
        "m2t-coordinator --experiment small.toml --data set/train --listen 127.0.0.1:0 {keys} --output run \
         --start-devices 3 --min-devices 2"
    ));
    let worker = format!(
        "M2T_CACHE= m2t-worker --coordinator {}",
        listening_on(&coordinator)
    );
    // Only the coordinator needs the source, and only once.
    remove_source();
    let mut shared = fixture.start(&format!("{worker} --name a --devices cpu:2"));
    let mut spooled = fixture.start(&format!("{worker} --name b --devices cpu:1 --spool spool"));
    let deadline = Instant::now() + PATIENCE;
    while fs::read(fixture.path("run/metrics.jsonl"))
        .unwrap_or_default()
        .is_empty()
    {
        assert!(Instant::now() < deadline, "{}", coordinator.tail());
        std::thread::sleep(Duration::from_millis(5));
    }
    shared.kill();
    // A file of features needs no cache.
    let _ = fs::remove_dir_all(fixture.path("run/features"));
    let _again = fixture.start(&format!("{worker} --name a --devices cpu:1"));
    spooled.expect_exit(0);
    coordinator.expect_exit(0);
    assert!(coordinator.output().contains("generation 2"));
}

#[test]
fn three_devices_with_a_killed_machine_and_a_deleted_cache_end_at_the_digest_of_one() {
    let fixture = with_teacher();
    // Its replacement must bring its own target.
    fs::write(a_class_folder(&fixture).join("0.png"), "no image").unwrap();
    fixture.run(&format!("{TRAIN} --set steps=2 --output start"), 0);
    let keys = "--init start --distill vit --set steps=40 --set world=4 --set cpu_kernels=m2t2";
    fixture.run(&format!("M2T_CACHE= {TRAIN} {keys} --output calm"), 0);
    assert_eq!(n_cached(&fixture, "calm"), 140);

    train_with_a_killed_machine(&fixture, keys, || {
        fs::remove_dir_all(fixture.path("vit")).unwrap();
    });

    let result = newest(&fixture, "run");
    assert_eq!(result.state_digest, newest(&fixture, "calm").state_digest);
    assert_eq!(
        result.recipe.training.warm_start.encoder_statistics,
        EncoderStatistics::Matched
    );
    assert_size_is_bounded(&result);
    fixture.run("m2t audit run", 0);
}

#[test]
fn an_automatic_run_shows_its_teacher_and_continues_from_its_mirror_without_the_source() {
    let Some(s3) = S3::start() else { return };
    let fixture = with_teacher();
    let variables = s3
        .environment()
        .into_iter()
        .map(|(name, value)| format!("{name}={value} "));
    let train = format!(
        "{}m2t train set --distill vit --listen 127.0.0.1:0 --set channels=8 --mirror {}",
        variables.collect::<String>(),
        s3.url("run")
    );
    let said = fixture.run(&format!("{train} --epochs 3 --output first"), 0);
    let alone = fixture.run("m2t knn vit --data set", 0);
    let alone: serde_json::Value = alone
        .lines()
        .find_map(|line| serde_json::from_str(line).ok())
        .unwrap();
    let teacher = format!(
        "teacher   {:.1} % at 24 pixels, ",
        100.0 * alone["top1"].as_f64().unwrap()
    );
    for text in [
        "frozen; it sees each image once",
        "\nresult ",
        "\nbaseline ",
        &teacher,
    ] {
        assert!(said.contains(text), "{text:?} is not in {said}");
    }
    let course = losses(&fixture, "first");
    assert!(course[course.len() - 1] < 0.9 * course[0], "{course:?}");

    fs::remove_dir_all(fixture.path("vit")).unwrap();
    fixture.run(&format!("{train} --epochs 4 --extend --output second"), 0);
    assert_eq!(newest(&fixture, "second").step.0, 16);
    // The mirror also mends a damaged copy.
    let whole = fs::read(teachers_file(&fixture, "second")).unwrap();
    fs::write(teachers_file(&fixture, "second"), &whole[..100]).unwrap();
    fixture.run(&format!("{train} --epochs 4 --output second"), 0);
    assert_eq!(fs::read(teachers_file(&fixture, "second")).unwrap(), whole);
    fixture.run("m2t audit second", 0);

    let rows = fixture.run("m2t features second --data set/val --to rows.npy", 0);
    fixture.run("m2t report second --plots plots", 0);
    let curves = fs::read_to_string(fixture.path("plots/accuracy.svg")).unwrap();
    for text in [&said, &rows, &curves] {
        assert!(
            text.contains("distilled encoder") && !text.contains(": teacher knn"),
            "{text}"
        );
    }
    assert!(!fixture.path("plots/statistics_momentum.svg").exists());

    fixture.run("m2t export second --to encoder.onnx", 0);
    let card = fs::read_to_string(fixture.path("encoder.md")).unwrap();
    for text in [
        "| frozen teacher | a local file at 24 pixels",
        "| cc-by-nc-4.0; its terms",
        "- k-NN teacher: ",
        "- verdict on the distilled encoder: ",
        "| distilled encoder, knn, top-1 |",
        "| step | 16, in a run of 4 epochs |",
        "cannot be compared with the frozen teacher's",
    ] {
        assert!(card.contains(text), "{text:?} is not in {card}");
    }
    for (side, name) in [("teacher", "the distilled "), ("student", "the student's ")] {
        let said = fixture.run(
            &format!("m2t export second --side {side} --to {side}.safetensors"),
            0,
        );
        let card = fs::read_to_string(fixture.path(&format!("{side}.md"))).unwrap();
        assert!(said.contains(&format!("{name}resnet")), "{said}");
        assert!(card.contains(&format!("{name}encoder, a resnet")), "{card}");
    }
}

#[test]
fn from_pretrained_weights_views_keep_their_colours_and_all_images_are_neighbours() {
    let fixture = with_teacher();
    fixture.run(
        "m2t data synth many --classes 2 --train-per-class 300 --val-per-class 250 --pixels 16",
        0,
    );
    fixture.run(&format!("{TRAIN} --set steps=1 --output start"), 0);
    let recipe = fixture.run(
        "m2t recipe many --init start --distill vit --set run.distill_multiply_adds=1e12",
        0,
    );
    for line in [
        "jitter_p = 0.0",
        "grayscale_p = 0.0",
        "light_training_images = 10000",
        "light_held_out_images = 2000",
    ] {
        assert!(
            recipe.contains(&format!("\n{line} ")),
            "{line} is not in {recipe}"
        );
    }
}

#[test]
fn a_run_is_a_teacher_and_a_run_keeps_the_teacher_that_it_began_with() {
    let fixture = with_teacher();
    fixture.run(&format!("{TRAIN} --set steps=2 --distill vit --output first"), 0);
    // A teacher's digest is a stored format.
    let digest = newest(&fixture, "first").recipe.training.distill.unwrap().digest;
    assert_eq!(
        digest,
        "f3c9082b9918ffba8f07c4f00cb3b508f7e15f12cdde4406576a83cfc6186d2f"
    );

    let second = format!("{TRAIN} --set steps=2 --init first --output second");
    fixture.run(&format!("{second} --distill first"), 0);
    assert_eq!(newest(&fixture, "second").recipe.model.low_dim, 64);
    // An export has the same network as its run.
    fixture.run("m2t export first --to first.safetensors", 0);
    fixture.run("m2t export second --to second.pth", 0);
    fixture.run("m2t report second", 0);
    for (file, text) in [
        ("second.md", "| initial weights | a local file |"),
        ("report.html", ", licence not stated"),
    ] {
        assert!(
            fs::read_to_string(fixture.path(file)).unwrap().contains(text),
            "{file}"
        );
    }
    let copy = teachers_file(&fixture, "second");
    fs::remove_file(&copy).unwrap();
    fixture.run(&format!("{second} --distill first.safetensors"), 0);
    assert!(copy.exists());
    let said = fixture.run(&format!("{second} --distill vit"), 2);
    assert!(said.contains("began with --distill"), "{said}");

    write_vit(&fixture, "vit", 1);
    let first = format!("{TRAIN} --set steps=2 --output first");
    let said = fixture.run(&first, 0);
    assert!(said.contains("that run keeps the old teacher"), "{said}");
    fs::write(teachers_file(&fixture, "first"), "damaged").unwrap();
    let said = fixture.run(&first, 2);
    assert!(
        said.contains("is no longer the teacher that the recipe names"),
        "{said}"
    );
}

#[test]
fn a_teacher_that_cannot_be_used_gets_one_sentence_and_no_folder() {
    let fixture = with_teacher();
    write_vit(&fixture, "cut", 0);
    let whole = fs::read(fixture.path("cut/model.safetensors")).unwrap();
    fs::write(fixture.path("cut/model.safetensors"), &whole[..whole.len() - 9]).unwrap();
    write_vit(&fixture, "swin", 0);
    fixture.write("swin/config.json", r#"{"model_type": "swin"}"#);
    let coordinator = "m2t-coordinator --experiment small.toml --data set/train --listen 127.0.0.1:0";
    for (arguments, reason) in [
        ("cut", "copy it again"),
        ("swin", "is a model of the type \"swin\"; m2t computes"),
        ("nowhere.pth", "no such file"),
        ("vit --set low_dim=8", "must be 12, the width of"),
    ] {
        for program in ["m2t train set", coordinator] {
            let said = fixture.run(&format!("{program} --output refused --distill {arguments}"), 2);
            assert!(said.contains(reason) && said.lines().count() == 1, "{said}");
            assert!(!fixture.path("refused").exists());
        }
    }
}

#[test]
fn gpus_in_float64_have_the_losses_of_the_cpu() {
    assert_gpus_have_the_losses_of_the_cpu("");
}

fn assert_gpus_have_the_losses_of_the_cpu(network: &str) {
    let fixture = with_teacher();
    let keys = format!(
        "{network}--set steps=2 --set dtype=float64 --set run.evaluate=full --distill vit --set encoder_statistics=matched"
    );
    fixture.run(&format!("{TRAIN} {keys} --output cpu"), 0);
    let gpus = FakeGpus::new(fixture.path("gpus"));
    let mut train = gpus.command(&testbed::Binaries::get().path("m2t"));
    let line = format!("{} {keys} --output gpu", TRAIN.replace("cpu:1", "gpu:2"));
    train
        .args(line.split(' ').skip(1))
        .current_dir(fixture.path(""))
        .env("M2T_TOKENS", fixture.path("tokens"));
    Process::start("m2t train", &mut train).expect_exit(0);
    assert_close(&losses(&fixture, "gpu"), &losses(&fixture, "cpu"), 1e-9);
    assert_eq!(gpus.races(), "");
}
