//! The results of a run. Each belongs to a step of its encoder, a data set and a protocol.
//!
//! What the run has measured itself is in `evaluations.jsonl`, which its seal covers. Commands add theirs to `results.jsonl`. A linear
//! evaluation is a run too: its results are those of its frozen encoder, and it passes them on to the run that trained that.

mod protocol;

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::{CheckpointName, Manifest};
use m2t_common::quality::evaluation::{EvaluationLine, Method, are_same_images};
use m2t_common::{Recipe, Step};
use serde::{Deserialize, Serialize};

use crate::checkpoints::CheckpointFolder;
use crate::evaluations::all_evaluations;
use crate::{DataLocation, JsonlReader, SEAL, Warnings, linear};

pub use protocol::{Conditions, protocol_of_head};
use protocol::{data_name, protocol_of};

pub const RESULTS: &str = "results.jsonl";
const FORMAT: u32 = 1;

/// A line of `results.jsonl`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResultRecord {
    /// Version of this record, 1.
    pub format: u32,
    /// Digest of the state that has the encoder; absent if the run measured the result itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_digest: Option<String>,
    /// Names the training images of the classifier and any other test set, by the last parts of their paths.
    pub data: String,
    /// The path of the test set, or else of the training images; absent if it was not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<PathBuf>,
    /// Hashes of the names and of the content of these images. Results are comparable if images and protocol are the same.
    pub images: String,
    /// The method, and whatever differed from its defaults.
    pub protocol: String,
    /// The seed of a linear head; absent if it is 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub seed: u64,
    /// Whether the checkpoint was chosen as its run's best; absent if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_best: bool,
    /// The figures. Their `step` is the encoder's.
    pub evaluation: EvaluationLine,
}

impl ResultRecord {
    /// Makes the record of a command that has evaluated the `encoder` of a checkpoint. The paths are absolute.
    pub fn of_command(
        encoder: &Manifest,
        mut line: EvaluationLine,
        [train, test]: [Option<PathBuf>; 2],
        conditions: &Conditions,
    ) -> Self {
        let plan = encoder.recipe.plan(encoder.n_samples).ok();
        line.step = encoder.step;
        line.epoch = plan.map_or(0, |plan| plan.sampler.epoch(encoder.step));

        let data = data_name(train.as_deref(), test.as_deref());
        Self {
            format: FORMAT,
            location: printable(test.or(train)),
            seed: 0,
            is_best: false,
            state_digest: Some(encoder.state_digest.clone()),
            images: images_of(&line, &data),
            protocol: protocol_of(&line, &encoder.recipe, conditions),
            evaluation: line,
            data,
        }
    }

    /// Whether both are the same measurement. If the content of the images is not known, their name must be the same too.
    fn repeats(&self, other: &Self) -> bool {
        let is_same = |own: &str, others: &str| {
            (own == others && own.contains('-')) || (are_same_images(own, others) && self.data == other.data)
        };
        let has_images = self
            .hashes()
            .any(|own| other.hashes().any(|others| is_same(own, others)));
        let how = |record: &Self| (record.step(), record.seed, record.is_best);
        has_images && self.protocol == other.protocol && how(self) == how(other)
    }

    /// Returns [`Self::images`], and the hashes of the same images in other orders.
    pub fn hashes(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.images.as_str()).chain(self.evaluation.hashes().skip(1))
    }

    pub fn step(&self) -> Step {
        self.evaluation.step
    }
}

/// Reads all results of the run in `folder`, by step. If a measurement was repeated, the later one counts.
pub fn read(folder: &Path, warnings: &mut Warnings) -> io::Result<Vec<ResultRecord>> {
    let mut all: Vec<ResultRecord> = Vec::new();
    for record in [measured_by_run(folder)?, recorded(folder, warnings)?].concat() {
        all.retain(|known| !known.repeats(&record));
        all.push(record);
    }

    all.sort_by_key(ResultRecord::step);
    Ok(all)
}

/// Adds the `records` that the run lacks. A failure is only a warning, because the command has printed them.
pub fn add(run: &Path, records: &[ResultRecord]) {
    if let Err(error) = append(run, records) {
        tracing::warn!(
            "the result is not recorded in {}: {error}",
            run.join(RESULTS).display()
        );
    }
}

/// Gives the results of the finished linear evaluation in `folder` to the run that trained its encoder, if that is still there.
pub fn pass_on(folder: &Path) {
    if let Some(run) = linear::source_run(folder) {
        add(&run, &read(folder, &mut Warnings::default()).unwrap_or_default());
    }
}

