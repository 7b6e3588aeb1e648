//! The key of an object, and the names that its blocks have in the cache.

use std::path::Path;

pub(super) const BLOCKS: &str = "blocks";

/// A hash of an object's store, address, ETag and size.
pub(super) type ObjectKey = [u8; 16];

/// Returns the file of an object's block, relative to the cache.
pub(super) fn file_of(object: ObjectKey, number: u64) -> String {
    let spread = object[0].wrapping_add(number as u8);
    let object = u128::from_be_bytes(object);
    format!("{BLOCKS}/{spread:02X}/{object:032X}-{number}")
}

/// Returns the object to which the file of a block belongs.
pub(super) fn object_of(file: &Path) -> Option<ObjectKey> {
    let (object, _) = file.file_name()?.to_str()?.split_once('-')?;
    Some(u128::from_str_radix(object, 16).ok()?.to_be_bytes())
}
