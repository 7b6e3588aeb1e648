//! `branch.json`.

use std::fs;
use std::path::Path;

use m2t_common::records::branch::{BRANCH_FILE, BranchPoint, FORMAT};
use m2t_common::{UsageError, refuse, usage};

/// Returns `None` unless the run in `folder` is a branch.
pub fn point(folder: &Path) -> Result<Option<BranchPoint>, UsageError> {
    let path = folder.join(BRANCH_FILE);
    if !path.exists() {
        return Ok(None);
    }

    let shown = path.display();
    let read = fs::read(&path).and_then(|json| Ok(serde_json::from_slice::<BranchPoint>(&json)?));
    let point = read.map_err(|error| usage!("cannot read {shown}: {error}; restore the file"))?;
    if point.format > FORMAT {
        refuse!("{shown} has format {}; use a newer release of m2t", point.format);
    }
    Ok(Some(point))
}
