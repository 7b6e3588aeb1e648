//! Commands that answer within milliseconds, with what the answer must say. `wrong` has the refusals.

use std::collections::BTreeMap;

use testbed::Binaries;

use crate::fixture::{CommandFixture, Parent, TRAIN_HERE, succeed};

const PROGRAMS: [&str; 4] = ["m2t", "m2t-coordinator", "m2t-worker", "m2t-trainer"];

const AT_FIRST: &str = "
0 | m2t train -h | Recipe options: & Cluster options:
0 | m2t recipe tiny.toml --set augment.mean=[0.5,0.4,0.3] | mean = [0.5, 0.4, 0.3]
0 | m2t recipe | 128x_2080ti_300e
0 | m2t recipe 8x_v100_100e --world 4 | # --world 4
0 | m2t recipe diff 8x_v100_100e 8x_v100_100e | equal digests
1 | m2t recipe diff 8x_v100_100e 32x_v100_100e | optimizer
0 | m2t data synth new --classes 2 --train-per-class 3 --val-per-class 1 --pixels 16 | wrote 6 pictures to new/train & 2 classes
0 | m2t data check new/train | 6 images & 2 classes
0 | m2t data arrange flat --labels names.csv --to named | 3 classes, 6 images arranged
1 | m2t data arrange flat --labels others.csv --to named | named/seal/10.jpg & its label is walrus now & --to
0 | m2t data arrange flat --labels order.txt --to ordered | 6 classes
";

/// After `outputs/x` has done its 8 steps.
const AFTER_A_RUN: &str = "
0 | TRAIN -expn x | finished at step 8 & --extend & the state's digest is DIGEST & !waiting for
2 | TRAIN -expn x --set steps=9 | steps (now 9, was 8) & train a finished run longer with --extend
2 | TRAIN -expn x --extend | --extend needs more epochs or steps
2 | TRAIN -expn x --world 1 | --world 2 & any number of devices
0 | TRAIN --output=-x | m2t export ./-x
1 | m2t stop --coordinator=-x | the run in -x is finished
0 | m2t-worker -d cpu:1 --coordinator outputs/x | the run finished
1 | m2t status --coordinator outputs/x | the run in outputs/x is finished
1 | m2t drain node outputs/x | the run in outputs/x is finished
2 | m2t eval outputs/x -d cpu:1 --best --data set | has no evaluated checkpoint
2 | m2t eval outputs/x -d cpu:1 --init outputs/x | name the encoder as RUN
0 | m2t recipe -f demo --init outputs/x --distill outputs/x | channels = 8
0 | m2t audit outputs/x | 8 steps by
0 | m2t metrics outputs/x --csv x.csv --follow | 8 steps
0 | m2t checkpoint digest outputs/x | DIGEST
0 | m2t report outputs/x -o one.html | one.html
0 | m2t report outputs/x --output two.html | two.html
0 | m2t export outputs/x -o one.pth | one.pth
2 | m2t export outputs/x -o one.txt | .safetensors or .pth
2 | m2t export outputs/x --to x.onnx --what all | onnx & --what all
2 | m2t export outputs/x --to x --format transformers --names timm | --names
2 | m2t export outputs/x --to x.h5 | x.h5 & --format
2 | m2t export outputs/x --to x.pth --what all --side teacher | --what all & --side
2 | m2t export outputs/x -o none/one.pth | there is no folder none
";

#[test]
fn first_commands_get_an_answer() {
    let fixture = CommandFixture::new();
    for image in [1, 2, 3, 4, 5, 10] {
        fixture.write(&format!("flat/{image}.jpg"), &image.to_string());
    }
    let names =
        "1.jpg,polar bear\n2.jpg,polar fox\n3.jpg,polar bear\n4.jpg,polar fox\n5.jpg,seal\n10.jpg,seal\n";
    fixture.write("names.csv", names);
    fixture.write("others.csv", &names.replace("10.jpg,seal", "10.jpg,walrus"));
    fixture.write("order.txt", "a\nb\nc\nd\ne\nf\n");

    fixture.assert_answers(AT_FIRST);
    assert!(fixture.path("named/polar bear/3.jpg").is_file() && fixture.path("ordered/f/10.jpg").is_file());
}

