//! `--init RUN#continue` trains a finished run further on other images.

use safetensors::SafeTensors;

use crate::fixture::{BRIEF, CommandFixture, NARROW};

fn with_earlier_run(options: &str) -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.run(
        "m2t data synth more --classes 4 --train-per-class 8 --val-per-class 2 --pixels 40 --seed 1",
        0,
    );
    fixture.run(&format!("m2t train set {BRIEF} {NARROW} {options} -o first"), 0);
    fixture
}

#[test]
fn method_heads_and_teacher_stay_and_the_earlier_run_is_the_baseline() {
    for method in testbed::Variants::asked_for().one_of(["--set temperature=0.3", "--set loss=distance"]) {
        let fixture = with_earlier_run(method);
        let line = format!("m2t train set more {BRIEF} --init first#continue -o second");
        fixture.expect(&line, 0, "the earlier run");
        fixture.run(&line, 0);

        let [first, second] =
            ["first", "second"].map(|run| fixture.json(&format!("{run}/recipe.json")).remove(0));
        for key in [
            "/arch",
            "/channels",
            "/hidden_dim",
            "/low_dim",
            "/projector_layers",
            "/augment",
            "/optimizer",
            "/lr256",
        ] {
            assert_eq!(first.pointer(key).unwrap(), second.pointer(key).unwrap(), "{key}");
        }
        for key in ["loss", "temperature", "encoder_statistics"] {
            assert_eq!(first[key], second[key], "{key}");
        }

        let states = ["first", "second/checkpoints/step-000000000"].map(|source| {
            fixture.run(
                &format!("m2t export {source} --what all --to state.safetensors"),
                0,
            );
            std::fs::read(fixture.path("state.safetensors")).unwrap()
        });
        let [end, start] = states
            .each_ref()
            .map(|bytes| SafeTensors::deserialize(bytes).unwrap());
        assert!(
            end.names()
                .iter()
                .any(|name| name.contains("teacher") && name.contains("fc."))
        );
        for (name, tensor) in end.iter().filter(|(name, _)| !name.starts_with("momentum")) {
            assert!(start.tensor(name).unwrap() == tensor, "{name}");
        }

        fixture.run(
            &format!("m2t train more {BRIEF} --init second#continue -o third"),
            0,
        );
        fixture.run("m2t export third --to third.pth", 0);
        fixture.expect("cat third.md", 0, "a run at step 3, on 80 images");
        fixture.expect("cat third.md", 0, "a run at step 3, on 48 images");
    }
}

#[test]
fn a_distillation_continues_without_the_source_of_its_teacher() {
    let fixture = with_earlier_run("--set run.evaluate=off");
    fixture.run(
        &format!("m2t train set {BRIEF} {NARROW} --distill first -o second"),
        0,
    );
    std::fs::remove_dir_all(fixture.path("first")).unwrap();

    fixture.expect(
        &format!("m2t train more {BRIEF} --init second#continue -o third"),
        0,
        "the earlier run",
    );
    let [second, third] =
        ["second", "third"].map(|run| fixture.json(&format!("{run}/recipe.json")).remove(0));
    assert_eq!(
        second.pointer("/distill/digest").unwrap(),
        &third["distill"]["digest"]
    );

    fixture.run("m2t export third --to third.pth", 0);
    fixture.expect(
        &format!("m2t train more {BRIEF} --init third.pth#continue"),
        2,
        "continue",
    );
    fixture.run(
        &format!("m2t train more {BRIEF} --init second#continue -o second"),
        2,
    );
}

#[test]
fn brighter_images_do_not_change_the_measured_range() {
    let fixture = CommandFixture::new();
    for (folder, white) in [("dim", 4_000), ("bright", 60_000)] {
        std::fs::create_dir(fixture.path(folder)).unwrap();
        for number in 1..=24u32 {
            let mut bytes = b"P5 32 32 65535\n".to_vec();
            bytes.extend((0..1024).flat_map(|place| ((place * number * 61 % white) as u16).to_be_bytes()));
            std::fs::write(fixture.path(&format!("{folder}/{folder}{number}.pgm")), bytes).unwrap();
        }
    }

    fixture.run(&format!("m2t train dim {BRIEF} {NARROW} -o first"), 0);
    fixture.expect(
        "m2t recipe dim bright --init first#continue",
        0,
        "integer_range = [0.0, 4095.0]",
    );
}

#[test]
fn the_features_of_an_earlier_run_are_not_taken_for_other_images_of_their_names() {
    let fixture = CommandFixture::new();
    // Uncompressed frames have equal sizes too.
    for (day, factor) in [("monday", 3), ("copy", 3), ("tuesday", 7)] {
        std::fs::create_dir(fixture.path(day)).unwrap();
        for number in 1..=16u32 {
            let mut bytes = b"P5 32 32 255\n".to_vec();
            bytes.extend((0..1024).map(|place| (place * number * factor % 251) as u8));
            std::fs::write(fixture.path(&format!("{day}/frame{number}.pgm")), bytes).unwrap();
        }
    }
    fixture.run(&format!("m2t train monday {BRIEF} {NARROW} -o teacher"), 0);
    fixture.run("m2t features teacher --data monday --to rows.safetensors", 0);
    fixture.run(
        &format!("m2t train monday {BRIEF} {NARROW} --distill rows.safetensors -o first"),
        0,
    );

    let reused = "was that of another image";
    fixture.run("m2t recipe copy --init first#continue", 0);
    fixture.expect("m2t recipe tuesday --init first#continue", 2, reused);
    fixture.expect(
        "m2t-coordinator -f automatic --data tuesday --init first#continue --listen 127.0.0.1:0",
        2,
        reused,
    );
    fixture.expect(
        &format!("m2t train tuesday {BRIEF} --init first#continue --distill rows.safetensors"),
        0,
        reused,
    );

    // People keep a checkpoint, or the folder of checkpoints, without the records of the run.
    let newest = std::path::PathBuf::from(fixture.run("m2t checkpoint path first", 0).trim());
    let inside = std::path::Path::new("bare/checkpoints").join(newest.file_name().unwrap());
    for folder in [fixture.path("loose"), fixture.path("").join(inside)] {
        std::fs::create_dir_all(&folder).unwrap();
        for file in std::fs::read_dir(fixture.path("").join(&newest))
            .unwrap()
            .map(Result::unwrap)
        {
            std::fs::copy(file.path(), folder.join(file.file_name())).unwrap();
        }
    }
    fixture.expect(
        "m2t recipe tuesday --init loose#continue",
        2,
        "unknown without its output folder",
    );
    fixture.expect(
        "m2t recipe tuesday --init bare#continue",
        2,
        "does not record its images",
    );

    std::fs::remove_dir_all(fixture.path("monday")).unwrap();
    fixture.expect(
        "m2t recipe tuesday --init first#continue",
        2,
        "have moved or changed",
    );
}
