//! `mirror-location.json`: the mirror that the run was last started with, so that a resume keeps it.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use m2t_common::{UsageError, refuse};
use serde::{Deserialize, Serialize};

const FILE: &str = "mirror-location.json";

#[derive(Serialize, Deserialize)]
struct MirrorLocation {
    mirror: String,
    /// A copy of the folder is another run, which must not write to the same mirror unasked.
    folder: PathBuf,
}

pub fn write(folder: &Path, mirror: &str) -> io::Result<()> {
    let json = serde_json::to_vec(&MirrorLocation {
        mirror: mirror.to_owned(),
        folder: folder.canonicalize()?,
    })?;
    m2t_system::replace_own_file(&folder.join(FILE), |file| file.write_all(&json))
}

/// Returns the mirror of the run in `folder`, if it has one.
pub fn read(folder: &Path) -> Result<Option<String>, UsageError> {
    let file = folder.join(FILE);
    let recorded = std::fs::read(&file)
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok());
    let Some(MirrorLocation { mirror, folder: then }) = recorded else {
        return Ok(None);
    };

    if folder.canonicalize().is_ok_and(|now| now != then) {
        refuse!(
            "the run had the mirror {mirror} before it was moved or copied; hint: give --mirror, or delete {} to train without one",
            file.display()
        );
    }
    Ok(Some(mirror))
}
