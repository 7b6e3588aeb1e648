//! Tells people whether their data fit into the cache, and what it costs if they do not.

use super::Index;
use crate::base::note::Note;
use crate::storage::bucket::{Block, RemoteFile};

const MIB: u64 = 1 << 20;

/// Returns `None` for data on a disk.
pub(crate) fn describe_cost(index: &Index) -> Option<Note> {
    let files = index.objects();
    let blocks = files.iter().flat_map(RemoteFile::blocks);
    let needed: u64 = blocks.map(Block::size_on_disk).sum();

    let all = amount(needed as f64);
    Some(match files.first()?.cache_or_reason() {
        Ok(cache) if needed <= cache.limit() => Note::Info(format!(
            "the cache {} keeps all {all} from the bucket",
            cache.folder.display()
        )),
        Ok(cache) => Note::Warning(format!(
            "the cache {} holds {} of the {all} in the bucket, {}; to avoid that, set M2T_CACHE_SIZE to at least \
             {}MiB, and M2T_CACHE to a folder with that much room",
            cache.folder.display(),
            amount(cache.limit() as f64),
            describe_downloads(index, 1.0 - cache.limit() as f64 / needed as f64),
            needed.div_ceil(MIB)
        )),
        Err(reason) => Note::Warning(format!(
            "{reason}, {}; set M2T_CACHE to a folder with room for {all}",
            describe_downloads(index, 1.0)
        )),
    })
}

/// `share` is the part of the data that the cache cannot hold.
fn describe_downloads(index: &Index, share: f64) -> String {
    let bytes = amount(share * index.columns.n_bytes(0..index.n_samples()) as f64);
    let n_requests = (share * index.n_samples() as f64).ceil();
    format!("so each epoch downloads about {bytes} again, in {n_requests} requests")
}

fn amount(bytes: f64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    let power = (bytes.max(1.0).log2() as usize / 10).clamp(1, units.len());
    format!("{:.1} {}", bytes / 1024_f64.powi(power as i32), units[power - 1])
}
