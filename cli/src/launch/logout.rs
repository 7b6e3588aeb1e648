//! Finds out whether systemd-logind ends a user's processes with their login. A launch cannot outlive its connection
//! on such a host.

use std::process::{Command, Stdio};

/// Asks logind itself, because the default of a setting is chosen when systemd is compiled.
const QUESTION: &str = "--timeout=2 get-property org.freedesktop.login1 /org/freedesktop/login1 \
     org.freedesktop.login1.Manager KillUserProcesses KillOnlyUsers KillExcludeUsers";

/// Returns a warning if this process belongs to a login whose processes end with it.
pub(super) fn warning() -> Option<String> {
    std::env::var_os("XDG_SESSION_ID")?;
    let user = std::env::var("USER").ok()?;

    let mut busctl = Command::new("busctl");
    let answer = busctl
        .args(QUESTION.split(' '))
        .stdin(Stdio::null())
        .output()
        .ok()?;

    kills(&String::from_utf8_lossy(&answer.stdout), &user)?.then(|| {
        format!(
            "this host ends all processes of a login with it (KillUserProcesses), so its part of the run stops when \
             ssh disconnects; add {user} to KillExcludeUsers in its logind.conf, or use m2t's systemd units"
        )
    })
}

/// Reads the answer to [`QUESTION`]; `None` if it is none.
fn kills(answer: &str, user: &str) -> Option<bool> {
    let [all, only, excluded] = answer.lines().collect::<Vec<_>>()[..] else {
        return None;
    };

    let has_user = |list: &str| list.contains(&format!("\"{user}\""));
    let is_empty = |list: &str| list == "as 0";
    if has_user(excluded) || (is_empty(excluded) && user == "root") {
        return Some(false);
    }
    Some(has_user(only) || (is_empty(only) && all == "b true"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exclusions_outweigh_the_list_of_users_which_outweighs_the_switch() {
        for (answer, user, expected) in [
            ("b true\nas 0\nas 0\n", "me", Some(true)),
            ("b true\nas 0\nas 0\n", "root", Some(false)),
            ("b false\nas 0\nas 0\n", "me", Some(false)),
            ("b true\nas 0\nas 2 \"root\" \"me\"\n", "me", Some(false)),
            ("b true\nas 1 \"meg\"\nas 0\n", "me", Some(false)),
            ("b false\nas 1 \"me\"\nas 0\n", "me", Some(true)),
            ("", "me", None),
        ] {
            assert_eq!(kills(answer, user), expected, "{answer:?} {user}");
        }
    }
}
