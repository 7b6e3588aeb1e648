//! Decides which copy of a file is right where folder and mirror differ. Restoring and uploading both ask here, so
//! damage spreads in neither direction.
//!
//! | file | the folder's version is right if |
//! | --- | --- |
//! | metrics, log, evaluations, samples | it has the mirror's lines up to the mirror's newest checkpoint, unless the run went back since |
//! | events | it has the mirror's lines |
//! | recipe, ledger, seal, manifests | it can be read, and agrees with the journal and the seal |
//! | records of weights and data, a frozen encoder | it equals the mirror's, once the run has begun with them |
//! | a frozen teacher | it has the digest in its name |
//! | the automatic recipe | it computes what the mirror's does |

use std::fs::{self, File};
use std::path::Path;

use anyhow::Context;
use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::{InputFile, automatic};
use m2t_common::records::journal::JournalState;
use m2t_common::records::ledger::{LEDGER_FILE, RunLedger, SAMPLES_FILE};
use m2t_common::{Generation, Recipe, Step};
use m2t_coordinator_core::check_extension;
use m2t_run_files::seal::Seal;
use m2t_run_files::{
    EVALUATIONS, EVENTS, IMPORTED, INIT, LogLine, METRICS, RECIPE, SEAL, TRAIN_LOG, if_found,
};

use super::ManifestFile;
use super::copy::MirrorCopy;
use super::head::{hash, in_checkpoint};
use crate::output::{is_samples_file_retired, step_of};

pub(super) struct Comparison<'a> {
    copy: MirrorCopy<'a>,
    output: &'a Path,
    /// Of the folder's journal.
    journalled: &'a JournalState,
    /// The step up to which the mirror's lines still hold; `None` if it has no checkpoint.
    lasting: Option<Step>,
    /// The seal that the journal names, from either copy.
    seal: Option<Seal>,
}

impl<'a> Comparison<'a> {
    /// `mirrored` is the newest generation in the mirror's journal.
    pub(super) fn new(
        copy: MirrorCopy<'a>,
        mirrored: Generation,
        output: &'a Path,
        journalled: &'a JournalState,
    ) -> anyhow::Result<Self> {
        let went_back = journalled
            .earliest_start_after(mirrored)
            .unwrap_or(Step(u64::MAX));
        let newest = copy.snapshot.checkpoints.last();

        let mut seal = None;
        if let Some(digest) = &journalled.seal {
            let own = fs::read(output.join(SEAL)).unwrap_or_default();
            let theirs = copy.file(SEAL, &own)?.unwrap_or_default();
            let named = [own, theirs].into_iter().find(|text| hash(text) == *digest);
            seal = named.and_then(|text| String::from_utf8(text).ok()).map(Seal);
        }

        Ok(Self {
            copy,
            output,
            journalled,
            lasting: newest.map(|name| name.step().min(went_back)),
            seal,
        })
    }

    /// Whether the mirror's lines up to `step` are those of the run as it is now.
    pub(super) fn holds_up_to(&self, step: Step) -> bool {
        Some(step) <= self.lasting
    }

    /// Returns what the record `name` should hold, if the folder's version is lost or damaged and the mirror knows
    /// better.
    pub(super) fn mended(&self, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
        if !self.copy.snapshot.files.contains_key(name) {
            return Ok(None);
        }

        let path = self.output.join(name);
        let unreadable = || format!("cannot read {}", path.display());
        let lines = step_of_line(name);
        if lines.is_some()
            && let Some(file) = if_found(File::open(&path)).with_context(unreadable)?
            && self.copy.is_beginning_of(name, &file)?
        {
            return Ok(None);
        }

        let own = if_found(fs::read(&path)).with_context(unreadable)?;
        if own.is_none() && name == SAMPLES_FILE && is_samples_file_retired(self.output) {
            return Ok(None);
        }
        let bytes = own.as_deref().unwrap_or_default();
        let Some(theirs) = self.copy.file(name, bytes)? else {
            return Ok(None);
        };

        let right = match lines {
            Some(step_of) => self.joined_lines(name, theirs, bytes, step_of),
            None if name == SEAL && self.journalled.seal != Some(hash(&theirs)) => return Ok(None),
            None if own.is_some() && self.is_right(name, bytes, &theirs) => return Ok(None),
            None => theirs,
        };
        Ok((own.as_ref() != Some(&right)).then_some(right))
    }