#[test]
fn a_finished_run_answers_every_command() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "./-x");
    fixture.run("mkdir outputs", 0);
    fixture.copy_parent(Parent::Plain, "outputs/x");
    fixture.assert_answers(
        "2 | m2t knn outputs/x --best --side student --data set | has no evaluated checkpoint
         2 | m2t knn --features teacher outputs/x --train set/train --val nowhere | nowhere does not exist",
    );

    // The other commands need no libtorch.
    fixture.fake_trainers();
    let table = AFTER_A_RUN.replace("TRAIN", &format!("{TRAIN_HERE} {}", Parent::Plain.options()));
    fixture.assert_answers(&table.replace("DIGEST", &fixture.digest("outputs/x")));
}

#[test]
fn the_trainers_commands_are_passed_on_and_a_missing_trainer_is_named() {
    let fixture = CommandFixture::new();
    succeed(fixture.command("cp -t .").arg(Binaries::get().path("m2t")));
    // As after `cargo install` of this one package.
    fixture.assert_answers(
        "1 | ./m2t probe x | cargo build --release -p m2t-trainer
         2 | ./m2t train photographs | --git URL m2t m2t-coordinator m2t-worker m2t-trainer",
    );

    fixture.write_program("m2t-trainer", "#!/bin/sh\nprintf '<%s>' \"$@\"\nexit 7\n");
    fixture.write("spaces.sh", "exec ./m2t probe '/a b'");
    fixture.assert_answers(
        "7 | sh spaces.sh | <probe></a b>
         7 | ./m2t knn --train t --help | <knn><--train><t><--help>
         7 | ./m2t export run --to x | <export><run><--to><x>
         7 | M2T_LOG=json ./m2t import file --to x | <import><file><--to><x>
         2 | ./m2t import file --to x | cannot read file",
    );
}

#[test]
fn every_program_tells_how_to_begin_and_what_its_exit_codes_mean() {
    let fixture = CommandFixture::new();
    for program in PROGRAMS {
        fixture.assert_answers(&format!(
            "0 | {program} --help | Examples & Exit codes & {program}
             0 | {program} -h | Exit codes"
        ));
    }
    for command in ["train", "status", "recipe", "data synth", "checkpoint digest"] {
        fixture.assert_answers(&format!("0 | m2t {command} --help | Example & Exit codes"));
    }
}

#[test]
fn the_long_version_has_the_facts_of_the_build_and_the_short_one_has_not() {
    let fixture = CommandFixture::new();
    for program in PROGRAMS {
        let name = format!("{program} {}", env!("CARGO_PKG_VERSION"));
        assert_eq!(fixture.run(&format!("{program} -V"), 0), name);

        let long = fixture.run(&format!("{program} --version"), 0);
        let (first, rest) = long.split_once('\n').unwrap();
        let facts = rest.lines().filter_map(|line| line.split_once(' '));
        let facts = BTreeMap::from_iter(facts.map(|(name, value)| (name, value.trim())));
        assert_eq!(first, name);
        assert!(
            facts["rustc"].starts_with("1.") && facts["target"].contains("linux"),
            "{long}"
        );
        assert!(!facts["profile"].is_empty(), "{long}");
        assert_eq!(facts.contains_key("libtorch"), program == "m2t-trainer", "{long}");

        // A build from a source archive does not know its commit.
        if let Some(commit) = facts.get("commit") {
            let hash = commit.trim_end_matches(" (modified)");
            assert!(
                hash.len() >= 12 && hash.bytes().all(|c| c.is_ascii_hexdigit()),
                "{long}"
            );
        }
    }
}
