//! `events.jsonl`: the events of a run, as sentences for people. Some sentences are parsed here, because the
//! reason why a generation ended is recorded nowhere else.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use m2t_common::{Generation, Timestamp};
use serde::{Deserialize, Serialize};

use super::Warnings;
use super::jsonl::JsonlReader;

pub const EVENTS: &str = "events.jsonl";

/// A line of `events.jsonl`. Lines from early versions have neither `weight` nor `generation`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedEvent {
    /// Time of the event.
    pub at: Timestamp,
    /// Stable name of the kind of event, such as `generation_formed`.
    pub kind: String,
    /// Description in one sentence.
    pub text: String,
    /// Severity of the event.
    #[serde(default)]
    pub weight: Severity,
    /// Generation that the event is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
}

impl LoggedEvent {
    /// Returns the reason that an event of the kind `draining` gives.
    pub fn drain_reason(&self) -> Option<String> {
        self.text.split_once(": ").map(|(_, why)| why.to_owned())
    }

    /// Whether a generation ended because its drain was complete.
    pub fn completes_drain(&self) -> bool {
        ended(&self.text).is_some_and(|(_, cause)| cause.starts_with("it drained"))
    }
}

/// Severity of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Normal operation.
    #[default]
    Usual,
    /// Something was lost, damaged or refused; the run continues or waits.
    Trouble,
    /// The run cannot continue.
    End,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventSummary {
    /// Times of the first and the last event, in milliseconds since 1970.
    pub span: Option<(u64, u64)>,
    /// Why each generation ended.
    pub ends: BTreeMap<u64, String>,
    /// When each generation began to train, in milliseconds since 1970.
    pub training_since: BTreeMap<u64, u64>,
    /// Completed checkpoints, including those deleted since.
    pub n_checkpoints: u64,
    /// Kind and text of the event that ended the run.
    pub ending: Option<(String, String)>,
    pub state_digest: Option<String>,
}

impl EventSummary {
    /// Reads the events of the run in `folder`. If there are none, adds a warning.
    pub fn read(folder: &Path, warnings: &mut Warnings) -> io::Result<Self> {
        let mut events = Self::default();
        let Some(mut lines) = JsonlReader::<LoggedEvent>::open(&folder.join(EVENTS))? else {
            warnings.add(format_args!(
                "{EVENTS} is missing: the times of steps and the reasons of regroups are unknown."
            ));
            return Ok(events);
        };
        let mut draining = None;
        while let Some(event) = lines.read()? {
            events.add(&event, &mut draining);
        }
        warnings.add_line_stats(EVENTS, &lines.stats);
        Ok(events)
    }

    fn add(&mut self, event: &LoggedEvent, draining: &mut Option<String>) {
        let (at, text) = (event.at.0, event.text.as_str());
        let (first, _) = self.span.unwrap_or((at, at));
        self.span = Some((first.min(at), at.max(first)));
        match event.kind.as_str() {
            "draining" => *draining = event.drain_reason(),
            "generation_ended" if let Some((generation, cause)) = ended(text) => {
                let of_drain = draining.take().filter(|_| event.completes_drain());
                self.ends.insert(generation, of_drain.unwrap_or(cause));
            }
            "generation_training" => {
                self.ending = None;
                if let Some(generation) = number_in(text, "generation ") {
                    self.training_since.insert(generation, at);
                }
            }
            "checkpoint_complete" => self.n_checkpoints += 1,
            kind @ ("run_finished" | "run_stopped" | "run_failed") => {
                if let Some(why) = draining.take()
                    && let Some(last) = self.training_since.keys().next_back()
                {
                    self.ends.entry(*last).or_insert(why);
                }
                self.ending = Some((kind.to_owned(), text.to_owned()));
                if let Some((_, digest)) = text.split_once("digest is ") {
                    self.state_digest = Some(digest.to_owned());
                }
            }
            _ => {}
        }
    }
}

/// Parses "generation 3 ended: the cause".
fn ended(text: &str) -> Option<(u64, String)> {
    let (number, cause) = text.strip_prefix("generation ")?.split_once(" ended: ")?;
    Some((number.parse().ok()?, cause.to_owned()))
}

/// Parses the number after `before`, with which `text` must begin.
fn number_in(text: &str, before: &str) -> Option<u64> {
    let rest = text.strip_prefix(before)?;
    let n_digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    rest[..n_digits].parse().ok()
}
