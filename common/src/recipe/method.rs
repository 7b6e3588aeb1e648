//! The method by which a recipe pretrains, and the keys that select it.

use derive_more::Display;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum Method {
    #[display("Momentum² Teacher (arXiv 2101.07525)")]
    Momentum2Teacher,
    #[display("BYOL (arXiv 2006.07733)")]
    Byol,
    #[display("InfoNCE against a momentum teacher")]
    TeacherContrast,
    #[display("InfoNCE between two views, as in SimCLR")]
    StudentContrast,
    #[display("distillation of a frozen teacher")]
    Distillation,
    #[display("a custom loss against a momentum teacher")]
    TeacherFunction,
    #[display("a custom loss between the student's views")]
    StudentFunction,
}

impl Method {
    pub const ALL: [Self; 7] = [
        Self::Momentum2Teacher,
        Self::Byol,
        Self::TeacherContrast,
        Self::StudentContrast,
        Self::Distillation,
        Self::TeacherFunction,
        Self::StudentFunction,
    ];

    /// As model cards tag it.
    pub fn tag(self) -> &'static str {
        match self {
            Self::Momentum2Teacher => "momentum2-teacher",
            Self::Byol => "byol",
            Self::TeacherContrast => "contrastive",
            Self::StudentContrast => "simclr",
            Self::Distillation => "distillation",
            Self::TeacherFunction | Self::StudentFunction => "custom-loss",
        }
    }

    /// Returns the method of a recipe that does not distil.
    pub(super) fn of(loss: Loss, teacher_norm: TeacherNormKind) -> Self {
        match (loss, teacher_norm) {
            (Loss::Distance, TeacherNormKind::Momentum) => Self::Momentum2Teacher,
            (Loss::Distance, TeacherNormKind::Batch) => Self::Byol,
            (Loss::Infonce, _) => Self::TeacherContrast,
            (Loss::InfonceStudent, _) => Self::StudentContrast,
            (Loss::Function, _) => Self::TeacherFunction,
            (Loss::FunctionStudent, _) => Self::StudentFunction,
        }
    }

    /// Whether the state's teacher computes targets for a predictor. If not, it only averages the student's weights, and
    /// the student has no predictor.
    pub fn has_momentum_teacher(self) -> bool {
        !self.has_own_targets() && self != Self::Distillation
    }

    /// Whether the student's large views are the targets of its other views. All views then share one backward pass.
    pub fn has_own_targets(self) -> bool {
        matches!(self, Self::StudentContrast | Self::StudentFunction)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// The squared distance to the teacher's projection. As published.
    #[default]
    Distance,
    /// InfoNCE against the teacher's projections.
    Infonce,
    /// InfoNCE between the student's own projections.
    InfonceStudent,
    /// The user's `loss_function`, against the teacher's projections.
    Function,
    /// The same between the student's own projections.
    FunctionStudent,
}

impl Loss {
    pub fn is_function(self) -> bool {
        matches!(self, Self::Function | Self::FunctionStudent)
    }

    pub fn is_contrastive(self) -> bool {
        matches!(self, Self::Infonce | Self::InfonceStudent)
    }

    /// Returns a loss with the same passes that needs no file.
    #[must_use]
    pub fn built_in(self) -> Self {
        match self {
            Self::Function => Self::Distance,
            Self::FunctionStudent => Self::InfonceStudent,
            other => other,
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
}
