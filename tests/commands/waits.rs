//! Problems that may be solved while a program runs. The program keeps trying and names what it waits for.

use std::net::TcpListener;

use rustix::process::Signal;
use testbed::Process;

use crate::fixture::{CommandFixture, listening_on};

fn says_and_stops(mut process: Process, words: &[&str]) {
    process.wait_for_line(&format!("{words:?}"), |line| {
        words.iter().all(|word| line.contains(word)).then_some(())
    });
    process.signal(Signal::TERM);
    process.expect_exit(4);
    assert!(!process.output().contains("panicked"));
}

#[test]
fn an_unreachable_coordinator_is_waited_for_by_name() {
    let fixture = CommandFixture::with_four_ranks(8);
    let daemon = fixture.start("m2t-worker --coordinator 127.0.0.1:1");
    says_and_stops(daemon, &["waiting for the coordinator at 127.0.0.1:1", "refused"]);
    let daemon = fixture.start("m2t-worker --coordinator no-such-host.invalid:7117");
    says_and_stops(
        daemon,
        &["waiting for the coordinator at no-such-host.invalid:7117"],
    );
}

#[test]
fn machine_0_is_waited_for_in_the_output_folder() {
    let fixture = CommandFixture::with_four_ranks(8);
    let second = fixture.start("MACHINE=1 MACHINE_TOTAL=4 m2t train -d cpu:1 -f tiny.toml --data data");
    says_and_stops(
        second,
        &["waiting for the coordinator at outputs/tiny", "machine 0"],
    );
}

#[test]
fn a_run_that_waits_for_devices_says_so_in_its_log() {
    let fixture = CommandFixture::with_four_ranks(8);
    let line =
        "m2t train -d cpu:1 --start-devices 2 --min-devices 2 -f tiny.toml --data data --listen 127.0.0.1:0";
    says_and_stops(
        fixture.start(line),
        &["the run waits: 1 of 4 devices; waiting for at least 1 more (m2t begin"],
    );
}

#[test]
fn a_minimum_that_is_given_is_enough_to_begin() {
    let fixture = CommandFixture::with_four_ranks(8);
    for (options, expected) in [
        ("", "devices 4 to begin, at least 1"),
        ("--machines 2", "devices 4, or those of 2 machines, to begin"),
        ("--machines 5", "the run begins with 2 devices or 3 machines"),
        ("--min-devices 2", "devices 2 to begin, at least 2"),
        (
            "--min-devices 2 --start-devices 3",
            "devices 3 to begin, at least 2",
        ),
    ] {
        let line = format!("m2t-coordinator --experiment tiny.toml --world 4 --listen 127.0.0.1:0 {options}");
        fixture.start(&line).wait_for_text(expected);
    }
}

#[test]
fn a_port_where_something_else_answers_is_named() {
    let fixture = CommandFixture::with_four_ranks(8);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        use std::io::{Read, Write};
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 64]);
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
    });
    let mut daemon = fixture.start(&format!("m2t-worker --coordinator {address}"));
    daemon.expect_exit(2);
    let said = daemon.output();
    assert!(
        said.contains(&address.to_string()) && said.contains("it does not speak TLS"),
        "{said}"
    );
    let mut status = fixture.start(&format!("m2t status --coordinator {address}"));
    status.expect_exit(1);
    let said = status.output();
    assert!(
        said.contains(&address.to_string()) && said.lines().count() == 1,
        "{said}"
    );
}

#[test]
fn a_killed_run_is_not_taken_for_the_one_that_has_its_port_now() {
    let fixture = CommandFixture::with_four_ranks(8);
    let start = |output: &str, port: &str| {
        let line = "m2t-coordinator --experiment tiny.toml --data data --http off";
        fixture.start(&format!("{line} --output {output} --listen {port}"))
    };
    let mut killed = start("old", "127.0.0.1:0");
    let address = listening_on(&killed);
    fixture.write(
        "old/coordinator.json",
        &format!("{{\"listening\":[\"{address}\"]}}"),
    );
    killed.kill();
    let other = start("new", &address);
    listening_on(&other);
    // The tokens of both runs are in the user's keyring.
    let daemon = fixture.start("m2t-worker --coordinator ./old");
    says_and_stops(
        daemon,
        &["waiting for the coordinator at ./old", "may be out of date"],
    );
}

#[test]
fn data_that_cannot_be_used_are_named_with_the_way_out() {
    let fixture = CommandFixture::with_four_ranks(8);
    std::fs::create_dir_all(fixture.path("empty")).unwrap();
    fixture.write("no-image/class/readme.txt", "x");
    fixture.write("splits/test/a/1.jpg", "x");
    fixture.write("splits/val/a/1.jpg", "x");
    let (_coordinator, address) = fixture.coordinator("");
    for (data, words) in [
        ("nowhere", ["nowhere does not exist", "--data"]),
        ("empty", ["empty holds no class folder", "folder of its own"]),
        (
            "no-image",
            ["no-image holds no class folder", "by extension: txt (1)"],
        ),
        ("splits", ["test, val", "--data"]),
        ("a\u{301}ndere", ["a\u{301}ndere does not exist", "--data"]),
    ] {
        let daemon = fixture.start(&format!(
            "m2t-worker --coordinator {address} --name odd --data {data}"
        ));
        says_and_stops(daemon, &words);
    }
    let mut status = fixture.start(&format!("m2t status --coordinator {address}"));
    status.expect_exit(0);
    let said = status.output();
    assert!(said.contains("0 of 4 devices; waiting for 4"), "{said}");
}

#[test]
fn a_run_without_data_is_named() {
    let desk = CommandFixture::with_four_ranks(8);
    let coordinator = desk.start("m2t-coordinator --experiment tiny.toml --output out --listen 127.0.0.1:0");
    let address = listening_on(&coordinator);
    let daemon = desk.start(&format!("m2t-worker --coordinator {address}"));
    says_and_stops(daemon, &["data/imagenet_train", "--data"]);
}
