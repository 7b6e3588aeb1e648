//! Deletes the checkpoints that were superseded while the coordinator was away.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use m2t_common::protocol::manifest::CheckpointName;
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::probe;
use parking_lot::Mutex;

#[derive(Default)]
pub(super) struct Deletions {
    /// By output folder and probe.
    waiting: Mutex<BTreeMap<(PathBuf, String), Vec<CheckpointName>>>,
    /// Another deletion could take the newer checkpoints that this one has listed.
    turn: Mutex<()>,
}

impl Deletions {
    /// Deletes on another thread. A listing reads every manifest, so one serves all that have piled up.
    pub(super) fn add(self: &Arc<Self>, output: PathBuf, probe: String, name: CheckpointName) {
        self.waiting.lock().entry((output, probe)).or_default().push(name);

        let deletions = Arc::clone(self);
        tokio::task::spawn_blocking(move || deletions.delete_waiting());
    }

    fn delete_waiting(&self) {
        let _turn = self.turn.lock();
        let waiting = std::mem::take(&mut *self.waiting.lock());
        for ((output, text), names) in waiting {
            // What is left is deleted when the coordinator is back.
            let _ = probe::require(&output, &text)
                .and_then(|()| CheckpointFolder::of(&output).delete_if_superseded(&names));
        }
    }
}
