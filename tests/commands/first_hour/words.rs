//! Commands that answer within milliseconds, with what the answer must say. `wrong` has the refusals.

use crate::fixture::{CommandFixture, Parent, TRAIN_HERE};

const AT_FIRST: &str = "
0 | m2t train -h | Recipe options: & Cluster options:
0 | m2t recipe tiny.toml --set augment.mean=[0.5,0.4,0.3] | mean = [0.5, 0.4, 0.3]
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
