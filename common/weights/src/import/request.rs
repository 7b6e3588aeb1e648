//! What a command asks of a source of weights, and the wording of refusals and advice for that command.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use m2t_run_files::{WeightsOption, WeightsSource};
use m2t_system::shell_word;

use super::ImportError;
use super::inputs::InputKind;
use crate::checkpoint::Part;

const KNOWN: &str =
    "#key=KEY, #prefix=PREFIX, #input=KIND, #random, #continue, #allow-missing and #allow-extra";

/// A source with its options, which mean what those of `m2t import` do.
#[derive(Clone, Debug, Default)]
pub(super) struct Request {
    pub(super) file: PathBuf,
    pub(super) purpose: Purpose,
    pub(super) encoder_only: bool,
    pub(super) key: Option<String>,
    pub(super) prefix: Option<String>,
    pub(super) input: Option<InputKind>,
    /// The attention heads of a ViT whose files do not state them.
    pub(super) heads: Option<u32>,
    /// Whether the weights are a random initialisation.
    pub(super) is_random: bool,
    /// Whether the source is a run whose heads and method are kept.
    pub(super) continues: bool,
    pub(super) allow_missing: bool,
    pub(super) allow_extra: bool,
}

/// Where the user has named the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Purpose {
    /// In `m2t import`, which has a flag for each option.
    #[default]
    Import,
    /// After `--init`.
    Init,
    /// As a model whose features are only computed.
    Frozen,
}

impl Request {
    /// Returns what is read of a checkpoint.
    pub(super) fn part(&self) -> Part {
        if self.continues || self.prefix.is_some() {
            Part::Whole
        } else {
            Part::Teacher
        }
    }

    pub(super) fn frozen(path: &Path) -> Self {
        Self {
            file: path.to_owned(),
            purpose: Purpose::Frozen,
            encoder_only: true,
            ..Self::default()
        }
    }

    /// Moves the options behind the source into their fields.
    pub(super) fn with_choices(&self) -> Result<Self, ImportError> {
        let mut request = self.clone();
        let Some(source) = self.file.to_str().map(WeightsSource::parse) else {
            return Ok(request);
        };

        source.location().clone_into(&mut request.file);
        for choice in source.options() {
            request.choose(choice).ok_or_else(|| {
                ImportError::Content(format!(
                    "#{choice} in {source} is no option of the import; there are {}{KNOWN}, and KIND is {}",
                    match self.purpose {
                        Purpose::Frozen => "#heads=N, ",
                        Purpose::Init if choice != "branch" => "#branch, ",
                        Purpose::Init | Purpose::Import => "",
                    },
                    InputKind::names()
                ))
            })?;
        }
        Ok(request)
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.purpose == Purpose::Frozen
    }

    /// Refuses the file's content. `problem` follows its name.
    pub(super) fn refuse(&self, problem: &str) -> ImportError {
        ImportError::Content(format!("{} {problem}", self.file.display()))
    }

    /// Refuses a model that m2t does not compute, and names the way around that. `what` follows its name.
    pub(super) fn refuse_model(&self, what: &str) -> ImportError {
        self.refuse(&format!(
            "{what}; m2t computes the standard variants of ResNet, MobileNetV3, ConvNeXt, ViT, DINOv2 and DINOv3, and distils any other model from its features: \
             give m2t train --distill a file of them, or call m2t.train(DATA, distill=model, preprocess=…) in Python"
        ))
    }

    /// Like [`Self::refuse_model`], but with another `cure` if the weights are to be trained.
    pub(super) fn refuse_network(&self, what: &str, cure: &str) -> ImportError {
        match self.purpose {
            Purpose::Frozen => self.refuse_model(what),
            Purpose::Import | Purpose::Init => self.refuse(&format!("{what}; {cure}")),
        }
    }

    /// Says what is assumed of a model that states no normalisation.
    pub(super) fn assumed_input(&self, kind: InputKind) -> String {
        format!(
            "{} does not state its normalisation, so m2t assumes {}; give that to confirm it, or another of {}",
            self.file.display(),
            self.advice(&[format!("input={kind}")]),
            InputKind::names()
        )
    }

    /// Returns an option as the user of this import has to write it.
    pub(super) fn spelled(&self, option: &str) -> String {
        match option.split_once('=') {
            _ if self.purpose != Purpose::Import => format!("#{option}"),
            Some((name, value)) => format!("--{name} {}", shell_word(value)),
            None => format!("--{option}"),
        }
    }

    /// Returns what to type for the same import with more `options`, such as `key=model`.
    pub(super) fn advice(&self, options: &[String]) -> String {
        if self.purpose == Purpose::Import {
            let spelled: Vec<String> = options.iter().map(|option| self.spelled(option)).collect();
            return spelled.join(" ");
        }

        let mut changed = self.clone();
        for option in options {
            changed.choose(option);
        }
        let choices = [
            changed.key.map(|key| format!("#key={key}")),
            changed.prefix.map(|prefix| format!("#prefix={prefix}")),
            changed.input.map(|input| format!("#input={input}")),
            changed.heads.map(|heads| format!("#heads={heads}")),
            changed.is_random.then(|| "#random".to_owned()),
            changed.continues.then(|| "#continue".to_owned()),
            changed.allow_missing.then(|| "#allow-missing".to_owned()),
            changed.allow_extra.then(|| "#allow-extra".to_owned()),
        ];
        let choices: String = choices.into_iter().flatten().collect();

        let option = if self.is_frozen() { "" } else { "--init " };
        format!(
            "{option}{}",
            shell_word(format!("{}{choices}", self.file.display()))
        )
    }

    /// Returns `None` if there is no such option.
    fn choose(&mut self, choice: &str) -> Option<()> {
        match WeightsOption::parse(choice)? {
            WeightsOption::Key(key) => self.key = Some(key.to_owned()),
            WeightsOption::Prefix(prefix) => self.prefix = Some(prefix.to_owned()),
            WeightsOption::Input(kind) => self.input = Some(InputKind::from_str(kind, true).ok()?),
            WeightsOption::Heads(heads) => self.heads = Some(heads),
            WeightsOption::Random => self.is_random = true,
            WeightsOption::Branch => return None,
            WeightsOption::Continue if self.is_frozen() => return None,
            WeightsOption::Continue => self.continues = true,
            WeightsOption::AllowMissing => self.allow_missing = true,
            WeightsOption::AllowExtra => self.allow_extra = true,
        }
        Some(())
    }
}
