//! Limits on what archives, tables and lists may declare and contain. They keep a damaged or crafted file from using up
//! memory, disk or time. `docs/data.md` states them.

use std::io::ErrorKind;
use std::path::Path;

use super::error::IndexError;

/// Levels of archives: ImageNet's tar of tars has two.
pub(crate) const MAX_NESTING: u8 = 3;
/// Bytes of a member's name, as for paths on Linux.
pub(crate) const MAX_NAME: usize = 4096;
/// Bytes of a tar file's extended header.
pub(crate) const MAX_EXTENDED_HEADER: u64 = 1 << 20;
/// Zero bytes at the end of a tar file. Downloads that reserve their space leave more.
pub(crate) const MAX_PADDING: u64 = 4 << 20;
/// Bytes of an image in an archive.
pub(crate) const MAX_IMAGE: u64 = 256 << 20;
/// Bytes of an image that is a file of its own. No image may take more to decode.
pub(crate) const MAX_LOOSE_IMAGE: u64 = 1 << 30;
/// Bytes of a table or a list that the user names. A list of all of ImageNet-21k with classes has about 0.6 GB.
const MAX_NAMED_TABLE: u64 = 3 << 29;
/// Bytes of a line of a list.
pub(crate) const MAX_LINE: usize = 2 * MAX_NAME;
/// Paths through symbolic links that lead to one folder.
pub(crate) const MAX_WAYS: usize = 64;
/// Levels of groups in the schema of a parquet file.
pub(crate) const MAX_SCHEMA_DEPTH: usize = 64;
/// Bytes of a table that a data set brings along, or of the unpacked development kit.
pub(crate) const MAX_TABLE: u64 = 64 << 20;
/// Bytes of a JSON file in the format of COCO.
pub(crate) const MAX_COCO: u64 = 1 << 30;
/// Paths that a pattern stands for.
pub(crate) const MAX_PATHS: usize = 100_000;

const MAX_INFLATION: u64 = 200;
/// Up to this size, any inflation is harmless.
const HARMLESS: u64 = 16 << 20;

/// Refuses compressed bytes that become too many. The error is a clause.
pub(crate) fn check_inflation(compressed: u64, inflated: u64) -> Result<(), String> {
    if inflated <= HARMLESS.max(compressed.saturating_mul(MAX_INFLATION)) {
        return Ok(());
    }
    Err(format!(
        "{compressed} bytes in it inflate to {inflated}, more than the limit of {MAX_INFLATION} times"
    ))
}

/// Reads a table of labels or a list of images that the user has named.
pub(crate) fn read_table(path: &Path) -> Result<Vec<u8>, IndexError> {
    m2t_system::read_at_most(path, MAX_NAMED_TABLE).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => {
            IndexError::Table(format!("{} cannot be used: {error}; split it", path.display()))
        }
        _ => IndexError::unreadable(path)(error),
    })
}

/// Reads an image that is in no data set, into the memory of `reused`.
pub fn read_image_file(path: &std::path::Path, mut reused: Vec<u8>) -> std::io::Result<Vec<u8>> {
    reused.clear();
    m2t_system::read_rest_at_most(&std::fs::File::open(path)?, reused, MAX_LOOSE_IMAGE)
}
