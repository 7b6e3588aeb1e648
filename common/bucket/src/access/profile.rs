//! A profile in `~/.aws/config` and `~/.aws/credentials`.

use std::collections::HashMap;
use std::io::ErrorKind;

use super::Variables;
use crate::BucketError;

const ENDPOINT: &str = "endpoint_url";

/// Where a profile is, so that it can be read again.
pub(super) struct ProfileFiles {
    /// `AWS_PROFILE` or `AWS_DEFAULT_PROFILE`, which must exist. The default profile need not.
    chosen: Option<String>,
    /// Later ones override earlier ones.
    paths: Vec<String>,
}

pub(super) struct Profile {
    own: Settings,
    /// Those of the section `[services NAME]` that the profile names.
    of_services: Option<Settings>,
}

/// Keys in lower case, with their values.
type Settings = HashMap<String, String>;

impl ProfileFiles {
    pub(super) fn find(variable: Variables<'_>) -> Self {
        let path = |name: &str, file: &str| {
            variable(name).or_else(|| Some(format!("{}/.aws/{file}", variable("HOME")?)))
        };
        let paths = [
            path("AWS_CONFIG_FILE", "config"),
            path("AWS_SHARED_CREDENTIALS_FILE", "credentials"),
        ];
        Self {
            chosen: variable("AWS_PROFILE").or_else(|| variable("AWS_DEFAULT_PROFILE")),
            paths: paths.into_iter().flatten().collect(),
        }
    }

    pub(super) fn read(&self) -> Result<Profile, BucketError> {
        let name = self.chosen.as_deref().unwrap_or("default");
        let text = self.text()?;
        let own = section(&text, &[&["profile", name], &[name]]).unwrap_or_default();
        if self.chosen.is_some() && own.is_empty() {
            return Err(BucketError::Refused(format!(
                "neither ~/.aws/config nor ~/.aws/credentials has the profile {name:?}; correct or unset AWS_PROFILE and AWS_DEFAULT_PROFILE"
            )));
        }

        let services = own.get("services");
        let of_services = services.and_then(|name| section(&text, &[&["services", name]]));
        Ok(Profile { own, of_services })
    }

    fn text(&self) -> Result<String, BucketError> {
        let mut all = String::new();
        for path in &self.paths {
            match std::fs::read_to_string(path) {
                // A section ends with its file.
                Ok(text) => all += &format!("{text}\n[]\n"),
                // A service often has a home that it may not read.
                Err(error) if error.kind() == ErrorKind::NotFound || self.chosen.is_none() => {}
                Err(error) => {
                    return Err(BucketError::Refused(format!(
                        "{path} cannot be read ({error}); check its permissions, or unset AWS_PROFILE"
                    )));
                }
            }
        }
        Ok(all)
    }
}

impl Profile {
    pub(super) fn get(&self, key: &str) -> Option<String> {
        self.own.get(key).cloned()
    }

    /// A missing section of services is an error, because the requests would otherwise go to Amazon.
    pub(super) fn endpoint(&self) -> Result<Option<String>, BucketError> {
        if let (Some(name), None) = (self.get("services"), &self.of_services) {
            return Err(BucketError::Refused(format!(
                "the profile names the section [services {name}], which ~/.aws/config lacks; add it, or set \
                 AWS_ENDPOINT_URL"
            )));
        }

        let of_s3 = self
            .of_services
            .as_ref()
            .and_then(|services| services.get(ENDPOINT));
        Ok(of_s3.cloned().or_else(|| self.get(ENDPOINT)))
    }
}

/// Returns the settings for S3 under any of these titles, or `None` if there is no such title.
fn section(text: &str, titles: &[&[&str]]) -> Option<Settings> {
    let mut settings = None;
    let mut is_chosen = false;
    // A key without a value opens a block for one service, whose settings are indented further.
    let mut indent_of_other_service = None;

    for line in text.lines() {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        if let Some((title, _)) = content.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            let title = title.replace('"', "");
            let is_it = |words: &&[&str]| title.split_whitespace().eq(words.join(" ").split_whitespace());
            is_chosen = titles.iter().any(is_it);
            indent_of_other_service = None;
            continue;
        }

        let is_comment = content.starts_with(['#', ';']);
        let is_of_other_service = indent_of_other_service.is_some_and(|opened| indent > opened);
        if !is_chosen || is_comment || is_of_other_service {
            continue;
        }
        let Some((key, value)) = content.split_once('=') else {
            continue;
        };

        let key = key.trim().to_lowercase();
        let value = value.trim();
        indent_of_other_service = (value.is_empty() && key != "s3").then_some(indent);
        let settings: &mut Settings = settings.get_or_insert_default();
        if !value.is_empty() {
            settings.insert(key, value.to_owned());
        }
    }
    settings
}
