//! The launcher's actions for sequences of events.

use clap::Parser;

use super::*;
use crate::launch::{LaunchOptions, hosts};

#[derive(Parser)]
struct Typed {
    #[command(flatten)]
    options: LaunchOptions,
}

fn crew() -> Launcher {
    let typed = "m2t hosts.txt -f 8x_v100_100e --data /data --output /runs/one";
    let options = Typed::try_parse_from(typed.split(' ')).map_err(|e| e.to_string());
    let hosts = hosts::read("me@a cpu:1\nb cpu:2 --data /fast").unwrap();
    Launcher::new(LaunchPlan::new(&options.unwrap().options, &hosts).unwrap())
}

/// Abbreviates actions to `NUMBER run ARGUMENTS`, `NUMBER stop`, `NUMBER kill`, `finish CODE`. Omits output.
fn short(actions: Vec<LaunchAction>) -> Vec<String> {
    let word = |act| match act {
        LaunchAction::Print(_) | LaunchAction::Command(_, HostCommand::Done) => None,
        LaunchAction::Finish(code) => Some(format!("finish {code}")),
        LaunchAction::Command(number, HostCommand::Run(spec, _)) => Some(format!(
            "{number} run {}",
            spec.arguments.join(" ".as_ref()).display()
        )),
        LaunchAction::Command(number, HostCommand::Stop) => Some(format!("{number} stop")),
        LaunchAction::Command(number, HostCommand::Kill) => Some(format!("{number} kill")),
    };
    actions.into_iter().filter_map(word).collect()
}

impl Launcher {
    fn event(&mut self, now: Instant, number: usize, event: HostEvent) -> Vec<LaunchAction> {
        self.handle(now, LaunchInput::Host(number, event))
    }
}

fn listening() -> HostEvent {
    HostEvent::Output("listening on 0.0.0.0:7117".to_owned(), 0)
}

/// A launcher whose run trains on two hosts.
fn running(now: Instant) -> Launcher {
    let mut crew = crew();
    for number in 0..3 {
        crew.event(now, number, HostEvent::Hello(String::new()));
    }
    assert_eq!(short(crew.event(now, 0, listening())).len(), 2);
    crew
}

#[test]
fn daemons_start_once_all_are_reached_and_the_coordinator_listens() {
    let now = Instant::now();
    let mut crew = crew();
    assert!(short(crew.event(now, 2, HostEvent::Hello(String::new()))).is_empty());
    assert!(short(crew.event(now, 0, HostEvent::Hello(String::new()))).is_empty());
    let coordinator = short(crew.event(now, 1, HostEvent::Hello(String::new())));
    assert_eq!(
        coordinator,
        ["0 run --experiment 8x_v100_100e --data /data --output /runs/one --listen 0.0.0.0:7117"]
    );
    crew.event(now, 0, HostEvent::Token("secret".to_owned()));
    // Only the coordinator's address counts.
    assert!(short(crew.event(now, 1, listening())).is_empty());
    let actions = crew.event(now, 0, listening());
    let tokens = actions.iter().filter_map(|act| match act {
        LaunchAction::Command(_, HostCommand::Run(spec, _)) => Some(spec.environment[0].1.as_str()),
        _ => None,
    });
    assert_eq!(tokens.collect::<Vec<_>>(), ["secret", "secret"]);
    assert!(!format!("{:?}", short(actions.clone())).contains("secret"));
    assert_eq!(
        short(actions),
        [
            "1 run --name a --devices cpu:1 --coordinator a:7117",
            "2 run --name b --devices cpu:2 --data /fast --coordinator a:7117"
        ]
    );
    // A restarted coordinator prints its address again.
    assert!(short(crew.event(now, 0, listening())).is_empty());
}

#[test]
fn a_host_that_is_refused_at_first_begins_nothing() {
    let now = Instant::now();
    let mut crew = crew();
    crew.event(now, 0, HostEvent::Hello(String::new()));
    assert_eq!(
        short(crew.event(now, 2, HostEvent::Refused("no route".to_owned()))),
        ["finish 2"]
    );
}

