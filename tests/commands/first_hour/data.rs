//! Folders of one's own photographs.

use std::fs;
use std::os::unix::fs::symlink;

use testbed::pretend_data;

use crate::fixture::{CommandFixture, TRAIN_HERE, assert_says};

#[test]
fn folders_of_systems_and_a_damaged_held_out_image_are_reported_and_left_out() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    for line in [
        "mkdir set/train/@eaDir set/train/lost+found",
        "cp -r set/val/bricks set/train/@eaDir",
        "cp -r set/val/bricks set/train/.thumbnails",
        "truncate --size 700 set/val/grass/00003.jpg",
    ] {
        fixture.run(line, 0);
    }
    fixture.write("set/train/bricks/scan.dcm", "DICM");
    symlink("nowhere", fixture.path("set/train/bricks/gone.jpg")).unwrap();
    symlink("..", fixture.path("set/train/grass/circle")).unwrap();

    fixture.assert_answers(&format!(
        "0 | {TRAIN_HERE} -f tiny.toml --data set -o run --set run.evaluate=full --set steps=1 | set holds the parts of a data set; using & \
             @eaDir (1), lost+found (1) & .thumbnails & dcm (1) & 2 symbolic links & 48 images & grass/00003.jpg & \
             of 15 held-out images & !could not be evaluated
         1 | m2t data check set/train | bricks/gone.jpg & grass/circle & scan.dcm & !every image decodes
         0 | m2t features run --data set/val --to features.npy | features [15, 64] & left out 1 of 16 images & grass/00003.jpg"
    ));
}

#[test]
fn data_that_do_not_suit_are_refused_before_anything_starts() {
    let fixture = CommandFixture::new();
    for folder in ["hole", "less/train", "less/val", "more/train", "more/val"] {
        pretend_data(&fixture.path(folder), 20);
    }
    pretend_data(&fixture.path("few"), 10);
    fixture.write("parts/test/a/1.jpg", "x");
    fixture.write("more/val/new/1.jpg", "x");
    fixture.run("mkdir hole/b none", 0);
    fixture.run("rm -r less/val/odd", 0);

    let train = format!("2 | {TRAIN_HERE} -f tiny.toml --data");
    let answers = fixture.assert_answers(&format!(
        "{train} hole | hole/b holds no .jpg
         {train} none | none holds no class folder and no image
         {train} parts | parts of a data set (test)
         {train} few | 10 images & 16
         {train} data --set run.evaluate=full --set run.evaluate_on=../typo | no held-out images & run.evaluate_on
         {train} less/train --set run.evaluate=light | the class odd has a folder in & less/train & less/val
         {train} more/train --set run.evaluate=light | the class new has a folder in & more/train & more/val"
    ));
    assert_says(&answers.concat(), "!experiment & !listening on & !generation");
    assert!(!fixture.path("outputs").exists());
}

#[test]
fn input_that_no_trainer_can_use_blames_no_machine_and_a_corrected_command_trains() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let train = format!("{TRAIN_HERE} -f tiny.toml --set run.evaluate=light");
    let no_encoder = "--set linear.classes=2 --set linear.digest=abc --set inputs.encoder=empty";
    let answers = fixture.assert_answers(&format!(
        "2 | {train} --data data --set run.evaluate=off --lr 0.5 | cannot be decoded
         2 | {TRAIN_HERE} -f linear_byol --data data {no_encoder} --set run.evaluate=off | empty"
    ));
    let blame = "!restarting & !set aside & !is excluded & !generations in a row & !ended with exit status";
    assert_says(&answers.concat(), blame);

    fixture.fake_trainers();
    let said = fixture.run(&format!("{train} --data set/train/bricks -b 8"), 0);
    assert_says(
        &said,
        "the images have no classes, so the run does not evaluate & finished at step 8",
    );
}

#[test]
fn the_machine_that_lacks_a_file_is_refused_although_it_joins_first() {
    let fixture = CommandFixture::new();
    fixture.fake_trainers();
    pretend_data(&fixture.path("less"), 323);
    fs::remove_file(fixture.path("less/odd/0007.jpg")).unwrap();

    let (mut coordinator, address) = fixture.coordinator("--world 1");
    fixture.assert_answers(&format!(
        "2 | m2t-worker --coordinator {address} -d cpu:1 --name odd --data less | odd/0007.jpg is missing here & 322 & 323
         0 | m2t-worker --coordinator {address} -d cpu:1 --name same | ready: 323 images"
    ));
    coordinator.expect_exit(0);
}
