//! The programs that `m2t train` would start for a command line, and its refusals.

use clap::Parser;
use m2t_common::UsageError;
use m2t_decision::RunSetup;
use m2t_machine::devices::Devices;

use super::extension::RunExtension;
use super::*;

#[derive(Parser)]
struct Typed {
    #[command(flatten)]
    options: TrainOptions,
}

fn typed(arguments: &[&str]) -> TrainOptions {
    let arguments = std::iter::once("m2t train").chain(arguments.iter().copied());
    let arguments = arguments.map(|argument| published_spelling(argument.into()));
    Typed::try_parse_from(arguments)
        .map_err(|e| e.to_string())
        .unwrap()
        .options
}

const ALONE: MachinePosition = MachinePosition { machine: 0, of: 1 };

#[derive(Debug)]
enum MachineRole {
    Lead(Leader),
    Follow(Follower),
}

impl TrainOptions {
    fn invocation(&self, position: MachinePosition) -> Result<Invocation<'_>, UsageError> {
        Invocation::new(
            self,
            position,
            self.shared.devices.clone().unwrap_or(Devices::Cpu(1)),
        )
    }

    /// Takes the steps of `run_programs` that need neither images nor other programs.
    fn role(&self, position: MachinePosition) -> Result<MachineRole, UsageError> {
        let invocation = self.invocation(position)?;
        if position.machine > 0 {
            return Follower::new(&invocation).map(MachineRole::Follow);
        }
        invocation.check_for_machine_0()?;
        let recipe = invocation.undecided(&StoredRun::default())?.provisional;
        let setup = RunSetup {
            branch: None,
            owns_encoder: false,
            recipe,
            start: m2t_decision::Start::default(),
            init: None,
            teacher: None,
        };
        let leader = Leader::new(&invocation, &setup, &invocation.devices(None));
        Ok(MachineRole::Lead(leader))
    }
}

fn text(arguments: &[OsString]) -> String {
    let words: Vec<_> = arguments.iter().map(|word| word.to_string_lossy()).collect();
    words.join(" ")
}

fn led(arguments: &[&str], position: MachinePosition) -> (String, String) {
    match typed(arguments).role(position).unwrap() {
        MachineRole::Lead(Leader { plan, .. }) => [0, 1].map(|i| text(&plan.programs[i].arguments)).into(),
        MachineRole::Follow(_) => panic!("it follows"),
    }
}

#[test]
fn the_published_command_is_a_coordinator_and_a_daemon() {
    let listen = "127.0.0.1:0";
    for name in ["--experiment-name", "--experiment_name", "-expn", "--expn"] {
        let arguments = [
            "-b",
            "256",
            "-d",
            "cpu:2",
            name,
            "my_run",
            "-f",
            "8x_v100_100e",
            "--data",
            "/",
            "--listen",
            listen,
        ];
        let (coordinator, daemon) = led(&arguments, ALONE);
        assert_eq!(
            coordinator,
            "--experiment 8x_v100_100e --data / --output outputs/my_run --batch-size 256 --start-devices 2 --listen 127.0.0.1:0 --machines 1"
        );
        assert_eq!(
            daemon,
            "--devices cpu:2 --token-file outputs/my_run/state/security/worker.token"
        );
    }
    let (coordinator, _) = led(
        &["-f", "8x_v100_100e", "-expn=x", "--data", "/", "--world", "2"],
        ALONE,
    );
    assert!(coordinator.contains("--output outputs/x "), "{coordinator}");
}

#[test]
fn the_published_experiment_files_are_known_by_their_paths() {
    let file = "momentum_teacher/exps/arxiv/exp_8_v100/momentum2_teacher_100e_exp.py";
    let (coordinator, _) = led(&["-f", file, "--data", "/"], ALONE);
    assert!(
        coordinator.contains("--experiment 8x_v100_100e ") && coordinator.contains("outputs/8x_v100_100e"),
        "{coordinator}"
    );
}

#[test]
fn four_machines_are_one_that_leads_and_three_that_follow() {
    let more = ["-b", "4096", "-d", "cpu:1", "-f", "32x_v100_100e", "--data", "/"];
    let lead = [&more[..], &["--insecure"]].concat();
    let (coordinator, daemon) = led(&lead, MachinePosition { machine: 0, of: 4 });
    assert!(coordinator.ends_with("--insecure"), "{coordinator}");
    assert!(daemon.ends_with("--insecure"), "{daemon}");
    let (coordinator, daemon) = led(&more, MachinePosition { machine: 0, of: 4 });
    assert!(
        coordinator.ends_with(" --all-interfaces --machines 4") && !coordinator.contains("--listen"),
        "{coordinator}"
    );
    let daemon = daemon
        .strip_suffix(" --token-file outputs/32x_v100_100e/state/security/worker.token")
        .unwrap();
    assert!(
        daemon.starts_with("--devices cpu:1 --name ") && daemon.ends_with("-0"),
        "{daemon}"
    );
    let follow = [&more[..], &["--coordinator", "first:7117"]].concat();
    let MachineRole::Follow(Follower { daemon, .. }) = typed(&follow)
        .role(MachinePosition { machine: 3, of: 4 })
        .unwrap()
    else {
        panic!("it leads");
    };
    let daemon = text(&daemon.arguments);
    assert!(
        daemon.contains("-3 --coordinator first:7117 --data /") && daemon.starts_with("--devices cpu:1"),
        "{daemon}"
    );
}

