//! `--distill`: a run learns the features of a frozen teacher, and keeps every promise of other runs.

mod features;
mod judged;
mod patches;

use std::fs;
use std::path::PathBuf;

use m2t_common::recipe::EncoderStatistics;
use m2t_common::recipe::random::RandomStream;
use rustix::process::Signal;
use serde_json::{Map, Value, json};
use testbed::{Binaries, FakeGpus, Process, S3, assert_verified};

use crate::buckets::variables;
use crate::disk::new_cache;
use crate::fixture::{CommandFixture, Parent, TINY, listening_on};
use crate::linear::assert_size_is_bounded;
use crate::results::{assert_has, json_of};

const TRAIN: &str = "m2t train -f small.toml --data set/train --listen 127.0.0.1:0 -d cpu:1";
const COORDINATOR: &str =
    "m2t-coordinator -f small.toml --data set/train --listen 127.0.0.1:0 --start-devices 2 --min-devices 2";
/// The machine keeps no features, so a run has only those of its own folder.
const UNCACHED: &str = "M2T_CACHE=cache M2T_CACHE_SIZE=0";
const PATCHES: &str = "--distill vit --set distill.patch_share=0.5 --set cpu_kernels=m2t2 --set augment.windows=random \
                       --set augment.vertical_flip_p=0.5 --set augment.quarter_turn_p=1";
const PASS: &str = "the teacher has computed the features of";
const WIDTH: usize = 12;

/// Returns a folder with 140 training images, which are three chunks, with `small.toml`, and with a tiny ViT in `vit`.
fn with_teacher() -> CommandFixture {
    let fixture = CommandFixture::new();
    let sizes = "--classes 4 --train-per-class 35 --val-per-class 10 --pixels 24";
    testbed::copy_photographs(sizes, &fixture.path("set"));
    let small = TINY.replace("low_dim = 8\n", "");
    fixture.write("small.toml", &small.replace("\"500ms\"", "\"10s\""));
    write_vit(&fixture, "vit", 0);
    new_cache(&fixture, "cache");
    fixture
}

