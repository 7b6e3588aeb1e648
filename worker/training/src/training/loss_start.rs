//! Gives the parameters and buffers of a user's loss their first values.
//!
//! As with matched statistics, they are a part of the first step, and count only with its commit. So imports and the checkpoint of
//! step 0 need not run the loss's file.

use std::path::Path;

use anyhow::Context;
use m2t_common::recipe::{LossFunction, Recipe};
use m2t_encoder::state::State;
use m2t_encoder::state::running_statistics::add_as_integers;
use m2t_torch::collective::Collective;
use tch::{Kind, Tensor};

use crate::training::group_exit::GroupExit;
use crate::training::objective::function::first_state;

/// Returns the state that the first step begins from, unless all tensors of the loss have values from an earlier run. `folder` has the
/// run's copy of the file. All devices must call this.
pub(super) fn prepared(
    recipe: &Recipe,
    state: &State,
    folder: &Path,
    group: &dyn Collective,
) -> Result<Option<State>, GroupExit> {
    if !state.loss_tensors().iter().flatten().any(is_unset) {
        return Ok(None);
    }

    let prepared = state.with_own_loss();
    // One device computes, because two may round differently.
    if group.index() == 0 {
        fill(recipe, &prepared, stored_tensors(recipe, folder)?)?;
    }
    for mut vector in prepared.loss_vectors() {
        if group.index() > 0 {
            let _ = vector.zero_();
        }
        vector.copy_(&add_as_integers(&vector, group)?);
    }
    Ok(Some(prepared))
}

/// Gives the unset tensors of `state` their first values. A trial step needs no `stored` tensors.
pub fn fill(recipe: &Recipe, state: &State, stored: Option<Tensor>) -> anyhow::Result<()> {
    let Some(function) = recipe.training.function().map_err(anyhow::Error::msg)? else {
        return Ok(());
    };

    let [mut parameters, mut buffers] = state.loss_tensors().map(Vec::into_iter);
    for (declared, value) in function.state.iter().zip(first_state(recipe, &function, stored)?) {
        let place = if declared.is_parameter {
            parameters.next()
        } else {
            buffers.next()
        };
        let mut place = place.context("the state lacks a tensor of its loss")?;
        if is_unset(&place) {
            place.copy_(&value);
        }
    }
    Ok(())
}

/// A state begins with zeros, and an import replaces only the tensors that the earlier loss had.
fn is_unset(tensor: &Tensor) -> bool {
    tensor.ne(0).any().int64_value(&[]) == 0
}

fn stored_tensors(recipe: &Recipe, folder: &Path) -> anyhow::Result<Option<Tensor>> {
    let Some(file) = recipe.input_file() else {
        return Ok(None);
    };

    let path = folder.join(&file.name);
    let content = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let is_whole = blake3::hash(&content).to_string() == file.digest;
    anyhow::ensure!(
        is_whole,
        "{} is damaged; start the run again with its loss",
        path.display()
    );

    let (_, bytes) = LossFunction::split_file(&content);
    let n_numbers = bytes.len() / size_of::<f32>();
    Ok(Some(Tensor::f_from_data_size(
        bytes,
        &[n_numbers as i64],
        Kind::Float,
    )?))
}
