//! The view as drawn and as changed by keys.

use std::time::{Duration, Instant};

use crossterm::event::KeyCode::{self, Char, Down, End, Esc, Home, PageUp, Tab};
use crossterm::event::{KeyEvent, KeyModifiers};
use itertools::Itertools;
use m2t_common::Step;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::status::{MachineActivity, PhaseName, RunEvent, Status};
use m2t_common::quality::evaluation::Method;
use m2t_common::quality::verdict::{Change, Comparison, Figure};

use super::view::LossChart;
use super::view::{KeyAction, View};
use crate::table::render;
use crate::table::tests::{device, machine, status};

/// Returns the screen without styles.
fn drawn(view: &mut View, width: usize, height: usize) -> String {
    let text = format!("m{}", view.draw(width, height, Instant::now()).join("\n"));
    text.split('\x1b')
        .map(|part| part.split_once('m').unwrap().1)
        .collect()
}

fn shown(view: &mut View) -> String {
    drawn(view, 80, 24)
}

fn type_keys(view: &mut View, codes: &[KeyCode]) -> Vec<KeyAction> {
    let press = |code: &KeyCode| {
        shown(view);
        view.handle_key((*code).into())
    };
    codes.iter().filter_map(press).collect()
}

#[test]
fn a_training_run_fits_a_terminal_of_80_by_24() {
    let mut view = View::new(status());
    (1..128).for_each(|step| view.losses.add(step, Some(if step < 64 { 3.5 } else { 3.0 })));
    let seen = shown(&mut view);
    for line in render(&status())
        .lines()
        .chain(["loss 3.500 ███", "▁▁▁", "q quit"])
    {
        assert!(seen.contains(line), "{line}\n{seen}");
    }
}

#[test]
fn health_verdict_and_machines_of_an_evaluated_run_fit_80_by_24() {
    let figure = |score| Figure {
        step: Step(124),
        top1: Some(score),
        miou: None,
        pixels: 160,
        multiply_adds: 1.11e8,
    };
    let mut status = status();
    status.evaluations = vec![status.evaluations[0].clone(); 2];
    status.evaluations[1].method = Method::Probe;
    status.measures.insert("effective_rank".to_owned(), 79.0);
    status.comparison = Some(Comparison {
        change: Change::Better,
        text: "so far, the encoder is better than the pretrained weights; \
               k-NN accuracy 56.2 % against 40.0 % (+16.2 ± 1.5 points) at step 124"
            .to_owned(),
        result: figure(0.5625),
        baselines: vec![figure(0.4)],
        standard_error: Some(0.015),
        teacher: Some(figure(0.8)),
    });
    let mut view = View::new(status);
    (1..128).for_each(|step| view.losses.add(step, Some(if step < 64 { 3.5 } else { 3.0 })));

    let seen = shown(&mut view);
    for line in [
        "phase         ● training: 4 of 4 devices\n",
        "evaluation    k-NN 56.2 %, probe 56.2 % on 400 images, after epoch 2\n",
        "verdict       so far, the encoder is better than the pretrained weights\n",
        "● a  10.0.0.1",
        "○ spare-machine",
    ] {
        assert!(seen.contains(line), "{line}\n{seen}");
    }
    type_keys(&mut view, &[End]);
    assert!(shown(&mut view).contains("baseline      40.0 % at 160 pixels, 111 M MACs per image"));
}

#[test]
fn a_run_that_waits_says_for_what_and_is_shown_in_every_size() {
    let mut view = View::new(Status {
        phase: PhaseName::Gathering,
        reason: "waiting for 3".to_owned(),
        progress: None,
        machines: vec![],
        ..status()
    });
    assert!(shown(&mut view).contains("◐ gathering: waiting for 3"));
    view.losses.add(64, Some(9.0));
    view.update(status());
    for (width, height) in [0, 1, 2, 7, 20, 40, 80, 250]
        .into_iter()
        .cartesian_product([0, 1, 2, 3, 8, 24, 90])
    {
        for key in [End, Char('s'), Char('n'), Home] {
            type_keys(&mut view, &[key]);
            assert_eq!(view.draw(width, height, Instant::now()).len(), height);
            let seen = drawn(&mut view, width, height);
            assert!(
                seen.lines().all(|row| row.chars().count() <= width.max(1)),
                "{seen}"
            );
        }
    }
}

#[test]
fn without_colours_there_are_none_and_with_them_there_are() {
    for has_colours in [false, true] {
        crossterm::style::force_color_output(has_colours);
        let rows = View::new(status()).draw(80, 24, Instant::now());
        assert_eq!(rows.concat().contains("\x1b[38;"), has_colours);
    }
}

