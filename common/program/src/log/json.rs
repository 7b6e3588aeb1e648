//! Log lines as JSON objects: the events of this process, and the lines that a daemon relays for its trainers.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{PoisonError, RwLock};

use itertools::Itertools;
use serde_json::{Map, Value, json};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::{Context, Layer};

/// Fields of the whole process, such as the current generation and step.
static CONTEXT: RwLock<BTreeMap<&'static str, Value>> = RwLock::new(BTreeMap::new());

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedLine {
    pub message: String,
    pub json: String,
}

/// Sets the field `name` in all later JSON lines of this process. Cheap enough to call in every step.
pub fn set_context(name: &'static str, value: impl Into<Value>) {
    let mut context = CONTEXT.write().unwrap_or_else(PoisonError::into_inner);
    context.insert(name, value.into());
}

/// Relays `text`, a line that `program` wrote, and adds the fields `more`.
///
/// A JSON log line keeps its own fields, even where `more` has the same names. Other text, such as the output
/// of a library, becomes the message of a line of level info. The fields of this process are added last and
/// override none.
pub fn relay_line(text: &str, program: &str, more: &[(&str, Value)]) -> RelayedLine {
    let is_log = |fields: &Map<String, Value>| text.starts_with('{') && fields.contains_key("message");
    let mut fields = serde_json::from_str(text)
        .ok()
        .filter(is_log)
        .unwrap_or_else(|| Map::from_iter([("kind".to_owned(), json!(super::UNFORMATTED))]));

    let head = head("info", program, text).map(|(name, default)| match fields.remove(name) {
        Some(Value::String(own)) => (name, own),
        _ => (name, default),
    });
    for (name, value) in more {
        fields.entry(*name).or_insert_with(|| value.clone());
    }

    let json = object(&head, fields);
    let [.., (_, message)] = head;
    RelayedLine { message, json }
}

/// A tracing layer that passes each event to `write`.
pub(crate) struct JsonLines<W> {
    pub(crate) program: &'static str,
    pub(crate) write: W,
}

impl<S: Subscriber, W: Fn(&str) + 'static> Layer<S> for JsonLines<W> {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = EventFields(Map::new());
        event.record(&mut fields);
        let level = event.metadata().level().as_str().to_lowercase();
        let message = fields.0.remove("message").unwrap_or_default();
        let message = message.as_str().unwrap_or_default();
        (self.write)(&line(&level, self.program, message, fields.0));
    }
}

/// Formats one line without its line feed.
pub(crate) fn line(level: &str, program: &str, message: &str, fields: Map<String, Value>) -> String {
    object(&head(level, program, message), fields)
}

/// Returns the standard fields, with which every line begins.
fn head(level: &str, program: &str, message: &str) -> [(&'static str, String); 4] {
    [
        ("time", now()),
        ("level", level.to_owned()),
        ("program", program.to_owned()),
        ("message", message.to_owned()),
    ]
}

/// `fields` override the fields of the process, and nothing overrides `head`.
fn object(head: &[(&str, String)], mut fields: Map<String, Value>) -> String {
    for (name, value) in CONTEXT.read().unwrap_or_else(PoisonError::into_inner).iter() {
        fields.entry(*name).or_insert_with(|| value.clone());
    }
    fields.retain(|name, _| head.iter().all(|(standard, _)| standard != name));

    let head = head.iter().map(|(name, text)| (name.to_string(), json!(text)));
    let member = |(name, value)| format!("{}:{value}", json!(name));
    format!("{{{}}}", head.chain(fields).map(member).format(","))
}

/// Returns the time in UTC (RFC 3339), with microseconds.
fn now() -> String {
    let mut text = String::new();
    // Writing to a String cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut text));
    text
}

struct EventFields(Map<String, Value>);

impl EventFields {
    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().to_owned(), value.into());
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.add(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }
}
