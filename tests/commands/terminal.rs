//! What `m2t train` shows in a terminal.

use rustix::process::Signal;
use testbed::Terminal;

use crate::fixture::CommandFixture;

const TINY: &str = "m2t train -f tiny.toml --data set/train -d cpu:1 --listen 127.0.0.1:0";
const COLUMNS: u16 = 100;

fn start(fixture: &CommandFixture, line: &str) -> Terminal {
    Terminal::start(fixture.command(line), (COLUMNS, 80))
}

/// Returns the trainers that work in the fixture's folder.
fn trainers(fixture: &CommandFixture) -> Vec<i32> {
    let folder = fixture.folder.path().canonicalize().unwrap();
    let of_fixture = |entry: std::fs::DirEntry| {
        let name = std::fs::read_to_string(entry.path().join("comm")).ok()?;
        let is_ours = name.trim() == "m2t-trainer" && entry.path().join("cwd").read_link().ok()? == folder;
        entry.file_name().to_str()?.parse().ok().filter(|_| is_ours)
    };
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes.filter_map(of_fixture).collect()
}

#[test]
fn two_epochs_from_weights_fit_on_one_screen() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let mut verbose = start(
        &fixture,
        &format!("{TINY} --set steps=1 --output first --verbose"),
    );
    verbose.wait_for("INFO generation 1 trains");
    verbose.expect_exit(0);

    let small = "--set hidden_dim=16 --set low_dim=8 --listen 127.0.0.1:0";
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
    fixture.few_photographs();
    let endless = format!("{TINY} --set steps=100000 --output run");
    let mut terminal = start(&fixture, &endless);
    terminal.wait_for("images/s");
    testbed::signal(trainers(&fixture)[0], Signal::KILL);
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

    let mut refused = start(&fixture, &format!("{endless} --seed 5"));
    refused.expect_exit(2);
    refused.wait_for("error     the run in the output folder was started with another recipe");
}
