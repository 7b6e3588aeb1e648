//! A profile in `~/.aws/config` and `~/.aws/credentials`.

use std::collections::HashMap;
use std::io::ErrorKind;

use super::Variables;
use crate::BucketError;

/// Keys in lower case, with their values.
pub(super) struct Profile(HashMap<String, String>);

impl Profile {
    /// Reads the profile `AWS_PROFILE`, which must exist, or else the default one, which need not.
    pub(super) fn read(variable: Variables<'_>) -> Result<Self, BucketError> {
        let chosen = variable("AWS_PROFILE");
        let name = chosen.as_deref().unwrap_or("default");
        let mut profile = Self(HashMap::new());
        for (place, file) in [
            ("AWS_CONFIG_FILE", "config"),
            ("AWS_SHARED_CREDENTIALS_FILE", "credentials"),
        ] {
            let in_home = || Some(format!("{}/.aws/{file}", variable("HOME")?));
            let Some(path) = variable(place).or_else(in_home) else {
                continue;
            };
            match std::fs::read_to_string(&path) {
                Ok(text) => profile.add(&text, name),
                // A service often has a home that it may not read.
                Err(error) if error.kind() == ErrorKind::NotFound || chosen.is_none() => {}
                Err(error) => {
                    return Err(BucketError::Refused(format!(
                        "{path} cannot be read ({error}); check its permissions, or unset AWS_PROFILE"
                    )));
                }
            }
        }
        if chosen.is_some() && profile.0.is_empty() {
            return Err(BucketError::Refused(format!(
                "neither ~/.aws/config nor ~/.aws/credentials has the profile {name:?}; correct or unset AWS_PROFILE"
            )));
        }
        Ok(profile)
    }

    pub(super) fn get(&self, key: &str) -> Option<String> {
        self.0.get(key).cloned()
    }

    fn add(&mut self, text: &str, name: &str) {
        let mut is_chosen = false;
        // A key without a value opens a block of indented settings for one service.
        let mut is_in_other_service = false;
        for line in text.lines() {
            if let Some((section, _)) = line
                .trim()
                .strip_prefix('[')
                .and_then(|rest| rest.split_once(']'))
            {
                is_chosen = section.strip_prefix("profile ").unwrap_or(section).trim() == name;
                is_in_other_service = false;
            } else if is_chosen && let Some((key, value)) = line.split_once('=') {
                let key = key.trim().to_lowercase();
                let value = value.trim();
                if !line.starts_with([' ', '\t']) {
                    is_in_other_service = value.is_empty() && key != "s3";
                }
                if !value.is_empty() && !is_in_other_service {
                    self.0.insert(key, value.to_owned());
                }
            }
        }
    }
}