#[test]
fn a_hundred_and_twenty_eight_ranks_are_scrolled_through() {
    let machines = (0..16).map(|m| {
        machine(
            &format!("node-{m:02}"),
            MachineActivity::Training,
            "training",
            (0..8).map(|d| device(d, &[m * 8 + d], 0..1)).collect(),
        )
    });
    let mut view = View::new(Status {
        world: 128,
        machines: machines.collect(),
        ..status()
    });
    let top = shown(&mut view);
    assert!(top.contains("16 machines, 128 of 128 devices host the 128 ranks") && !top.contains("node-15"));
    let mut all = String::new();
    for _ in 0..200 {
        type_keys(&mut view, &[Down]);
        all += &shown(&mut view);
    }
    assert!((0..128).all(|rank| all.contains(&format!("ranks {rank} "))));
    let drain = KeyAction::Send(OperatorCommand::Drain("node-14".parse().unwrap()));
    assert_eq!(
        type_keys(&mut view, &[End, PageUp, PageUp, Char('d'), Char('y')]),
        [drain]
    );
    assert_eq!(type_keys(&mut view, &[Home, Char('d'), Char('y')]), []);
    assert_eq!(shown(&mut view), top);
}

#[test]
fn an_order_is_given_once_it_is_meant() {
    let mut view = View::new(status());
    for (key, command) in [
        ('p', OperatorCommand::Pause),
        ('r', OperatorCommand::Resume),
        ('s', OperatorCommand::Stop),
    ] {
        for no in [Char('n'), Esc, Down, Char('q')] {
            assert_eq!(type_keys(&mut view, &[Char(key), no, Char('y')]), []);
        }
        type_keys(&mut view, &[Char(key)]);
        assert!(shown(&mut view).contains(&format!("{command:?} the run?")));
        assert_eq!(type_keys(&mut view, &[Char('y')]), [KeyAction::Send(command)]);
        assert!(shown(&mut view).ends_with("asking the coordinator…"));
    }
    assert_eq!(type_keys(&mut view, &[Char('q'), Char('s')]), [KeyAction::Quit]);
    assert_eq!(
        view.handle_key(KeyEvent::new(Char('c'), KeyModifiers::CONTROL)),
        Some(KeyAction::Quit)
    );
}

#[test]
fn a_coordinator_that_is_gone_is_told_of_until_it_is_back() {
    let (mut view, since) = (View::new(status()), Instant::now());
    view.connection_lost("connection refused".to_owned(), since);
    view.connection_lost("no route to it".to_owned(), since + Duration::from_secs(5));
    let seen = view.draw(80, 24, since + Duration::from_secs(75)).concat();
    assert!(
        seen.contains("NO COORDINATOR for 1 min 15 s; training may continue. no route to it"),
        "{seen}"
    );
    let stale = shown(&mut view);
    assert!(
        stale.contains("unknown; last seen training") && stale.contains("128 of 1240"),
        "{stale}"
    );
    assert!(
        !stale.contains("● training") && !stale.contains(" left"),
        "{stale}"
    );
    assert!(stale.find("NO COORDINATOR") < stale.find("my_run"), "{stale}");
    view.update(status());
    assert!(!shown(&mut view).contains("NO COORDINATOR"));
}

#[test]
fn the_log_goes_on_where_it_was_scrolls_and_shows_regroups_alone() {
    let mut view = View::new(status());
    let event = |i| RunEvent {
        kind: "checkpoint_complete".to_owned(),
        text: format!("checkpoint {i}"),
        ..status().events.remove(0)
    };
    for i in 0..30 {
        view.update(Status {
            events: vec![event(i), event(i + 1)],
            ..status()
        });
    }
    assert_eq!(view.status.events.len(), 32, "no event twice");
    for (key, present, absent) in [
        (Tab, "checkpoint 30", "formed"),
        (End, "formed", "checkpoint 30"),
        (Char('g'), "formed", "checkpoint"),
    ] {
        type_keys(&mut view, &[key]);
        let seen = shown(&mut view);
        assert!(seen.contains(present) && !seen.contains(absent), "{seen}");
    }
}

#[test]
fn losses_that_a_resume_takes_back_are_taken_out_and_many_are_thinned() {
    let mut chart = LossChart::default();
    (1..=5000).for_each(|step| chart.add(step, Some((4 - step / 2000) as f64)));
    assert!(chart.draw(20, 2)[1].contains("2.000 █"));
    chart.add(3000, Some(f64::NAN));
    assert!(chart.draw(20, 2)[1].contains("3.000 █"));
}

#[test]
fn the_selection_stays_with_its_machine_when_rows_above_appear() {
    let mut view = View::new(status());
    type_keys(&mut view, &[Down; 15]);
    shown(&mut view);
    view.update(Status {
        reason: "a long reason ".repeat(10),
        ..status()
    });
    let drain = KeyAction::Send(OperatorCommand::Drain("spare-machine".parse().unwrap()));
    assert_eq!(type_keys(&mut view, &[Char('d'), Char('y')]), [drain]);
}
