//! Reads the file of evaluations, which `output` writes.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use m2t_common::quality::evaluation::EvaluationLine;
use m2t_run_files::EVALUATIONS;

/// Only the end of a longer file is read.
const MAX_BYTES: u64 = 8 << 20;

/// Returns all evaluations in `folder`, oldest first and without outcomes. Skips invalid lines; a missing file counts as empty.
pub(super) fn read(folder: &Path) -> Vec<EvaluationLine> {
    let text = tail(&folder.join(EVALUATIONS)).unwrap_or_default();
    let parse = |line| serde_json::from_slice(line).ok().map(EvaluationLine::brief);
    text.split(|byte| *byte == b'\n').filter_map(parse).collect()
}

fn tail(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let from = file.metadata()?.len().saturating_sub(MAX_BYTES);
    file.seek(SeekFrom::Start(from))?;

    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use m2t_common::Step;

    use super::*;

    #[test]
    fn lines_are_read_and_what_is_no_evaluation_is_passed_over() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read(folder.path()), []);
        let line = r#"{"step":8,"epoch":1,"generation":1,"encoder":"teacher","method":"knn","top1":0.5,"top5":0.75,"n_correct":2,"n_correct5":3,"n_images":4,"n_memory":9,"seconds":1.5}"#;
        let text = format!(
            "{line}\nnonsense\n{}\n{{\"step\":",
            line.replace("\"step\":8", "\"step\":16")
        );
        std::fs::write(folder.path().join(EVALUATIONS), text).unwrap();
        let read = read(folder.path());
        let steps: Vec<Step> = read.iter().map(|line| line.step).collect();
        assert_eq!(steps, [Step(8), Step(16)]);
        assert_eq!(read[0].top1, 0.5);
    }
}
