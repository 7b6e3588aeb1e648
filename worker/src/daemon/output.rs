//! Forwards the trainers' standard output and error to the daemon's standard error, line by line.

use std::sync::{Arc, Mutex};

use m2t_common::DeviceIndex;
use m2t_common::protocol::torch_message::{gpu_error, is_trace};
use m2t_program::log::{LogFormat, relay_line};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};

/// The line of a trainer's output that best explains why the process exits.
#[derive(Default)]
pub(super) struct LastWords {
    line: String,
    /// Whether it is the first line of an uncaught C++ exception. The later ones only give general advice.
    is_final: bool,
}

impl LastWords {
    /// After a GPU has failed, libtorch throws in a destructor, so the trainer cannot name the `gpu` itself.
    pub(super) fn reason(&self, gpu: Option<&str>) -> String {
        match gpu.zip(gpu_error(&self.line)) {
            Some((gpu, error)) => format!("{gpu} failed: {error}"),
            None => self.line.clone(),
        }
    }

    fn add(&mut self, line: &str) {
        if self.is_final || !is_telling(line) {
            return;
        }

        // Another thread may have begun the line.
        let exception = line.split_once("what():").map(|(_, message)| message.trim());
        if exception.is_none() && line.contains("CUDA warning: ") && gpu_error(&self.line).is_some() {
            return;
        }
        self.is_final = exception.is_some_and(|message| !message.is_empty());
        self.line = exception
            .unwrap_or(line)
            .replace("CUDA warning: ", "CUDA error: ");
    }
}

/// Forwards a trainer's output. The device becomes a prefix of each line or, in a JSON log, a field.
pub(super) async fn forward_output(
    pipe: impl AsyncRead + Unpin,
    device: DeviceIndex,
    last: Option<Arc<Mutex<LastWords>>>,
) {
    let mut lines = BufReader::new(pipe).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let text = String::from_utf8_lossy(&line);
        let text = text.trim_end();
        if is_trace(text) {
            tracing::debug!("[device {device}] {text}");
            continue;
        }

        let (message, line_of_daemon) = as_own(text, device, m2t_program::log::format());
        // Writing to a closed standard error must not end the trainers.
        m2t_program::log::write_stderr(&line_of_daemon);
        if let Some(Ok(mut last)) = last.as_ref().map(|last| last.lock()) {
            last.add(&message);
        }
    }
}

/// Returns the message of a trainer's line, and the line that the daemon writes for it.
fn as_own(text: &str, device: DeviceIndex, format: LogFormat) -> (String, String) {
    match format {
        LogFormat::Human => (text.to_owned(), format!("[device {device}] {text}")),
        LogFormat::Json => {
            let adopted = relay_line(text, "m2t-trainer", &[("device", device.0.into())]);
            (adopted.message, adopted.json)
        }
    }
}

/// Whether a line explains why a process exits. The last lines of a panic do not: they are the frames of its
/// backtrace, or a hint at how to get one.
fn is_telling(line: &str) -> bool {
    let text = line.trim_start();
    let is_indented = text.len() < line.len();
    let is_frame = text.starts_with("at ") || text.starts_with(|c: char| c.is_ascii_digit());
    let is_hint = text.starts_with("note: ") || text == "stack backtrace:";
    !(text.is_empty() || is_hint || (is_indented && is_frame))
}
