//! The value of `--init` and `--distill`: a path or a model's name, with options behind it, as in `dino.pth#key=student`.
//!
//! It is stored and printed as it was typed, so the options reach the coordinator and the journal, and a run that imports its
//! weights again repeats them.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct WeightsSource {
    text: String,
    /// Length of the path or name in bytes.
    n_location: usize,
}

/// An option behind a source. Most have the meaning of the flag of `m2t import` with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeightsOption<'a> {
    Key(&'a str),
    Prefix(&'a str),
    Input(&'a str),
    /// The attention heads of a ViT whose files do not state them.
    Heads(u32),
    /// The weights are a random initialisation.
    Random,
    /// The source is a run whose heads and method are kept.
    Continue,
    /// The source is a checkpoint in whose middle a new run begins.
    Branch,
    AllowMissing,
    AllowExtra,
}

impl WeightsSource {
    /// A path may contain `#`, so the options begin after the longest path that exists. Without one, the source is a model on
    /// the hub or a missing file, and they begin at the first known option.
    pub fn parse(text: &str) -> Self {
        let mut marks = text.match_indices('#').map(|(at, _)| at);
        let exists = |end: &usize| std::fs::symlink_metadata(&text[..*end]).is_ok();
        let after_path = marks.clone().chain([text.len()]).rfind(exists);
        let is_option = |at: &usize| {
            text[at + 1..]
                .split('#')
                .next()
                .and_then(WeightsOption::parse)
                .is_some()
        };

        Self {
            text: text.to_owned(),
            n_location: after_path.or_else(|| marks.find(is_option)).unwrap_or(text.len()),
        }
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the path, or the name on the hub.
    pub fn location(&self) -> &Path {
        Path::new(&self.text[..self.n_location])
    }

    /// Returns the options as they were typed, each without its `#`. The reader of the weights refuses unknown ones.
    pub fn options(&self) -> impl Iterator<Item = &str> {
        self.text[self.n_location..].split('#').skip(1)
    }

    pub fn is_branch(&self) -> bool {
        self.has(WeightsOption::Branch)
    }

    pub fn has(&self, option: WeightsOption<'_>) -> bool {
        let mut options = self.options().filter_map(WeightsOption::parse);
        options.any(|own| own == option)
    }

    /// Returns a source that means the same in every working directory.
    #[must_use]
    pub fn absolute(&self) -> Self {
        let path = std::path::absolute(&self.text).ok();
        let path = path.filter(|_| self.location().exists());
        Self::parse(path.as_deref().and_then(Path::to_str).unwrap_or(&self.text))
    }

    /// Returns the source without `#continue`, for a command that reads only the encoder.
    pub fn encoder_only(&self) -> String {
        let mut words = vec![&self.text[..self.n_location]];
        let is_kept = |word: &&str| WeightsOption::parse(word) != Some(WeightsOption::Continue);
        words.extend(self.options().filter(is_kept));
        words.join("#")
    }
}

impl<'a> WeightsOption<'a> {
    /// Returns `None` if there is no such option.
    pub fn parse(word: &'a str) -> Option<Self> {
        match word.split_once('=') {
            Some(("key", key)) => Some(Self::Key(key)),
            Some(("prefix", prefix)) => Some(Self::Prefix(prefix)),
            Some(("input", kind)) => Some(Self::Input(kind)),
            Some(("heads", heads)) => heads.parse().ok().map(Self::Heads),
            None if word == "random" => Some(Self::Random),
            None if word == "continue" => Some(Self::Continue),
            None if word == "branch" => Some(Self::Branch),
            None if word == "allow-missing" => Some(Self::AllowMissing),
            None if word == "allow-extra" => Some(Self::AllowExtra),
            _ => None,
        }
    }
}

impl From<String> for WeightsSource {
    fn from(text: String) -> Self {
        Self::parse(&text)
    }
}

impl From<WeightsSource> for String {
    fn from(source: WeightsSource) -> Self {
        source.text
    }
}

impl fmt::Display for WeightsSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_begin_after_the_longest_path_that_exists_or_else_at_the_first_known_one() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().display();
        for name in ["a", "a#random"] {
            std::fs::write(folder.path().join(name), "").unwrap();
        }

        for (name, location, options) in [
            ("a#random", "a#random", &[][..]),
            ("a#random#key=k", "a#random", &["key=k"]),
            ("a#prefix=x/y#typo", "a", &["prefix=x/y", "typo"]),
            ("gone#1.pth#heads=06#typo", "gone#1.pth", &["heads=06", "typo"]),
            ("gone#1.pth", "gone#1.pth", &[]),
        ] {
            let text = format!("{root}/{name}");
            let source = WeightsSource::parse(&text);
            assert_eq!(source.location(), folder.path().join(location));
            assert_eq!(Vec::from_iter(source.options()), options);

            let stored = serde_json::to_value(&source).unwrap();
            assert_eq!(stored, text);
            assert_eq!(serde_json::from_value::<WeightsSource>(stored).unwrap(), source);
        }
    }

    #[test]
    fn the_encoder_alone_lacks_continue_in_any_position() {
        let source = WeightsSource::parse("no/run#continue#allow-extra");
        assert_eq!(source.encoder_only(), "no/run#allow-extra");
    }
}
