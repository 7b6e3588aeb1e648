//! Packs archives that cannot be read in place: compressed tar files and parquet files. Also packs data without
//! their masks.
//!
//! Their content is first written to a hidden folder within the pack's, and then packed like that of any archive.
//! Held-out images could not be read in place either, so they are converted too: the folder then holds the packs
//! `train` and `val`.

use std::fs;
use std::path::{Path, PathBuf};

use m2t_common::note::Note;
use m2t_common::recipe::ImageRules;
use m2t_pictures::decode::DecodeRules;

use super::annotations::KeptFiles;
use super::job::{Choice, Pack, PackError, Packed};
use super::writer::{Output, SPOOL, plan, unwritable, write};
use crate::index::{Index, Opener, held_out};
use crate::names::tree;
use crate::tools::{masks, survey};

const TRAIN: &str = "train";
const VAL: &str = "val";

/// Removes the folder when it is dropped.
struct Spool(PathBuf);

pub(super) fn convert(
    what: &Pack,
    choice: Choice<'_>,
    opener: Opener<'_>,
    progress: &dyn Fn(u64, u64),
) -> Result<Packed, PackError> {
    let before = &|_: &Path| Ok(());
    let _lock = Output { to: &what.to, before }.enter(&what.from)?;
    refuse_other_files(&what.to)?;

    let spool = Spool::create(&what.to)?;
    let spool = tree::Spool {
        folder: &spool.0,
        image_column: choice.image_column,
        skips_damaged: choice.skips_damaged,
    };
    let opener = opener.with_spool(spool);

    let pack_into = |to: &Path, index: &Index, kept: Option<&KeptFiles>| {
        let index = &chosen(index, choice)?;
        fs::create_dir_all(to).map_err(|source| unwritable(to, source))?;
        write(
            index,
            kept,
            &plan(&index.columns, what.shard_size)?,
            &Output { to, before },
            progress,
        )
    };

    let train = opener.open(&what.from)?;
    let kept = match choice.leaves_out_masks {
        true => None,
        false => KeptFiles::of(
            &train,
            &choice.annotations.cloned().unwrap_or_default(),
            Some(spool),
        )?,
    };
    let held_out = match held_out::usual_path(&train)? {
        Some(held_out) if !train.about.locations[0].is_held_out() => held_out,
        _ => return pack_into(&what.to, &train, kept.as_ref()),
    };

    // First, so that the folder is refused as unfinished until both are complete.
    let val = what.to.join(VAL);
    let of_val = pack_into(&val, &opener.held_out().open(&held_out)?, None)?;
    let mut packed = pack_into(&what.to.join(TRAIN), &train, kept.as_ref())?;

    let images = m2t_common::counted(of_val.n_samples, "held-out image");
    packed.notes.push(Note::Info(format!(
        "packed {images} of {} into {}",
        held_out.display(),
        val.display()
    )));
    packed.notes.extend(
        of_val
            .notes
            .into_iter()
            .filter(|note| matches!(note, Note::Warning(_))),
    );
    Ok(packed)
}

fn chosen(index: &Index, choice: Choice<'_>) -> Result<Index, PackError> {
    if !choice.leaves_out_masks {
        return Ok(index.clone());
    }

    let images = ImageRules::default();
    // Packing reports a file that cannot be read.
    let ranges = survey::measure_ranges(index, &images).unwrap_or_default();
    let found = masks::find(index, DecodeRules::new(&images, ranges))?;

    let root = index.root().display();
    let note = match found.first() {
        None if index.leaves_out_masks() => return Ok(index.clone()),
        None => Note::Warning(format!("no image in {root} looks like a mask, so all are packed")),
        Some(first) => Note::Info(format!(
            "leaving out {} of {root}, such as {}",
            m2t_common::counted(found.len() as u64, "mask"),
            index.entry(*first).path().display()
        )),
    };
    Ok(index.only(masks::others(index, &found), note))
}

/// Refuses before the conversion what packing would refuse after it.
fn refuse_other_files(to: &Path) -> Result<(), PackError> {
    let entries = fs::read_dir(to).map_err(|source| unwritable(to, source))?;
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if ![SPOOL, TRAIN, VAL].contains(&name.as_str()) && !name.trim_end_matches(".part").ends_with(".m2t")
        {
            return Err(PackError::Occupied(to.to_owned()));
        }
    }
    Ok(())
}

impl Spool {
    /// Replaces what a killed process left.
    fn create(pack: &Path) -> Result<Self, PackError> {
        let folder = std::path::absolute(pack.join(SPOOL)).map_err(|source| unwritable(pack, source))?;
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).map_err(|source| unwritable(&folder, source))?;
        Ok(Self(folder))
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