#[test]
fn the_launch_ends_with_the_run_and_with_its_code() {
    let now = Instant::now();
    let mut crew = running(now);
    assert!(short(crew.event(now, 1, HostEvent::Ended(0))).is_empty());
    assert!(short(crew.event(now, 0, HostEvent::Ended(0))).is_empty());
    assert_eq!(short(crew.event(now, 2, HostEvent::Ended(0))), ["finish 0"]);
}

#[test]
fn ctrl_c_stops_the_coordinator_and_once_more_kills_all() {
    let now = Instant::now();
    let mut crew = running(now);
    assert_eq!(short(crew.handle(now, LaunchInput::Interrupt)), ["0 stop"]);
    crew.event(now, 1, HostEvent::Ended(4));
    assert_eq!(
        short(crew.handle(now, LaunchInput::Interrupt)),
        ["0 kill", "2 kill"]
    );
    crew.event(now, 0, HostEvent::Ended(3));
    assert_eq!(short(crew.event(now, 2, HostEvent::Ended(3))), ["finish 3"]);
    // Before anything runs, the launcher just exits.
    assert_eq!(
        short(self::crew().handle(now, LaunchInput::Interrupt)),
        ["finish 4"]
    );
}

#[test]
fn daemons_that_outlive_the_coordinator_are_told_then_killed_then_named() {
    let now = Instant::now();
    let mut crew = running(now);
    crew.event(now, 1, HostEvent::Ended(0));
    crew.event(now, 0, HostEvent::Ended(0));
    let first = crew.deadline.unwrap();
    assert!(short(crew.handle(now, LaunchInput::Timeout)).is_empty());
    assert_eq!(short(crew.handle(first, LaunchInput::Timeout)), ["2 stop"]);
    let second = crew.deadline.unwrap();
    assert_eq!(short(crew.handle(second, LaunchInput::Timeout)), ["2 kill"]);
    let third = crew.deadline.unwrap();
    let actions = crew.handle(third, LaunchInput::Timeout);
    let said = format!("{actions:?}");
    assert!(said.contains("b: m2t-worker may still be running"), "{said}");
    assert_eq!(short(actions), ["finish 0"]);
}

#[test]
fn a_refused_daemon_stops_the_run_and_its_code_is_the_launchs() {
    let now = Instant::now();
    let mut crew = running(now);
    assert_eq!(short(crew.event(now, 2, HostEvent::Ended(2))), ["0 stop"]);
    crew.event(now, 0, HostEvent::Ended(4));
    assert_eq!(short(crew.event(now, 1, HostEvent::Ended(4))), ["finish 2"]);
}

#[test]
fn a_run_without_daemons_is_stopped_and_a_broken_connection_stops_nothing() {
    let now = Instant::now();
    let mut crew = running(now);
    let cut = HostEvent::Notice("its part of the run continues".to_owned());
    let actions = crew.event(now, 2, cut);
    assert!(
        matches!(&actions[..], [LaunchAction::Print(line)] if line.contains("continues")),
        "{actions:?}"
    );
    crew.event(now, 1, HostEvent::Ended(3));
    assert!(crew.deadline.is_none());
    crew.event(now, 2, HostEvent::Ended(3));
    let due = crew.deadline.unwrap();
    assert_eq!(short(crew.handle(due, LaunchInput::Timeout)), ["0 stop"]);
    assert_eq!(short(crew.event(now, 0, HostEvent::Ended(4))), ["finish 3"]);
}

#[test]
fn a_run_with_other_daemons_outlives_those_of_the_launch() {
    let now = Instant::now();
    let mut crew = running(now);
    crew.plan.has_other_daemons = true;
    for daemon in [1, 2] {
        assert!(short(crew.event(now, daemon, HostEvent::Ended(4))).is_empty());
    }
    assert_eq!(crew.deadline, None);
}

#[test]
fn the_first_signal_kills_nothing_even_if_the_run_is_stopping() {
    let now = Instant::now();
    let mut crew = running(now);
    crew.event(now, 2, HostEvent::Ended(2));
    assert!(short(crew.handle(now, LaunchInput::Interrupt)).is_empty());
    assert_eq!(
        short(crew.handle(now, LaunchInput::Interrupt)),
        ["0 kill", "1 kill"]
    );
}
