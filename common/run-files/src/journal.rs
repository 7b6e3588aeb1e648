//! `journal.redb`: the coordinator's records, and what other programs read of them.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{self, UnwindSafe};
use std::path::Path;
use std::sync::Once;

use m2t_common::Step;
use m2t_common::ledger::InitialWeights;
use m2t_common::machine_protocol::StateSource;
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Folder of the journal in the output folder, unless `--state` names another.
pub const STATE: &str = "state";
pub const JOURNAL: &str = "journal.redb";
/// A journal that the run has left behind.
pub const OUTDATED: &str = "outdated.redb";

/// Records by number, as JSON, so that other versions and people with a redb browser can read them.
pub const RECORDS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("records");

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Database(#[from] redb::Error),
    #[error("this version cannot read record {number}")]
    Record { number: u64, source: serde_json::Error },
    #[error("it is damaged")]
    Damaged,
}

impl JournalError {
    /// Whether the file is there and can be read, but is no whole journal.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Database(_) | Self::Damaged)
    }
}

/// The digests that a journal holds of the output folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalDigests {
    /// Heads of the hash chain, without those of steps that were undone.
    pub heads: BTreeMap<Step, String>,
    /// Digest of the seal; `None` unless the run is finished.
    pub seal: Option<String>,
}

/// The part of the coordinator's `JournalRecord` that concerns digests and initial weights.
#[derive(Deserialize)]
#[serde(tag = "record", rename_all = "snake_case")]
enum Record {
    Chained {
        step: Step,
        head: String,
    },
    Sealed {
        digest: String,
    },
    Generation {
        start_from: StateSource,
    },
    Extended {},
    /// After the seal, only if the last checkpoint is lost.
    CheckpointDropped {},
    InitialWeights(InitialWeights),
    #[serde(other)]
    Other,
}

impl JournalDigests {
    pub fn read(path: &Path) -> Result<Self, JournalError> {
        let mut digests = Self::default();
        for (_, record) in read_copy(path)? {
            match record {
                Record::Chained { step, head } => drop(digests.heads.entry(step).or_insert(head)),
                Record::Sealed { digest } => digests.seal = Some(digest),
                Record::Generation { start_from } => {
                    digests.heads.retain(|step, _| *step <= start_from.step());
                }
                Record::Extended {} | Record::CheckpointDropped {} => digests.seal = None,
                Record::InitialWeights(_) | Record::Other => {}
            }
        }
        Ok(digests)
    }
}

/// Returns the weights with which the journal's run began; `None` if it names none.
pub(crate) fn initial_weights(path: &Path) -> Result<Option<InitialWeights>, JournalError> {
    let mut newest_first = read_copy(path)?.into_iter().rev();
    Ok(newest_first.find_map(|(_, record)| match record {
        Record::InitialWeights(weights) => Some(weights),
        _ => None,
    }))
}

/// Returns all records of a journal in which nothing is damaged, oldest first.
pub fn read_whole<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, JournalError> {
    let read = with_copy(path, |database| {
        if !database.check_integrity().map_err(redb::Error::from)? {
            return Err(JournalError::Damaged);
        }
        records(database)
    });
    Ok(read?.into_iter().map(|(_, record)| record).collect())
}

/// Returns the records that are left after what redb can repair.
fn read_copy(path: &Path) -> Result<Vec<(u64, Record)>, JournalError> {
    with_copy(path, |database| {
        database.check_integrity().map_err(redb::Error::from)?;
        records(database)
    })
}

/// Reads a copy of the journal, so that a running coordinator keeps its lock and the file stays unchanged.
fn with_copy<T>(path: &Path, read: fn(&mut Database) -> Result<T, JournalError>) -> Result<T, JournalError> {
    let bytes = std::fs::read(path)?;
    without_panic(|| read(&mut open_copy(&bytes)?)).ok_or(JournalError::Damaged)?
}

/// redb panics on some damaged files, which is no message for users. The panics of other threads are still printed.
fn without_panic<T>(work: impl FnOnce() -> T + UnwindSafe) -> Option<T> {
    thread_local!(static IS_QUIET: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |about| {
            if !IS_QUIET.get() {
                print(about);
            }
        }));
    });
    IS_QUIET.set(true);
    let done = panic::catch_unwind(work);
    IS_QUIET.set(false);
    done.ok()
}

/// Returns all records with their numbers, oldest first.
pub fn records<T: DeserializeOwned>(database: &Database) -> Result<Vec<(u64, T)>, JournalError> {
    let parse = |(number, json): (u64, Vec<u8>)| match serde_json::from_slice(&json) {
        Ok(record) => Ok((number, record)),
        Err(source) => Err(JournalError::Record { number, source }),
    };
    entries(database)?.into_iter().map(parse).collect()
}

fn entries(database: &Database) -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
    let table = database.begin_read()?.open_table(RECORDS)?;
    let mut entries = Vec::new();
    for entry in table.iter()? {
        let (number, json) = entry?;
        entries.push((number.value(), json.value().to_vec()));
    }
    Ok(entries)
}

fn open_copy(bytes: &[u8]) -> Result<Database, redb::Error> {
    let copy = InMemoryBackend::new();
    copy.set_len(bytes.len() as u64)?;
    copy.write(0, bytes)?;
    Ok(Database::builder().create_with_backend(copy)?)
}