#[test]
fn machines_and_devices_choose_between_the_runs_of_one_published_file() {
    let file = "exps/exp_128_2080ti/momentum2_teacher_100e_4096batch_16mm_exp.py";
    let arguments = ["-b", "4096", "-f", file, "--data", "/", "-d", "cpu:8"];
    for (of, preset) in [(4, "32x_v100_100e"), (16, "128x_2080ti_100e")] {
        let (coordinator, _) = led(&arguments, MachinePosition { machine: 0, of });
        let expected = format!("--experiment {preset} --data / --output outputs/{preset} ");
        assert!(coordinator.starts_with(&expected), "{coordinator}");
    }
    let refusal = typed(&arguments).role(MachinePosition { machine: 0, of: 2 });
    let said = refusal.unwrap_err().to_string();
    assert!(
        said.contains("32x_v100_100e") && said.contains("128x_2080ti_100e"),
        "{said}"
    );
}

#[test]
fn machines_that_share_the_output_folder_find_machine_0_there() {
    let follower = MachinePosition { machine: 1, of: 4 };
    for (arguments, folder) in [
        (&["-f", "32x_v100_100e"][..], "outputs/32x_v100_100e"),
        (&["-f", "32x_v100_100e", "-expn", "mine"], "outputs/mine"),
    ] {
        let MachineRole::Follow(Follower { daemon, .. }) = typed(arguments).role(follower).unwrap() else {
            panic!("it leads");
        };
        let expected = format!(" --coordinator {folder} --token-file {folder}/state/security/worker.token");
        assert!(text(&daemon.arguments).ends_with(&expected), "{daemon:?}");
    }
}

#[test]
fn options_for_common_recipe_keys_are_passed_on() {
    let arguments = [
        "-f",
        "8x_v100_100e",
        "--data",
        "/",
        "--epochs",
        "40",
        "--lr",
        "1e-7",
        "--seed",
        "3",
        "--world",
        "2",
    ];
    let MachineRole::Lead(leader) = typed(&arguments).role(ALONE).unwrap() else {
        panic!("it follows");
    };
    let (_, setup) = &leader.plan.programs[0].environment[0];
    let training = serde_json::from_str::<RunSetup>(setup).unwrap().recipe.training;
    assert_eq!(training.length, m2t_common::recipe::Length::Epochs(40));
    assert_eq!((training.lr256, training.seed, training.world), (1e-7, 3, 2));
}

#[test]
fn what_is_missing_or_means_nothing_is_said_in_a_sentence() {
    let preset = ["-f", "8x_v100_100e", "--data", "/"];
    for (more, position, expected) in [
        (&["--coordinator", "a:1"][..], ALONE, "leave --coordinator out"),
        (&["-b", "1"], ALONE, "--set batch=1: batch = 1"),
        (
            &["--experiment-name", "../x"],
            ALONE,
            "the name of a folder in outputs/",
        ),
        (
            &["--experiment-name", ""],
            ALONE,
            "the name of a folder in outputs/",
        ),
    ] {
        let arguments = [&preset[..], more].concat();
        let said = typed(&arguments).role(position).unwrap_err().to_string();
        assert!(said.contains(expected), "{more:?}: {said}");
    }
    let said = typed(&["-f", "8x_v100_100e"])
        .role(ALONE)
        .unwrap_err()
        .to_string();
    assert!(said.contains("data/imagenet_train does not exist"), "{said}");
    let said = typed(&["-f", "8x_v100_100", "--data", "/"])
        .role(ALONE)
        .unwrap_err()
        .to_string();
    assert!(said.contains("8x_v100_100e"), "{said}");
}

#[test]
fn other_machines_wait_until_machine_0_extends_a_finished_run() {
    let output = tempfile::tempdir().unwrap();
    let follower = MachinePosition { machine: 1, of: 2 };
    let arguments = ["-f", "8x_v100_100e", "--epochs", "200", "--extend"];
    let role = typed(&arguments).role(follower).unwrap();
    let MachineRole::Follow(Follower { extension, .. }) = role else {
        panic!("it leads");
    };
    let extension = RunExtension {
        output: output.path().to_owned(),
        ..extension.unwrap()
    };
    let write = |name: &str, json: serde_json::Value| {
        std::fs::write(output.path().join(name), json.to_string()).unwrap();
    };
    let shorter = typed(&["-f", "8x_v100_100e"]);
    let shorter = shorter
        .invocation(ALONE)
        .unwrap()
        .undecided(&StoredRun::default())
        .unwrap()
        .provisional;
    write("recipe.json", serde_json::to_value(shorter).unwrap());
    assert!(!extension.is_awaited(), "its daemon waits for the coordinator");
    write("coordinator.json", "finished".into());
    assert!(extension.is_awaited());
    write("recipe.json", serde_json::to_value(&extension.recipe).unwrap());
    assert!(!extension.is_awaited(), "the longer run is finished, too");
}