    /// Returns those of a checkpoint's manifests that the journal accepts, the most credible first.
    pub(super) fn manifests<'m>(
        &self,
        own: Option<&'m ManifestFile>,
        theirs: Option<&'m ManifestFile>,
    ) -> Vec<&'m ManifestFile> {
        let mut manifests: Vec<_> = own.into_iter().chain(theirs).collect();
        manifests.retain(|file| !self.journalled.rejects(&file.manifest));
        manifests.sort_by_key(|file| self.is_doubtful(file));
        manifests
    }

    /// Whether a manifest differs from what the journal or the seal says of it.
    fn is_doubtful(&self, file: &ManifestFile) -> bool {
        let head = self.journalled.heads.get(&file.manifest.step);
        let has_other_head = head.is_some() && head != file.manifest.chain.as_ref();
        has_other_head || !self.is_as_sealed(&in_checkpoint(&file.name(), MANIFEST_FILE), &file.json)
    }

    fn is_right(&self, name: &str, own: &[u8], theirs: &[u8]) -> bool {
        let newest = self.copy.snapshot.checkpoints.last().map(CheckpointName::step);
        match name {
            SEAL => own == theirs,
            RECIPE => self.is_as_sealed(name, own) && self.is_recipe_of_run(own),
            LEDGER_FILE => self.is_as_sealed(name, own) && serde_json::from_slice::<RunLedger>(own).is_ok(),
            INIT | IMPORTED => newest.is_none(),
            _ if let Some(digest) = InputFile::digest_of(name) => hash(own) == digest,
            _ if let Some(digest) = m2t_run_files::imported::digest_of_form(name) => hash(own) == digest,
            _ if name.ends_with(".toml") => newest.is_none() || self.computes_the_same(own, theirs),
            // A run may still change its data before the first step.
            _ => newest <= Some(Step(0)),
        }
    }

    fn is_as_sealed(&self, name: &str, content: &[u8]) -> bool {
        let sealed = self.seal.as_ref().and_then(|seal| seal.checksum(name));
        sealed.is_none_or(|checksum| checksum == hash(content))
    }

    fn is_recipe_of_run(&self, json: &[u8]) -> bool {
        let Ok(recipe) = serde_json::from_slice::<Recipe>(json) else {
            return false;
        };

        let of_run = self
            .journalled
            .recipe
            .as_ref()
            .filter(|_| self.journalled.has_begun());
        of_run.is_none_or(|of_run| recipe.differences(of_run).is_empty())
    }

    /// Users may edit the automatic recipe: its `[run]` at any time, and its schedule to extend a finished run.
    fn computes_the_same(&self, own: &[u8], theirs: &[u8]) -> bool {
        let Some(own) = automatic_recipe(own) else {
            return false;
        };

        let is_extension =
            |then: &Recipe| self.journalled.finished.is_some() && check_extension(&own, then).is_ok();
        let is_continued = |then: &Recipe| own.differences(then).is_empty() || is_extension(then);
        automatic_recipe(theirs).as_ref().is_none_or(is_continued)
            || self.journalled.recipe.as_ref().is_some_and(is_continued)
    }

    /// Returns the mirror's lines that still hold, followed by the folder's later ones.
    fn joined_lines(&self, name: &str, mut theirs: Vec<u8>, own: &[u8], step_of: StepOf) -> Vec<u8> {
        let step = |line: &[u8]| step_of(std::str::from_utf8(line).ok()?.trim_end());
        let holds = |line: &[u8]| name == EVENTS || step(line).is_some_and(|step| self.holds_up_to(step));

        let mut end = theirs.len();
        for line in lines_of(&theirs).rev() {
            if line.ends_with(b"\n") && holds(line) {
                break;
            }
            end -= line.len();
        }
        theirs.truncate(end);
        if own.starts_with(&theirs) {
            return own.to_vec();
        }

        let is_later = |line: &&[u8]| match name {
            EVENTS => line.starts_with(b"{\""),
            _ => step(line) > self.lasting,
        };
        let rest = lines_of(own.get(end..).unwrap_or_default());
        theirs.extend(rest.skip_while(|line| !is_later(line)).flatten());
        theirs
    }
}

type StepOf = fn(&str) -> Option<Step>;

/// Returns how to read the step of a line; `None` unless `name` grows by lines.
fn step_of_line(name: &str) -> Option<StepOf> {
    match name {
        METRICS | EVALUATIONS | SAMPLES_FILE => Some(step_of),
        TRAIN_LOG => Some(|line| LogLine::parse(line).map(|line| line.step)),
        EVENTS => Some(|_| None),
        _ => None,
    }
}

fn automatic_recipe(bytes: &[u8]) -> Option<Recipe> {
    let toml = std::str::from_utf8(bytes).ok()?;
    let name = automatic::NAME;
    resolve(RecipeSource::Experiment { name, toml }, &[], None).ok()
}

fn lines_of(text: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}
