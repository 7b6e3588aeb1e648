//! The ways in which a start gives its run a state, and the pure function that chooses one. Nothing is written before it.
//!
//! A run that has begun has its weights, its teacher and its images from its own records. What the command gives again is only
//! compared with them. The coordinator's core then compares the recipe with the journal.
//!
//! Two more things change a run's state, and neither is a start. A mirror fills the output folder before that is read, and
//! `m2t resume --from` makes a coordinator that is running go back.

use std::fmt;
use std::path::PathBuf;

use m2t_common::Recipe;
use m2t_common::recipe::facts::Pretrained;
use m2t_common::recipe::{TeacherFacts, WeightsOrigin};
use m2t_run_files::imported::model_name;
use m2t_run_files::{InitRecord, WeightsSource};
use serde::{Deserialize, Serialize};

use crate::stored::{Progress, StoredRun};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Way {
    Begin(WeightsOrigin),
    /// From the checkpoint of `m2t import`, or from one that a user has copied in.
    Adopt,
    /// From a copy of another run's checkpoint.
    Branch,
    Resume,
    /// From the run's first weights.
    Repeat,
    Extend,
    Finished,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    pub way: Way,
    /// Where the run's first weights are now, if the command gives them under another name. Python saves a module to a new
    /// file for each call.
    pub weights: Option<WeightsSource>,
}

/// What a command gives.
#[derive(Default)]
pub(crate) struct StartRequest {
    pub(crate) weights: Option<Given<Pretrained>>,
    /// Whether it branches from another checkpoint than the run began with.
    pub(crate) is_other_branch: bool,
    pub(crate) teacher: Option<Given<TeacherFacts>>,
    pub(crate) other_data: Option<OtherData>,
    pub(crate) extends: bool,
}

/// The value of `--init` or `--distill`.
pub(crate) struct Given<T> {
    /// A path is absolute.
    pub(crate) source: WeightsSource,
    /// `None` if it was not read, because the run has recorded this source or none.
    pub(crate) facts: Option<T>,
}

/// Images that are not those of the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherData {
    pub path: PathBuf,
    pub difference: String,
}

/// What a command gives that the run did not begin with.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Data(OtherData),
    /// With the run's own, if it has any.
    Weights(Option<String>),
    /// The run has no checkpoint, so only the very same weights would lead to its result.
    LostWeights(String),
    Teacher(Option<String>),
}

pub(crate) fn choose(request: &StartRequest, stored: &StoredRun) -> Result<Start, Refusal> {
    if let Some(other) = &request.other_data {
        return Err(Refusal::Data(other.clone()));
    }
    let Some(recipe) = &stored.begun else {
        let way = Way::Begin(origin(request, stored));
        return Ok(Start { way, weights: None });
    };

    let way = match stored.progress {
        _ if stored.parent.is_some() => Way::Branch,
        Progress::Lost => Way::Repeat,
        Progress::Finished if request.extends => Way::Extend,
        Progress::Finished => Way::Finished,
        Progress::Saved if stored.data.is_none() && stored.init.is_none() => Way::Adopt,
        Progress::Saved => Way::Resume,
    };

    if request.is_other_branch || (stored.branch.is_some() && request.weights.is_some()) {
        let of_init = || Some(stored.init.as_ref()?.source.to_string());
        let own = stored.branch.as_ref().map(|point| point.source.clone());
        return Err(Refusal::Weights(own.or_else(of_init)));
    }

    let mut weights = None;
    if let Some(given) = &request.weights {
        weights = compare_weights(given, recipe, stored)?;
    }
    if let Some(given) = &request.teacher {
        compare_teacher(given, recipe)?;
    }
    Ok(Start { way, weights })
}

/// A start that ended during its import has left the record of its weights.
fn origin(request: &StartRequest, stored: &StoredRun) -> WeightsOrigin {
    let given = request.weights.as_ref().and_then(|given| given.facts.as_ref());
    match (given, &stored.init) {
        (Some(weights), _) if weights.earlier.is_some() => WeightsOrigin::EarlierRun,
        (Some(Pretrained { sets, .. }), _) | (None, Some(InitRecord { sets, .. })) => {
            WeightsOrigin::of_sets(sets)
        }
        (None, None) => WeightsOrigin::Drawn,
    }
}

/// Returns the given source if it is a copy of the run's own.
fn compare_weights(
    given: &Given<Pretrained>,
    recipe: &Recipe,
    stored: &StoredRun,
) -> Result<Option<WeightsSource>, Refusal> {
    let Some(init) = &stored.init else {
        return Err(Refusal::Weights(None));
    };
    let Some(weights) = &given.facts else {
        return Ok(None);
    };

    let import = stored.import.as_ref();
    let is_normalisation = |set: &&String| set.starts_with("augment.");
    let recorded = import.map(|import| &import.sets).filter(|sets| !sets.is_empty());
    let imported = recorded.unwrap_or(&weights.sets);
    let normalisation = weights.sets.iter().filter(is_normalisation);
    let is_read_alike = normalisation.eq(imported.iter().filter(is_normalisation))
        && given.source.options().eq(init.source.options());
    if is_read_alike && weights.blake3 == init.blake3 {
        return Ok(Some(given.source.clone()));
    }

    // A script without a seed draws all weights anew, or those that its pretrained ones lack.
    let is_drawn_again = match (&recipe.model.backbone, WeightsOrigin::of_sets(&weights.sets)) {
        (Some(backbone), WeightsOrigin::Untrained) => {
            let given = weights.backbone.as_ref();
            given.is_some_and(|given| given.graph_digest == backbone.graph_digest)
        }
        _ => import.is_some_and(|import| import.has_features_of(weights)),
    };

    // The file of a module may be a temporary one.
    let is_module = recipe.model.module().is_some();
    let own = if is_module {
        model_name(init.source.as_str())
    } else {
        init.source.to_string()
    };
    match stored.progress {
        Progress::Lost => Err(Refusal::LostWeights(own)),
        _ if is_read_alike && is_drawn_again => Ok(None),
        _ => Err(Refusal::Weights(Some(own))),
    }
}

fn compare_teacher(given: &Given<TeacherFacts>, recipe: &Recipe) -> Result<(), Refusal> {
    match (&recipe.training.distill, &given.facts) {
        (None, _) => Err(Refusal::Teacher(None)),
        (Some(own), Some(teacher)) if teacher.digest != own.digest => {
            Err(Refusal::Teacher(Some(recipe.inputs.teacher.clone())))
        }
        (Some(_), _) => Ok(()),
    }
}

impl Default for Start {
    fn default() -> Self {
        Self {
            way: Way::Begin(WeightsOrigin::Drawn),
            weights: None,
        }
    }
}

/// The way with its reason.
impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Begin(_) => "begins, because the output folder has neither a step nor a checkpoint",
            Self::Adopt => "starts from the checkpoint in the output folder, which it did not compute",
            Self::Branch => "branches from another",
            Self::Resume => "resumes, because it has a checkpoint and has not finished",
            Self::Repeat => "repeats its steps, because it has no checkpoint left",
            Self::Extend => "is extended, because it has finished",
            Self::Finished => "has finished",
        })
    }
}

#[cfg(test)]
mod tests;
