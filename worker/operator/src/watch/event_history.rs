//! The run's events since the view was opened, and the earlier ones that the first status contained.

use m2t_common::status::RunEvent;

const MAX_EVENTS: usize = 1000;

const OF_REGROUPS: [&str; 9] = [
    "generation_ended",
    "generation_formed",
    "generation_training",
    "recovered",
    "recovering",
    "machine_lost",
    "gpu_quarantined",
    "machine_set_aside",
    "device_failed_too",
];

pub(super) fn is_of_regroup(event: &RunEvent) -> bool {
    OF_REGROUPS.contains(&event.kind.as_str())
}

/// Events, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct EventHistory {
    events: Vec<RunEvent>,
}

impl EventHistory {
    pub(super) fn update(&mut self, newest: &[RunEvent]) {
        let known = self
            .events
            .last()
            .and_then(|last| newest.iter().rposition(|event| event == last));
        let from = known.map_or(0, |i| i + 1);
        self.events.extend_from_slice(&newest[from..]);
        let surplus = self.events.len().saturating_sub(MAX_EVENTS);
        self.events.drain(..surplus);
    }

    pub(super) fn events(&self, filter: EventFilter) -> impl Iterator<Item = &RunEvent> {
        self.events
            .iter()
            .filter(move |event| filter == EventFilter::All || is_of_regroup(event))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventFilter {
    All,
    Regroups,
}

/// Wraps a text into lines of at most `width` characters, between words if possible. `indent` applies to all
/// lines but the first.
pub(super) fn wrap(text: &str, width: usize, indent: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    let mut used = 0;
    for word in text.split(' ') {
        let mut word: Vec<char> = word.chars().collect();
        let is_first = used == 0 || (lines.len() > 1 && used == indent);
        if !is_first && used + 1 + word.len() > width {
            lines.push(" ".repeat(indent));
            used = indent;
        } else if !is_first {
            lines.last_mut().expect("there is a line").push(' ');
            used += 1;
        }
        loop {
            let room = width.saturating_sub(used).max(1);
            let rest = word.split_off(word.len().min(room));
            used += word.len();
            lines.last_mut().expect("there is a line").extend(word);
            if rest.is_empty() {
                break;
            }
            lines.push(" ".repeat(indent));
            used = indent;
            word = rest;
        }
    }
    lines
}
