//! The tokens that workers and scrapers have shown lately, so that an alert can precede their expiry.
//!
//! The coordinator renews its own token files, but no copies of them. A worker with an expired copy trains on, and is
//! refused only at its next connection. Workers therefore show their token every [`REMINDER_INTERVAL`].

use std::collections::BTreeMap;
use std::sync::Mutex;

use m2t_common::Timestamp;
use m2t_common::protocol::access::{AccessDenied, Grant, REMINDER_INTERVAL, Role, TokenId};

use crate::lock;

/// A token counts as replaced after so many reminders without it.
const N_MISSED: u32 = 3;

/// Each token with the time at which it was last shown.
#[derive(Debug, Default)]
pub(super) struct TokensInUse(Mutex<BTreeMap<TokenId, (Grant, Timestamp)>>);

impl TokensInUse {
    /// Notes a token if its check shows that it is genuine and not revoked.
    pub(super) fn note(&self, grant: Grant, checked: Result<Role, AccessDenied>, now: Timestamp) {
        if matches!(checked, Ok(_) | Err(AccessDenied::Expired { .. })) {
            lock(&self.0).insert(grant.id, (grant, now));
        }
    }

    /// Returns the earliest expiry of each role that has a token in use.
    pub(super) fn expiries(&self, now: Timestamp) -> Vec<(Role, Timestamp)> {
        let mut tokens = lock(&self.0);
        tokens.retain(|_, (_, shown)| now.since(*shown) < REMINDER_INTERVAL * N_MISSED);

        let mut expiries = Vec::new();
        for role in Role::ALL {
            let of_role = tokens.values().filter(|(grant, _)| grant.role == role);
            let earliest = of_role.map(|(grant, _)| grant.expires()).min();
            expiries.extend(earliest.map(|at| (role, at)));
        }
        expiries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_counts_while_it_is_shown_even_after_its_expiry() {
        let role = Role::Worker;
        let grant = |id, expires| Grant::new(role, 1, TokenId(id), Timestamp(expires));
        let after = |n_reminders| Timestamp(0).after(REMINDER_INTERVAL * n_reminders);
        let tokens = TokensInUse::default();
        let expired = AccessDenied::Expired { role, id: TokenId(1) };
        tokens.note(grant(1, 2_000), Err(expired), after(0));
        tokens.note(grant(2, 1_000), Err(AccessDenied::Unknown), after(0));
        tokens.note(grant(3, 9_000), Ok(role), after(2));
        assert_eq!(tokens.expiries(after(2)), [(role, Timestamp(2_000))]);
        assert_eq!(tokens.expiries(after(3)), [(role, Timestamp(9_000))]);
        assert_eq!(tokens.expiries(after(5)), []);
    }
}
