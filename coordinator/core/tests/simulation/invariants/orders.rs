//! A command gets one reply: once its record is durable, or at once if it needs none or the disk fails.

use m2t_coordinator_core::Effect;

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    match event {
        Event::Effect(Effect::Reply { request, .. }) => match seen.asked.get(request) {
            None => Err(format!("{request:?} was not made, or got a reply before")),
            Some(record) => holds(*record <= seen.n_durable_records || seen.is_disk_failing, || {
                format!("the reply to {request:?} came before the command was durable")
            }),
        },
        Event::Settled(_) => {
            let mut asked = seen.asked.iter();
            let late = asked.find(|(_, record)| **record <= seen.n_durable_records);
            holds(late.is_none(), || format!("{late:?} got no reply"))
        }
        _ => Ok(()),
    }
}
