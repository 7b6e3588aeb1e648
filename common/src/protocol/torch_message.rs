//! Errors of libtorch, Gloo and NCCL as people can read them: without source paths and stack frames.

use itertools::Itertools;

/// What a user can change so that a trainer needs less memory.
pub const LESS_MEMORY: &str = "use fewer devices (-d), a smaller batch (-b), or a smaller run.loader_ahead";

/// Begins the part of a message that only developers of libtorch need.
const TRACES: [&str; 3] = ["\n", "\\n", "Exception raised from"];
const SOURCES: [&str; 6] = [".cpp:", ".cc:", ".cu:", ".hpp:", ".h:", ".rs:"];

/// Returns what went wrong, in one line.
pub fn plain_message(text: &str) -> String {
    // A panic of tch quotes libtorch's message.
    let text = text.split_once("Torch(\"").map_or(text, |(_, quoted)| quoted);
    let end = TRACES.iter().filter_map(|trace| text.find(trace)).min();
    let message = without_sources(&text[..end.unwrap_or(text.len())]);

    if message.contains("can't allocate memory") || message.contains("out of memory") {
        format!("memory ran out ({message}); {LESS_MEMORY}")
    } else {
        message
    }
}

/// Returns the first line of an error of CUDA, cuBLAS or cuDNN in a message, or in a panic that quotes one.
pub fn gpu_error(text: &str) -> Option<&str> {
    let marks = [
        "CUDA error: ",
        "CUDA driver error: ",
        "cuDNN error: ",
        "cuDNN Frontend error: ",
    ];
    let from = marks.iter().find_map(|mark| text.find(mark))?;
    text[from..].split(['\n', '\\', '"']).next()
}

/// Whether a line of a crashed program consists of a stack frame, or announces some.
pub fn is_trace(line: &str) -> bool {
    let line = line.trim_start();
    ["frame #", "Exception raised from", "terminate called"]
        .iter()
        .any(|mark| line.starts_with(mark))
}

/// Removes `[path:line]` and words with a path and a line.
fn without_sources(text: &str) -> String {
    let names_source = |text: &str| SOURCES.iter().any(|source| text.contains(source));

    let mut kept = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('[')
        && let Some((inside, behind)) = after.split_once(']')
    {
        kept.push_str(before);
        if !names_source(inside) {
            kept.push_str(&format!("[{inside}]"));
        }
        rest = behind;
    }
    kept.push_str(rest);

    let mut words = kept.split_whitespace().filter(|word| !names_source(word));
    words.join(" ").trim_start_matches(['.', ' ']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_lose_their_source_paths_and_frames() {
        for (text, expected) in [
            ("a plain error", "a plain error"),
            (
                "[../third_party/gloo/gloo/transport/tcp/pair.cc:534] Connection closed by peer [10.0.0.2]:4242",
                "Connection closed by peer [10.0.0.2]:4242",
            ),
            (
                "Expected a tensor\nException raised from f at /pytorch/aten/x.cpp:12 (most recent call first):\nframe #0: c10",
                "Expected a tensor",
            ),
            (
                "called `Result::unwrap()` on an `Err` value: Torch(\"The size must match\\nException raised from f\")",
                "The size must match",
            ),
            (
                "NCCL error in: ../torch/csrc/distributed/c10d/NCCLUtils.hpp:275, unhandled system error",
                "NCCL error in: unhandled system error",
            ),
        ] {
            assert_eq!(plain_message(text), expected);
        }
    }

    #[test]
    fn a_lack_of_memory_says_what_to_lower() {
        let text = "[enforce fail at alloc_cpu.cpp:117] . DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes.";
        let message = plain_message(text);
        assert!(
            message.starts_with("memory ran out (DefaultCPUAllocator:"),
            "{message}"
        );
        assert!(message.ends_with(LESS_MEMORY), "{message}");
    }

    #[test]
    fn an_error_of_the_cudnn_frontend_is_one_of_the_gpu() {
        let line = "cuDNN Frontend error: No valid execution plans built.";
        assert_eq!(
            gpu_error(&format!("Torch(\"{line}\\nException raised")),
            Some(line)
        );
    }

    #[test]
    fn frames_are_told_from_messages() {
        assert!(is_trace("frame #3: std::terminate()"));
        assert!(is_trace(
            "terminate called after throwing an instance of 'c10::Error'"
        ));
        assert!(!is_trace("  what():  no such tensor"));
    }
}
