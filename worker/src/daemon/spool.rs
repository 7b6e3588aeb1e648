//! The spool: where a machine that does not share the output folder keeps checkpoints until a coordinator has them.

mod folder;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use m2t_common::MachineName;
use m2t_common::protocol::machine::run_id;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::probe;
use parking_lot::Mutex;

use super::courier::Courier;
use crate::supervisor::{RunFolders, SpoolFolders};
use folder::{SpoolFolder, Spools};

#[derive(Clone)]
pub(super) struct Spool {
    /// Best first.
    places: Vec<Spools>,
    /// Whether `--spool` was given. The spool is then used even if the output folder is visible.
    is_chosen: bool,
    machine: MachineName,
    courier: Courier,
    decided: Arc<Mutex<Option<Decision>>>,
}

/// Where the run that was checked last keeps its checkpoints.
struct Decision {
    run: String,
    spool: Option<(SpoolFolder, SpoolFolders)>,
}

impl Spool {
    /// `chosen` is the value of `--spool`.
    pub(super) fn new(chosen: Option<&Path>, machine: MachineName, courier: Courier) -> anyhow::Result<Self> {
        let places = match chosen {
            Some(place) => vec![chosen_place(place)?],
            None => Spools::usual(),
        };
        Ok(Self {
            places,
            is_chosen: chosen.is_some(),
            machine,
            courier,
            decided: Arc::default(),
        })
    }

    /// Returns the spool for a run, or `None` if this machine shares its output folder. Blocks.
    pub(super) fn for_run(&self, run: &RunFolders) -> anyhow::Result<Option<SpoolFolders>> {
        let id = run.run_id();
        let mut decided = self.decided.lock();
        if let Some(known) = decided.as_ref().filter(|known| known.run == id) {
            if known.spool.is_none() {
                let shown = run.output.display();
                probe::require(&run.output, &run.probe).with_context(|| format!("cannot use {shown}"))?;
            }
            return Ok(known.spool.as_ref().map(|(_, folders)| folders.clone()));
        }

        if let Some((earlier, _)) = decided.take().and_then(|earlier| earlier.spool) {
            close(earlier);
        }
        let key = key_of(run);
        let has_leftovers = self.places.iter().any(|place| place.has_leftovers(&key));
        let is_needed = self.is_chosen || has_leftovers || !is_shared(&run.output, &run.probe);
        let spool = is_needed.then(|| self.begin(run)).transpose()?;

        let folders = spool.as_ref().map(|(_, folders)| folders.clone());
        *decided = Some(Decision { run: id, spool });
        Ok(folders)
    }

    /// Deletes the spool, apart from checkpoints that no coordinator has. `fetched` came from one.
    pub(super) fn close(&self, fetched: Option<&CheckpointName>) {
        // A check that is still running has nothing new in the spool.
        let decided = self.decided.try_lock().and_then(|mut decided| decided.take());
        let Some((folder, _)) = decided.and_then(|decided| decided.spool) else {
            return;
        };

        if let Some(name) = fetched {
            // Otherwise the next daemon finds that the coordinator has it.
            let _ = CheckpointFolder::of(&folder.path).delete(name);
        }
        close(folder);
    }

    fn begin(&self, run: &RunFolders) -> anyhow::Result<(SpoolFolder, SpoolFolders)> {
        let key = key_of(run);
        let mut attempts = self.places.iter().map(|place| place.open(&key, &self.machine));
        let first = attempts.next().expect("there is a place");
        let opened = first.or_else(|error| attempts.find_map(Result::ok).ok_or(error));
        let folder = opened.context("cannot create a spool; name a writable folder with --spool")?;

        for manifest in folder.checkpoints() {
            self.courier.deliver_leftover(&folder.path, &manifest)?;
        }
        folder.clear();

        let encoder = match run.recipe.training.linear {
            Some(_) => Some(self.courier.fetch_encoder(&folder.path.join("encoder"))?),
            None => None,
        };
        let input = run.recipe.input_file();
        if let Some(input) = &input {
            self.courier.fetch_input(input, &folder.path)?;
        }

        let why = if self.is_chosen {
            "as --spool asks".to_owned()
        } else {
            format!("this machine does not share {}", run.output.display())
        };
        let root = folder.path.display();
        tracing::info!("{why}: checkpoints travel to and from the coordinator, through {root}");

        let folders = SpoolFolders {
            output: folder.path.clone(),
            encoder,
            input,
        };
        Ok((folder, folders))
    }
}

fn chosen_place(place: &Path) -> anyhow::Result<Spools> {
    let shown = place.display();
    ensure!(
        place.to_str().is_some(),
        "--spool {shown} is not UTF-8; choose another path"
    );

    let created = Spools::below(place).and_then(|spools| spools.create().map(|()| spools));
    created.map_err(|error| {
        anyhow::anyhow!("cannot create a folder in --spool {shown}: {error}; name a writable one")
    })
}

/// Names a run in the names of its spools. Unlike its id, this stays the same if the output folder is moved.
fn key_of(run: &RunFolders) -> String {
    run_id(Path::new(""), &run.probe, &run.recipe)[..16].to_owned()
}

fn close(folder: SpoolFolder) {
    let path = folder.path.clone();
    if folder.close() {
        tracing::info!(
            "{} keeps the checkpoints that the coordinator lacks; this worker delivers them when it joins the run again",
            path.display()
        );
    }
}

/// Whether `output` is the coordinator's folder on this machine, too.
pub(super) fn is_shared(output: &Path, probe: &str) -> bool {
    probe::require(output, probe).is_ok()
}

// Deletes the checkpoints that were superseded while the coordinator was away.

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
