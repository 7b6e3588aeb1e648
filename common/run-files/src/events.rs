//! `events.jsonl`: the events of a run, as sentences for people and fields for programs.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use m2t_common::{Generation, Timestamp, upgrade};
use serde::{Deserialize, Serialize};

use super::Warnings;
use super::jsonl::JsonlReader;

pub const EVENTS: &str = "events.jsonl";

/// A line of `events.jsonl`.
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
    /// Why the devices stop, or why a generation ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Whether a generation ended because its drain was complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drained: Option<bool>,
    /// Digest of the state with which the run finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_digest: Option<String>,
}

impl LoggedEvent {
    /// Supplies the fields that a stored line lacks.
    pub fn upgraded(self) -> Self {
        let fields = upgrade::records::event_fields(&self.kind, &self.text);
        Self {
            generation: self.generation.or(fields.generation),
            cause: self.cause.or(fields.cause),
            drained: self.drained.or(fields.drained),
            state_digest: self.state_digest.or(fields.state_digest),
            ..self
        }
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
    /// Whether an operator has set or removed a deadline.
    pub has_ordered_deadline: bool,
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
            events.add(&event.upgraded(), &mut draining);
        }
        warnings.add_line_stats(EVENTS, &lines.stats);
        Ok(events)
    }

    fn add(&mut self, event: &LoggedEvent, draining: &mut Option<String>) {
        let at = event.at.0;
        let (first, _) = self.span.unwrap_or((at, at));
        self.span = Some((first.min(at), at.max(first)));

        match event.kind.as_str() {
            "draining" => draining.clone_from(&event.cause),
            "generation_ended"
                if let Some((generation, cause)) = event.generation.zip(event.cause.clone()) =>
            {
                let of_drain = draining.take().filter(|_| event.drained == Some(true));
                self.ends.insert(generation.0, of_drain.unwrap_or(cause));
            }
            "generation_training" => {
                self.ending = None;
                if let Some(generation) = event.generation {
                    self.training_since.insert(generation.0, at);
                }
            }
            "ordered" if event.text.contains(" to end") || event.text.contains("the deadline") => {
                self.has_ordered_deadline = true;
            }
            "checkpoint_complete" => self.n_checkpoints += 1,
            kind @ ("run_finished" | "run_stopped" | "run_failed") => {
                if let Some(why) = draining.take()
                    && let Some(last) = self.training_since.keys().next_back()
                {
                    self.ends.entry(*last).or_insert(why);
                }

                self.ending = Some((kind.to_owned(), event.text.clone()));
                if event.state_digest.is_some() {
                    self.state_digest.clone_from(&event.state_digest);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_count_whatever_the_sentences_say() {
        let mut summary = EventSummary::default();
        let mut draining = None;
        for fields in [
            r#""kind":"draining","cause":"a leaves""#,
            r#""kind":"generation_ended","generation":1,"cause":"step 9","drained":true"#,
            r#""kind":"generation_ended","generation":2,"cause":"b is lost","drained":false"#,
            r#""kind":"run_finished","state_digest":"d""#,
        ] {
            let line = format!(r#"{{"at":1,"text":"other: words",{fields}}}"#);
            let event: LoggedEvent = serde_json::from_str(&line).unwrap();
            summary.add(&event.upgraded(), &mut draining);
        }
        assert_eq!(Vec::from_iter(summary.ends.values()), ["a leaves", "b is lost"]);
        assert_eq!(summary.state_digest.as_deref(), Some("d"));
    }
}
