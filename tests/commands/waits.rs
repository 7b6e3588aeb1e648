//! Problems that may be solved while a program runs. The program keeps trying and names what it waits for.

use std::io::{Read, Write};
use std::net::TcpListener;

use rustix::process::Signal;

use crate::fixture::{CommandFixture, TRAIN_HERE, assert_says, closed_port, listening_on};

fn fixture() -> CommandFixture {
    let fixture = CommandFixture::with_four_ranks(8);
    fixture.fake_trainers();
    fixture
}

/// Starts each row of a table, `COMMAND LINE | WORDS`, and stops it once one line has all the words.
fn assert_waits(fixture: &CommandFixture, table: &str) {
    for (command, words) in table.lines().map(|row| row.split_once(" | ").unwrap()) {
        let mut process = fixture.start(command);
        process.wait_for_line(words, |line| {
            words.split(" & ").all(|word| line.contains(word)).then_some(())
        });
        process.signal(Signal::TERM);
        process.expect_exit(4);
        assert_says(&process.output(), words);
    }
}

#[test]
fn a_program_names_the_coordinator_or_the_devices_that_it_waits_for() {
    let (_socket, address) = closed_port();
    let coordinator = "m2t-coordinator -f tiny.toml --listen 127.0.0.1:0";
    let table = format!(
        "m2t-worker --coordinator {address} | waiting for the coordinator at {address} & refused
         MACHINE=1 MACHINE_TOTAL=4 {TRAIN_HERE} -f tiny.toml --data data | waiting for the coordinator at outputs/tiny & machine 0
         {TRAIN_HERE} --start-devices 2 --min-devices 2 -f tiny.toml --data data -o a | 1 of 4 devices; waiting for at least 1 more (m2t begin
         {coordinator} -o b | devices 4 to begin, at least 1
         {coordinator} -o c --machines 2 | devices 4, or those of 2 machines, to begin
         {coordinator} -o d --machines 5 | the run begins with 2 devices or 3 machines
         {coordinator} -o e --min-devices 2 | devices 2 to begin, at least 2
         {coordinator} -o f --min-devices 2 --start-devices 3 | devices 3 to begin, at least 2"
    );
    assert_waits(&fixture(), &table);
}

#[test]
fn a_port_where_something_else_answers_is_named() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().take(100).flatten() {
            let _ = stream.read(&mut [0; 64]);
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
    });
    let answers = fixture().assert_answers(&format!(
        "2 | m2t-worker --coordinator {address} | {address} & it does not speak TLS
         1 | m2t status --coordinator {address} | {address}"
    ));
    assert_eq!(answers[1].lines().count(), 1, "{answers:?}");
}

#[test]
fn a_killed_run_is_not_taken_for_the_one_that_has_its_port_now() {
    let fixture = fixture();
    let (mut killed, address) = fixture.coordinator("--http off");
    fixture.write(
        "out/coordinator.json",
        &format!("{{\"listening\":[\"{address}\"]}}"),
    );
    killed.kill();
    let other = fixture.start(&format!(
        "m2t-coordinator -f tiny.toml --http off -o new --listen {address}"
    ));
    listening_on(&other);
    // The tokens of both runs are in the user's keyring.
    assert_waits(
        &fixture,
        "m2t-worker --coordinator ./out | waiting for the coordinator at ./out & may be out of date",
    );
}

#[test]
fn data_that_cannot_be_used_are_named_with_the_way_out() {
    let fixture = fixture();
    std::fs::create_dir_all(fixture.path("empty")).unwrap();
    for file in [
        "no-image/class/readme.txt",
        "splits/test/a/1.jpg",
        "splits/val/a/1.jpg",
    ] {
        fixture.write(file, "x");
    }
    let coordinator = fixture.start("m2t-coordinator -f tiny.toml --listen 127.0.0.1:0");
    let address = listening_on(&coordinator);
    let worker = format!("m2t-worker --coordinator {address} --name odd");
    let table = format!(
        "{worker} | data/imagenet_train & --data
         {worker} --data a\u{301}ndere | a\u{301}ndere does not exist & --data
         {worker} --data empty | empty holds no class folder & folder of its own
         {worker} --data no-image | no-image holds no class folder & by extension: txt (1)
         {worker} --data splits | test, val & --data"
    );
    assert_waits(&fixture, &table);
    fixture.expect(
        &format!("m2t status --coordinator {address}"),
        0,
        "0 of 4 devices; waiting for 4",
    );
}
