//! The method by which a recipe pretrains. A run stores its name as the key `loss`, and `method/methods.toml` says what it is.
//!
//! The losses of the published methods are programs. `python/m2t/losses/` has their source, and the files in `method/` are what
//! `m2t.save_loss` makes of it, so that m2t needs no Python. A test compares the two. A run stores its program too, and keeps it whatever
//! becomes of these files.

mod selection;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use toml::Table;

use super::layers::leaves;
use super::{LossFunction, Recipe};
use crate::network::{Model, ProjectorKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    #[serde(alias = "distance")]
    Momentum2Teacher,
    Byol,
    Infonce,
    InfonceStudent,
    Simclr,
    MocoV3,
    Dino,
    Swav,
    BarlowTwins,
    Vicreg,
    Lejepa,
    Distillation,
    /// The user's `loss_function`, with a momentum teacher.
    Function,
    /// The same between the student's own views.
    FunctionStudent,
}

/// How a loss is computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    /// The squared distance to a teacher's projection.
    Distance,
    InfoNce,
    /// The recipe's `loss_function`.
    Program,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct About {
    title: String,
    arxiv: Option<String>,
    tag: String,
    loss: LossKind,
    has_teacher: bool,
    #[serde(default)]
    keys: Table,
    #[serde(default)]
    vit_keys: Table,
    #[serde(default)]
    pub(super) small_keys: Table,
    #[serde(default)]
    pub(super) bounds: BTreeMap<String, [f64; 2]>,
}

static METHODS: LazyLock<BTreeMap<Method, About>> =
    LazyLock::new(|| toml::from_str(include_str!("method/methods.toml")).expect("a test reads the methods"));

impl Method {
    pub fn all() -> impl Iterator<Item = Self> {
        METHODS.keys().copied()
    }

    pub fn of_name(name: &str) -> Option<Self> {
        toml::Value::from(name).try_into().ok()
    }

    /// Returns the method of a user's loss.
    pub(super) fn custom(has_teacher: bool) -> Self {
        if has_teacher {
            Self::Function
        } else {
            Self::FunctionStudent
        }
    }

    /// As `--loss` takes it.
    pub fn name(self) -> String {
        serde_json::json!(self).as_str().unwrap_or_default().to_owned()
    }

    /// As model cards tag it.
    pub fn tag(self) -> &'static str {
        &self.about().tag
    }

    pub fn kind(self) -> LossKind {
        self.about().loss
    }

    pub fn has_program(self) -> bool {
        self.kind() == LossKind::Program
    }

    /// Whether the user brings the program.
    pub fn is_custom(self) -> bool {
        matches!(self, Self::Function | Self::FunctionStudent)
    }

    pub fn needs_no_file(self) -> bool {
        !self.is_custom() && self != Self::Distillation
    }

    /// Whether the state's teacher computes the targets. If not, it only averages the student's weights.
    pub fn has_momentum_teacher(self) -> bool {
        self.about().has_teacher
    }

    /// Whether the student's large views are the targets of its other views. All views then share one backward pass.
    pub fn has_own_targets(self) -> bool {
        !self.has_momentum_teacher() && self != Self::Distillation
    }

    /// Returns a method with the same passes that needs no program.
    #[must_use]
    pub fn built_in(self) -> Self {
        match self.has_program() {
            true if self.has_momentum_teacher() => Self::Momentum2Teacher,
            true => Self::InfonceStudent,
            false => self,
        }
    }

    /// Returns the value of `loss_function` that a new run of a published method gets.
    pub fn program(self) -> Option<String> {
        let file = match self {
            Self::Simclr => include_str!("method/simclr.loss"),
            Self::MocoV3 => include_str!("method/moco_v3.loss"),
            Self::Dino => include_str!("method/dino.loss"),
            Self::Swav => include_str!("method/swav.loss"),
            Self::BarlowTwins => include_str!("method/barlow_twins.loss"),
            Self::Vicreg => include_str!("method/vicreg.loss"),
            Self::Lejepa => include_str!("method/lejepa.loss"),
            _ => return None,
        };
        Some(LossFunction::text_of_file(file.as_bytes()).expect("a test reads the programs"))
    }

    /// Returns its published heads, views, norms and options for an encoder. Of two values for a key, the later one counts.
    pub(super) fn keys(self, model: &Model) -> Vec<(String, toml::Value)> {
        let mut keys = leaves(&self.about().keys);
        if model.is_vit() {
            keys.extend(leaves(&self.about().vit_keys));
        }
        keys
    }

    pub(super) fn about(self) -> &'static About {
        &METHODS[&self]
    }
}

/// Writes the title with its citation.
impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let About { title, arxiv, .. } = self.about();
        match arxiv {
            Some(number) => write!(f, "{title} (arXiv {number})"),
            None => f.write_str(title),
        }
    }
}

impl Recipe {
    /// A student with a teacher has one even if its loss does not read it, so that a branch can change the loss. Only after DINO's
    /// projector, which is meant to be the only head, would it be in the way.
    pub fn has_predictor(&self) -> bool {
        let has_teacher = self.method().has_momentum_teacher();
        match self.training.function() {
            Ok(Some(function)) if function.uses("prediction") || function.uses("predictions") => true,
            Ok(Some(_)) => has_teacher && self.model.projector_kind != ProjectorKind::Dino,
            _ => has_teacher,
        }
    }

    pub fn synchronised_norms(&self) -> SynchronisedNorms {
        let training = &self.training;
        let pretrains = training.linear.is_none();
        let has_teacher = pretrains && self.method().has_momentum_teacher();
        SynchronisedNorms {
            student: pretrains && training.student_norm == StudentNormKind::Synchronised,
            teacher: has_teacher && training.teacher_norm == TeacherNormKind::Synchronised,
        }
    }

    /// Three methods have the distance as their loss. Which of them a recipe is follows from its teacher.
    pub(super) fn name_method(&mut self) {
        let training = &mut self.training;
        if training.loss.kind() == LossKind::Distance {
            training.loss = match training.teacher_norm {
                _ if training.distill.is_some() => Method::Distillation,
                TeacherNormKind::Momentum => Method::Momentum2Teacher,
                TeacherNormKind::Batch | TeacherNormKind::Synchronised => Method::Byol,
            };
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LossSees {
    /// All images of the step, on any number of ranks.
    Batch,
    /// Those of one rank, so that ranks exchange nothing but gradients.
    Rank,
}

/// The statistics by which the teacher's BatchNorm layers normalise during training.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TeacherNormKind {
    /// Those of the rank's images, blended with their history. As published.
    #[default]
    Momentum,
    /// Those of the rank's images alone, as in the student. The running statistics serve evaluations only.
    Batch,
    /// Those of the whole batch.
    Synchronised,
}

/// The same for the student.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StudentNormKind {
    Batch,
    Synchronised,
}

/// Which networks normalise by the whole batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SynchronisedNorms {
    pub student: bool,
    pub teacher: bool,
}

impl SynchronisedNorms {
    /// If so, each device computes all its images in one pass.
    pub fn any(self) -> bool {
        self.student || self.teacher
    }
}
