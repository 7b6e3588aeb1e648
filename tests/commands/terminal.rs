//! What `m2t train` shows in a terminal.

use rustix::process::Signal;
use testbed::Terminal;

use crate::fixture::{CommandFixture, Parent};

const TINY: &str = "m2t train -f tiny.toml --data data -d cpu:1 --listen 127.0.0.1:0";
const COLUMNS: u16 = 100;

fn start(fixture: &CommandFixture, line: &str) -> Terminal {
    Terminal::start(fixture.command(line), (COLUMNS, 80))
}

#[test]
fn two_epochs_from_weights_fit_on_one_screen() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "first");
    let small =
        "-d cpu:1 --set run.heartbeat_timeout=10s --set hidden_dim=16 --set low_dim=8 --listen 127.0.0.1:0";
    let mut terminal = start(
        &fixture,
        &format!("m2t train set --init first --epochs 2 {small}"),
    );
    terminal.expect_exit(0);
    terminal.wait_for("m2t export outputs/set-first --best --to encoder.safetensors");
    let rows = terminal.rows();
    let screen = rows.join("\n");
    assert!(rows.len() <= 25, "{screen}");
    assert!(rows[0].starts_with("recipe    automatic"), "{screen}");
    for name in ["epoch 0   k-NN", "epoch 2   k-NN", "result ", "baseline "] {
        let n_rows = rows.iter().filter(|row| row.starts_with(name)).count();
        assert_eq!(n_rows, 1, "{name}\n{screen}");
    }
    // Only the page's address is left to the terminal to wrap; its further rows have no spaces.
    let is_address = |row: &String| row.starts_with("page ") || !row.contains(' ');
    let fits = |row: &String| row.chars().count() < COLUMNS.into() || is_address(row);
    assert!(rows.iter().all(fits), "{screen}");
    for noise in ["INFO", "generation", "listening", "\"time\"", "images/s"] {
        assert!(!screen.contains(noise), "{screen}");
    }
    assert_eq!(
        fixture.json("outputs/set-first/events.jsonl")[0]["kind"],
        "run_begun"
    );
}

#[test]
fn shows_a_killed_trainer_a_stop_a_resumption_and_an_error() {
    let fixture = CommandFixture::new();
    let control = fixture.fake_trainers();
    let endless = format!("{TINY} --name a --set steps=100000 --output run");
    let mut terminal = start(&fixture, &endless);
    terminal.wait_for("images/s");
    testbed::signal(control.pid("a:0").unwrap(), Signal::KILL);
    terminal.wait_for("warning   ");
    terminal.wait_for("signal 9");
    terminal.wait_for("training continues");
    terminal.signal(Signal::INT);
    terminal.expect_exit(4);
    terminal.wait_for("the same command continues from step");

    let mut resumed = start(&fixture, &endless);
    resumed.wait_for("resuming  from step ");
    resumed.signal(Signal::INT);
    resumed.expect_exit(4);

    start(&fixture, &format!("{TINY} --output other --verbose")).wait_for("INFO generation 1 trains");

    let mut refused = start(&fixture, &format!("{endless} --seed 5"));
    refused.expect_exit(2);
    refused.wait_for("error     the run in the output folder was started with another recipe");
}
