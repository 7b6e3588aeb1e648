//! Real trainers on a machine that does not share the output folder.

use m2t_common::protocol::manifest::Manifest;
use testbed::S3;

use crate::fixture::{CommandFixture, listening_on};

const TRAIN: &str = "m2t train -f tiny.toml --data set/train --listen 127.0.0.1:0 -d cpu:1";

pub(crate) fn newest(fixture: &CommandFixture, run: &str) -> Manifest {
    let checkpoint = m2t_run_files::checkpoints::find(&fixture.path(run));
    m2t_run_files::checkpoints::read_manifest(&checkpoint).unwrap()
}

/// The coordinator takes no larger checkpoint than the bound, and should allow little more.
pub(crate) fn assert_size_is_bounded(manifest: &Manifest) {
    let (size, most) = (manifest.n_bytes(), manifest.recipe.most_state_bytes());
    assert!(
        size <= most && most < size + 200_000,
        "{size} bytes, and at most {most}"
    );
}

/// Runs a coordinator with two devices that have a spool, and returns what their daemon said.
fn run_unshared(fixture: &CommandFixture, arguments: &str) -> String {
    let mut coordinator = fixture.start(&format!(
        "m2t-coordinator --data set/train --listen 127.0.0.1:0 --start-devices 2 {arguments}"
    ));
    let address = listening_on(&coordinator);
    let said = fixture.run(
        &format!("m2t-worker --coordinator {address} --devices cpu:2 --spool spool"),
        0,
    );
    coordinator.expect_exit(0);
    said
}

#[test]
fn a_warm_start_and_a_linear_evaluation_have_the_digests_of_a_shared_folder() {
    let fixture = CommandFixture::with_four_ranks(8);
    fixture.few_photographs();
    let wide = "--set arch=resnet50 --set channels=4 --set dtype=float64 --set teacher_statistics=local";
    fixture.run(
        &format!("{TRAIN} --output first --set steps=1 --set world=2 {wide}"),
        0,
    );
    assert_size_is_bounded(&newest(&fixture, "first"));

    fixture.run(&format!("{TRAIN} --output start --set steps=2"), 0);
    let warm = "--init start --set steps=4";
    fixture.run(&format!("{TRAIN} --output shared {warm}"), 0);
    let said = run_unshared(
        &fixture,
        &format!("--experiment tiny.toml --output unshared {warm}"),
    );
    assert!(said.contains("fetched checkpoint step-000000000"), "{said}");
    let trained = newest(&fixture, "unshared");
    assert_eq!(trained.state_digest, newest(&fixture, "shared").state_digest);
    assert_size_is_bounded(&trained);
    fixture.run("m2t audit unshared", 0);

    let eval =
        "m2t eval unshared --data set/train --listen 127.0.0.1:0 -b 8 --world 2 --epochs 1 --expn head";
    fixture.run(&format!("{eval} -d cpu:1"), 0);
    let head = newest(&fixture, "outputs/head");
    assert_size_is_bounded(&head);
    run_unshared(
        &fixture,
        "--experiment outputs/head/recipe.json --output unshared-head",
    );
    let travelled = newest(&fixture, "unshared-head");
    assert_eq!(travelled.state_digest, head.state_digest);
    assert_eq!(travelled.recipe.run.encoder, head.recipe.run.encoder);
}

#[test]
fn an_automatic_run_keeps_its_recipe_through_its_mirror() {
    let Some(s3) = S3::start() else { return };
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let variables = s3
        .environment()
        .into_iter()
        .map(|(name, value)| format!("{name}={value} "));
    let train = format!(
        "{}m2t train set/train --listen 127.0.0.1:0 --set channels=8 --mirror {}",
        variables.collect::<String>(),
        s3.url("run")
    );
    fixture.run(&format!("{train} --epochs 1 --output first"), 0);
    let said = fixture.run(&format!("{train} --epochs 2 --extend --output second"), 0);
    assert!(
        said.contains("the run has begun, so it keeps the recipe"),
        "{said}"
    );
    assert_eq!(
        newest(&fixture, "second").step.0,
        2 * newest(&fixture, "first").step.0
    );
    fixture.run("m2t audit second", 0);

    // The folder remembers its mirror, but a copy of it must not write there unasked.
    let (unmirrored, _) = train.split_once(" set/train").unwrap();
    let again = format!("{unmirrored} --listen 127.0.0.1:0 --epochs 3 --extend --output");
    fixture.run("cp -r second copy", 0);
    fixture.expect(&format!("{again} copy"), 2, "give --mirror");
    fixture.run(&format!("{again} second"), 0);
    fixture.expect(&format!("{train} --epochs 3 --output third"), 0, "finished");
    assert_eq!(
        newest(&fixture, "third").state_digest,
        newest(&fixture, "second").state_digest
    );
}
