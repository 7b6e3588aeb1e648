//! Peer recovery: a device that has the whole state in memory sends it to devices with an older one or none.
//!
//! A small all-reduce finds out which devices need the state. Over Gloo only those receive it, and each machine at most once.
//! NCCL's broadcast passes through every device, so those that have the state take part with a copy, which an interruption may
//! damage.

use std::sync::Arc;

use itertools::Itertools;
use m2t_common::network::Network;
use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::TeacherStatistics;
use m2t_common::{DeviceId, Recipe, Step};
use m2t_encoder::state::{OnlineProbe, State};
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, Handle};
use tch::{Device, Kind, Tensor};

use crate::training::group_exit::GroupExit;

#[derive(Clone, Copy, Debug)]
pub struct StateTransfer {
    /// Index of the source device in the group.
    pub root: usize,
    pub step: Step,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PeerRecoveryError {
    #[error(
        "with teacher_statistics = \"local\" no device has the whole state; start from a checkpoint instead of device {0}"
    )]
    PerRankStatistics(DeviceId),
    #[error("the state's source {peer} is not in the placement; add it, or start from a checkpoint")]
    NotPlaced { peer: DeviceId },
    #[error(
        "this device should provide the state at step {expected}, but it {}; choose another device, or start from a checkpoint",
        found.map_or("has none".to_owned(), |step| format!("is at step {step}"))
    )]
    NothingToGive { expected: Step, found: Option<Step> },
}

impl StateTransfer {
    /// Checks that `source` can provide the state at `step`. `kept` is the step of this device's own state.
    pub fn check(
        config: &GenerationConfig,
        source: &DeviceId,
        step: Step,
        kept: Option<Step>,
    ) -> Result<Self, PeerRecoveryError> {
        if config.recipe.training.teacher_statistics == TeacherStatistics::Local {
            return Err(PeerRecoveryError::PerRankStatistics(source.clone()));
        }

        let root = config.placement.index_of(source);
        let root = root.ok_or_else(|| PeerRecoveryError::NotPlaced { peer: source.clone() })?;

        if *source == config.device && kept != Some(step) {
            return Err(PeerRecoveryError::NothingToGive {
                expected: step,
                found: kept,
            });
        }
        Ok(Self { root, step })
    }

    /// Sends the definition of the recipe's backbone to the devices that have not read it. They need it to lay out a state.
    pub fn share_backbone(
        self,
        recipe: &Recipe,
        backbone: &mut Option<Arc<Network>>,
        device: Device,
        group: &dyn Collective,
    ) -> Result<(), GroupExit> {
        if !recipe.trains_backbone() {
            return Ok(());
        }

        let own = backbone.as_ref().and_then(|own| own.definition.as_ref());
        let own = own.map_or(&[][..], |definition| &definition.bytes);
        let lengths = group.gather(&[own.len() as i64])?;
        let lacks = Vec::from_iter(lengths.iter().map(|row| row[0] == 0));
        if !lacks.contains(&true) {
            return Ok(());
        }

        let n_bytes = lengths[self.root][0] as usize;
        let mut padded = own.to_vec();
        padded.resize(n_bytes.next_multiple_of(size_of::<i64>()), 0);
        let words = Tensor::from_slice(&padded)
            .view_dtype(Kind::Int64)
            .to_device(device);
        group.deliver(&words, self.root, &lacks)?.wait()?;
        group.prove()?.check()?;
        if !own.is_empty() {
            return Ok(());
        }

        let received = m2t_torch::bytes_of(&m2t_torch::stream::download(&words));
        let received = Network::from_definition(&received[..n_bytes]).ok();
        *backbone = received.filter(|received| received.is_in(&recipe.model));
        if backbone.is_none() {
            let problem = "the backbone was damaged on its way from another device";
            return Err(GroupExit::Broken(problem.to_owned()));
        }
        Ok(())
    }

    /// Broadcasts the source's state to every device that needs it. `kept` is `None` while a state is being
    /// received, and stays `None` if the broadcast fails.
    pub fn broadcast(
        self,
        kept: &mut Option<State>,
        blank: impl FnOnce() -> State,
        group: &dyn Collective,
    ) -> Result<(), TorchError> {
        // A state is the source's if it has its step and the shape of its online probe.
        let probe = kept.as_ref().and_then(|state| state.online_probe.as_ref());
        let [n_rows, n_columns] = probe.map_or([0, 0], OnlineProbe::shape);
        let has_step = kept.as_ref().is_some_and(|state| state.step == self.step);
        let all = group.gather(&[has_step.into(), n_rows, n_columns])?;
        let source = &all[self.root];
        let lacks = Vec::from_iter(all.iter().map(|row| row != source));
        if !lacks.contains(&true) {
            return Ok(());
        }

        match kept {
            Some(state) if !lacks[group.index()] => deliver(state, self.root, &lacks, group),
            _ => {
                let mut state = kept.take().unwrap_or_else(blank);
                state.blank_online_probe(Some([source[1], source[2]]).filter(|shape| shape[0] > 0));
                deliver(&state, self.root, &lacks, group)?;
                state.step = self.step;
                *kept = Some(state);
                Ok(())
            }
        }
    }
}

/// Drops this device's state if it differs from that of the others, so that it receives theirs.
pub fn drop_desynced(config: &GenerationConfig, kept: &mut Option<State>) {
    if let StateSource::Peer { desynced, .. } = &config.start_from
        && desynced.contains(&config.device)
    {
        *kept = None;
    }
}

fn deliver(state: &State, root: usize, lacks: &[bool], group: &dyn Collective) -> Result<(), TorchError> {
    let vectors = vectors(state);
    let started: Vec<_> = vectors
        .iter()
        .map(|x| group.deliver(x, root, lacks))
        .try_collect()?;
    started.into_iter().try_for_each(Handle::wait)?;
    group.prove()?.check()
}

/// Returns everything but the step, sharing the memory.
fn vectors(state: &State) -> Vec<Tensor> {
    let rows = state.rows(state.statistics.local_vectors());
    rows.into_iter().map(|row| row.vector).collect()
}

#[cfg(test)]
mod tests;
