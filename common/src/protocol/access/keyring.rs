//! The folder of a user's tokens, by which the user's programs find each other without a flag.

use std::ffi::OsString;
use std::path::PathBuf;

use super::grant::Role;
use super::token::Fingerprint;

pub const KEYRING_ENV_VAR: &str = "M2T_TOKENS";

/// Returns the folder of the user's tokens: `$M2T_TOKENS`, or `m2t/tokens` in the folder for configuration.
/// `None` if the user has no home folder.
pub fn keyring_folder(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let named = |name| variable(name).filter(|text| !text.is_empty()).map(PathBuf::from);
    let config = named("XDG_CONFIG_HOME").filter(|path| path.is_absolute());
    let config = config.or_else(|| Some(named("HOME")?.join(".config")));
    named(KEYRING_ENV_VAR).or_else(|| Some(config?.join("m2t/tokens")))
}

/// Returns the file name of the token for `role`, issued by the coordinator with this fingerprint.
pub fn keyring_file(fingerprint: &Fingerprint, role: Role) -> String {
    format!("{}.{role}.token", fingerprint.short())
}
