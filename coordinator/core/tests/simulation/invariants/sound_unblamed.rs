//! Only a device that has computed wrongly goes into quarantine for that, however many wrong ones agree.

use m2t_common::records::journal::RulingKind;
use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Persist(JournalRecord::Ruled(ruling))) = event else {
        return Ok(());
    };
    let RulingKind::Fault { faulty, .. } = &ruling.kind else {
        return Ok(());
    };

    let mut blamed = faulty.iter().map(|faulty| &faulty.device);
    let sound = blamed.find(|device| !seen.suspects.ever_wrong.contains(device));
    holds(sound.is_none(), || format!("{sound:?} is blamed, but is sound"))
}