fn append(run: &Path, records: &[ResultRecord]) -> io::Result<()> {
    let known = recorded(run, &mut Warnings::default())?;
    let mut text = Vec::new();
    for record in records.iter().filter(|record| !known.contains(record)) {
        serde_json::to_writer(&mut text, record)?;
        text.push(b'\n');
    }
    if text.is_empty() {
        return Ok(());
    }

    let mut file = OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .open(run.join(RESULTS))?;
    let mut last = [b'\n'];
    if let Some(end) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last, end)?;
    }
    // A power failure may have cut the last line.
    if last != *b"\n" {
        text.insert(0, b'\n');
    }

    // One write, because several evaluations may finish at once.
    file.write_all(&text)?;
    file.sync_all()
}

/// Leaves out the results of a state that the run has since computed again, with another outcome.
fn recorded(folder: &Path, warnings: &mut Warnings) -> io::Result<Vec<ResultRecord>> {
    let Some(mut lines) = JsonlReader::<ResultRecord>::open(&folder.join(RESULTS))? else {
        return Ok(Vec::new());
    };

    let checkpoints = CheckpointFolder::of(folder);
    let mut all = Vec::new();
    while let Some(record) = lines.read()? {
        let now = checkpoints.manifest(&CheckpointName::new(record.step())).ok();
        let now = now.filter(|manifest| manifest.recipe.training.linear.is_none());
        if record.format != FORMAT || !(0.0..=1.0).contains(&record.evaluation.score()) {
            warnings.add(format_args!(
                "{RESULTS}: a result was skipped, because it is damaged or of a newer m2t."
            ));
        } else if now.is_none_or(|manifest| Some(manifest.state_digest) == record.state_digest) {
            all.push(record);
        }
    }

    warnings.add_line_stats(RESULTS, &lines.stats);
    Ok(all)
}

fn measured_by_run(folder: &Path) -> io::Result<Vec<ResultRecord>> {
    // Whoever shows the warnings on these files reads them too.
    let warnings = &mut Warnings::default();
    let Some(recipe) = crate::recipe(folder, warnings).and_then(|record| record.recipe) else {
        return Ok(Vec::new());
    };

    let ledger = crate::account(folder, warnings).filter(|ledger| !ledger.fingerprint.is_empty());
    let n_samples = ledger.as_ref().map_or(0, |ledger| ledger.n_samples);
    let fingerprint = ledger.map_or_else(|| recipe.digest().0, |ledger| ledger.fingerprint);
    let train = DataLocation::of(folder).map(|location| location.path);
    let encoder = linear::encoder_manifest(folder, &recipe);
    let of_encoder = encoder.as_ref().map_or(&recipe, |encoder| &encoder.recipe);
    let head = recipe.training.linear.as_ref();
    let conditions = Conditions {
        head: head.map(|_| protocol_of_head(&recipe, of_encoder, n_samples)),
        is_unfinished: head.is_some() && !folder.join(SEAL).exists(),
        ..Conditions::default()
    };

    let mut lines = all_evaluations(folder, warnings)?;
    if let Some(last) = lines.last().map(|line| line.step).filter(|_| head.is_some()) {
        lines.retain(|line| line.step == last && line.method == Method::Linear);
    }

    let record = |mut line: EvaluationLine| {
        let test_set = test_set(&recipe, &line);
        if let Some(encoder) = &encoder {
            line.step = encoder.step;
        }

        ResultRecord {
            format: FORMAT,
            state_digest: head.map(|linear| linear.digest.clone()),
            data: data_name(train.as_deref(), test_set.as_deref()),
            location: printable(
                train
                    .as_ref()
                    .map(|train| train.join(test_set.clone().unwrap_or_default())),
            ),
            seed: head.map_or(0, |_| recipe.training.seed),
            is_best: recipe.inputs.is_best_encoder,
            images: images_of(&line, &format!("{fingerprint} {test_set:?}")),
            protocol: protocol_of(&line, of_encoder, &conditions),
            evaluation: line,
        }
    };
    Ok(lines.into_iter().map(record).collect())
}

/// JSON cannot hold other paths.
fn printable(path: Option<PathBuf>) -> Option<PathBuf> {
    path.filter(|path| path.to_str().is_some())
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Returns the held-out images of `line`, if the user has named them.
fn test_set(recipe: &Recipe, line: &EvaluationLine) -> Option<PathBuf> {
    recipe.run.named_held_out("".as_ref())?;
    let named = recipe.run.evaluate_on.clone();
    match &line.test {
        Some(test) => m2t_bucket::data_paths::split(&named)
            .into_iter()
            .nth(test.set as usize),
        None => Some(named),
    }
}

/// A line without outcomes does not identify its images, so a description of them must do.
fn images_of(line: &EvaluationLine, described: &str) -> String {
    match line.hashes().next() {
        Some(hash) => hash.to_owned(),
        None => {
            let all = format!("{described} {} {}", line.n_images, line.n_memory);
            format!("{:.16}", blake3::hash(all.as_bytes()).to_hex())
        }
    }
}
