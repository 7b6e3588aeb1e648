//! Parses `--env`. Values reach the hosts with the commands of the launcher, and stand in no command line there.

/// Reads `NAME=VALUE`, or `NAME` for the value that the variable has here.
pub(super) fn variable(typed: &str) -> Result<(String, String), String> {
    let name = typed.split('=').next().unwrap_or_default();
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if name.is_empty() || !is_plain {
        return Err("write NAME=VALUE or NAME, with letters, digits and underscores in the name".to_owned());
    }
    let value = match typed.split_once('=') {
        Some((_, value)) => value.to_owned(),
        None => std::env::var(name)
            .map_err(|_| format!("{name} is not set here, or is not UTF-8; write {name}=VALUE"))?,
    };
    Ok((name.to_owned(), value))
}