/// Adds 20 images with three tiles each.
fn add_wide_images(fixture: &CommandFixture) {
    let mut random = RandomStream::new("wide images", &[]);
    for number in 0..20 {
        let mut file = b"P6 72 24 255\n".to_vec();
        file.extend((0..72 * 24 * 3).map(|_| random.below(256) as u8));
        fs::write(fixture.path(&format!("set/train/grass/wide{number}.ppm")), file).unwrap();
    }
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
    let mut add = |name: &str, shape: &[usize]| {
        shapes.push((format!("{name}.bias"), vec![WIDTH]));
        shapes.push((format!("{name}.weight"), shape.to_vec()));
    };
    add("embeddings.patch_embeddings.projection", &[WIDTH, 3, 8, 8]);
    add("layernorm", &[WIDTH]);
    for name in ["layernorm_before", "layernorm_after"] {
        add(&format!("encoder.layer.0.{name}"), &[WIDTH]);
    }
    for name in ["query", "key", "value"] {
        add(
            &format!("encoder.layer.0.attention.attention.{name}"),
            &[WIDTH; 2],
        );
    }
    for name in ["attention.output", "intermediate", "output"] {
        add(&format!("encoder.layer.0.{name}.dense"), &[WIDTH; 2]);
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
    let distill = fixture.newest(run).recipe.training.distill.unwrap();
    fixture.path(run).join(distill.file_name())
}

#[test]
fn a_killed_trainer_a_spool_without_its_teacher_and_a_deleted_cache_change_no_bit() {
    let fixture = with_teacher();
    fixture.copy_parent(Parent::Plain, "start");
    add_wide_images(&fixture);
    // Its replacement must bring its own target.
    fixture.write("set/train/grass/0.png", "no image");
    let keys = format!("{PATCHES} --init start --set steps=24 --set world=4 --set run.verify_every=4");
    let calm = format!("{UNCACHED} {TRAIN} {keys} -o calm");
    fixture.expect(&calm, 0, "the features of 60 tiles");

    let mut coordinator = fixture.start(&format!("{COORDINATOR} {keys} -o run"));
    let address = listening_on(&coordinator);
    let worker = format!("{UNCACHED} m2t-worker --coordinator {address} -d cpu:1");
    // Only the coordinator needs the source, and only once.
    fs::remove_dir_all(fixture.path("vit")).unwrap();
    let teacher = teachers_file(&fixture, "calm");
    let mut shared = fixture.start(&format!("{worker} --name a"));
    let mut spooled = fixture.start(&format!("{worker} --name b --spool spool"));

    coordinator.wait_for_text("checkpoint step-000000003 is complete");
    let trainer = spooled.children()[0];
    testbed::signal(trainer, Signal::STOP);
    let name = teacher.file_name().unwrap().display();
    fixture.expect(&format!("find spool -name {name} -print -delete"), 0, "spool/");
    fixture.expect("find spool -name *.records -print -delete", 0, "spool/");
    testbed::signal(trainer, Signal::KILL);
    coordinator.expect_exit(0);

    let result = fixture.newest("run");
    assert_eq!(result.state_digest, fixture.digest("calm"));
    let statistics = result.recipe.training.warm_start.encoder_statistics;
    assert_eq!(statistics, EncoderStatistics::Matched);
    assert_size_is_bounded(&result);
    assert_verified(&fixture.path("run"));
    fixture.expect("m2t audit run", 0, "clean: 24 steps");

    // The new trainer got the features from the other machine.
    let said = coordinator.output() + &shared.output() + &spooled.output();
    assert_has(&said, &["generation 2", "fetched checkpoint step-000000000"]);
    assert_eq!(said.matches(&format!("{PASS} 60 tiles")).count(), 1, "{said}");
}

#[test]
fn an_automatic_run_shows_its_teacher_and_continues_from_its_mirror_without_the_source() {
    let Some(s3) = S3::start() else { return };
    let fixture = with_teacher();
    let here = format!("{}m2t train -d cpu:1 --listen 127.0.0.1:0", variables(&s3));
    let train = format!(
        "{here} set --distill vit --set channels=8 --set threads_per_device=1 --mirror {}",
        s3.url("run")
    );
    let said = fixture.run(&format!("{train} --epochs 3 --output first"), 0);
    let alone = json_of(&fixture.run("m2t knn vit --data set", 0));
    let top1 = 100.0 * alone["top1"].as_f64().unwrap();
    assert_has(
        &said,
        &[
            &format!("teacher   {top1:.1} % at 24 pixels, "),
            "distilled encoder",
        ],
    );
    assert_has(
        &said,
        &["frozen; it sees each image once", "\nresult ", "\nbaseline "],
    );
    assert!(!said.contains(": teacher knn"), "{said}");
    let course = fixture.column("first", "loss");
    assert!(course[course.len() - 1] < 0.9 * course[0], "{course:?}");

    fs::remove_dir_all(fixture.path("vit")).unwrap();
    let extend = format!("{train} --epochs 4 --extend --output second");
    fixture.expect(&extend, 0, "the run has begun, so it keeps the recipe");
    assert_eq!(fixture.newest("second").step.0, 16);
    // The mirror also mends a damaged copy.
    let whole = fs::read(teachers_file(&fixture, "second")).unwrap();
    fs::write(teachers_file(&fixture, "second"), &whole[..100]).unwrap();
    fixture.run(&format!("{train} --epochs 4 --output second"), 0);
    assert_eq!(fs::read(teachers_file(&fixture, "second")).unwrap(), whole);
    fixture.run("m2t audit second", 0);

    // The folder remembers its mirror, but a copy of it must not write there unasked.
    fixture.run("cp -r second copy", 0);
    fixture.expect(&format!("{here} --epochs 5 --extend -o copy"), 2, "give --mirror");
    fixture.run(&format!("{here} --epochs 5 --extend -o second"), 0);
    fixture.expect(&format!("{train} --epochs 5 -o third"), 0, "finished");
    assert_eq!(fixture.digest("third"), fixture.digest("second"));

    reports_and_cards_name_the_teacher(&fixture);
}

fn reports_and_cards_name_the_teacher(fixture: &CommandFixture) {
    fixture.run("m2t report second --plots plots", 0);
    fixture.expect("cat plots/accuracy.svg", 0, "distilled encoder");
    assert!(!fixture.path("plots/statistics_momentum.svg").exists());

    fixture.run("m2t export second --to encoder.onnx", 0);
    let card = fs::read_to_string(fixture.path("encoder.md")).unwrap();
    for text in [
        "| frozen teacher | a local file at 24 pixels",
        "| cc-by-nc-4.0; its terms",
        "- k-NN teacher: ",
        "- verdict on the distilled encoder: ",
        "| distilled encoder, knn, top-1 |",
        "| step | 20, in a run of 5 epochs |",
        "cannot be compared with the frozen teacher's",
    ] {
        assert!(card.contains(text), "{text:?} is not in {card}");
    }
    for (side, name) in [("teacher", "the distilled"), ("student", "the student's")] {
        let export = format!("m2t export second --side {side} --to {side}.safetensors");
        fixture.expect(&export, 0, &format!("{name} resnet"));
        fixture.expect(&format!("cat {side}.md"), 0, &format!("{name} encoder, a resnet"));
    }
}

#[test]
fn from_pretrained_weights_views_keep_their_colours_and_all_images_are_neighbours() {
    let fixture = with_teacher();
    fixture.copy_parent(Parent::Plain, "start");
    let sizes = "--classes 2 --train-per-class 300 --val-per-class 250 --pixels 16";
    testbed::copy_photographs(sizes, &fixture.path("many"));
    fixture.fake_trainers();

    let line = "m2t recipe many -d cpu:1 --init start --distill vit --set inputs.teacher_multiply_adds=1e12";
    let recipe = fixture.run(line, 0);
    for key in ["jitter_p = 0.0", "grayscale_p = 0.0", "blur_p = [0.0, 0.0]"] {
        assert_has(&recipe, &[&format!("\n{key} ")]);
    }
    assert_has(
        &recipe,
        &["light_training_images = 10000 ", "light_held_out_images = 2000 "],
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
    for (arguments, reason) in [
        ("cut", "copy it again"),
        ("swin", "is a model of the type \"swin\"; m2t computes"),
        ("nowhere.pth", "no such file"),
        ("vit --set low_dim=8", "must be 12, the width of"),
    ] {
        for program in ["m2t train set -d cpu:1 --listen 127.0.0.1:0", COORDINATOR] {
            let said = fixture.run(&format!("{program} --output refused --distill {arguments}"), 2);
            assert!(said.contains(reason) && said.lines().count() == 1, "{said}");
            assert!(!fixture.path("refused").exists());
        }
    }

    let cropped = format!("{TRAIN} {PATCHES} --set distill.crop=0.875");
    fixture.expect(&cropped, 2, "needs a teacher that sees whole images");
}

#[test]
fn gpus_in_float64_have_the_losses_of_the_cpu_with_a_mobilenet_and_patches() {
    let fixture = with_teacher();
    add_wide_images(&fixture);
    let keys = format!(
        "{PATCHES} --set arch=mobilenet_v3_small --set stem=imagenet --set channels=16 --set pixels=40 --set steps=2 \
         --set dtype=float64 --set encoder_statistics=matched --set run.verify_every=1 --set run.measured_images=0"
    );
    fixture.run(&format!("{TRAIN} {keys} -o cpu"), 0);

    let gpus = FakeGpus::new(fixture.path("gpus"));
    let on_gpus = |line: &str| {
        let (program, arguments) = line.split_once(' ').unwrap();
        let mut command = gpus.command(&Binaries::get().path(program));
        command.args(arguments.split(' ')).current_dir(fixture.path(""));
        command.env("M2T_TOKENS", fixture.path("tokens"));
        Process::start(line, command.env("M2T_CACHE", "cache").env("M2T_CACHE_SIZE", "0"))
    };

    // With a spool, the features travel between the GPUs.
    let mut coordinator = fixture.start(&format!("{COORDINATOR} {keys} -o gpu"));
    let worker = format!("m2t-worker --coordinator {}", listening_on(&coordinator));
    let _workers =
        ["a -d 0-0", "b -d 1-1 --spool spool"].map(|own| on_gpus(&format!("{worker} --name {own}")));
    coordinator.expect_exit(0);
    assert_verified(&fixture.path("gpu"));

    let [found, expected] = ["gpu", "cpu"].map(|run| fixture.column(run, "loss"));
    assert!(
        (0..2).all(|step| (found[step] - expected[step]).abs() < 1e-9),
        "{found:?} {expected:?}"
    );

    let probe = "m2t probe vit --data set --folds 2";
    let on_gpu = on_gpus(&format!("{probe} --gpu 2")).output();
    assert_eq!(json_of(&on_gpu), json_of(&fixture.run(probe, 0)));
    assert!(gpus.counts(2).operations > 0);
    assert_eq!(gpus.races(), "");
}
