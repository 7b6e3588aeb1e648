//! The one way in which a command that trains opens its images.

use std::path::Path;

use m2t_common::Recipe;
use m2t_data::run_lists::BoundData;
use m2t_data::{Index, IndexError, Opener};
use m2t_decision::StoredRun;

/// Leaves out the files that have arrived since the `stored` run began. The caller compares the result with its data set.
pub(crate) fn open_images_of(
    stored: &StoredRun,
    opener: Opener<'_>,
    data: &Path,
    recipe: &Recipe,
) -> Result<Index, IndexError> {
    let bound = stored.data.as_ref().map(|info| BoundData {
        info,
        lists: &stored.folder,
    });
    opener.open_for_run(data, recipe, bound)
}
