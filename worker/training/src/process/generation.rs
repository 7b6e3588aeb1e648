//! One generation on one device: obtains a state, joins the group, and trains in it ([`crate::training`]).
//!
//! Unless the trainer itself fails, it keeps the last committed state in [`RunCache::state`]. An interrupted
//! transfer from a peer leaves `None` there.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, ensure};
use itertools::Itertools;
use m2t_common::Rank;
use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::{ValueRange, ValueRanges};
use m2t_data::Index;
use m2t_encoder::embedding::teacher::Teacher;
use m2t_encoder::evaluation::Evaluator;
use m2t_encoder::hardware::Hardware;
use m2t_encoder::state::{State, checkpoint};
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_torch::collective::{Collective, ReduceOp};
use m2t_weights::state_spec::StateSpec;
use tch::Device;

use crate::link::input_error::InputError;
use crate::link::membership::Membership;
use crate::process::peer_recovery::{self, StateTransfer};
use crate::process::run_cache::{RunCache, RunData};
use crate::process::{self, group};
use crate::training::agreement::Agreement;
use crate::training::arithmetic::RepeatableDevice;
use crate::training::context::GenerationContext;
use crate::training::evaluating::{Evaluators, Purpose};
use crate::training::feed::Feed;
use crate::training::group_exit::GroupExit;
use crate::training::judging::Judge;
use crate::training::member::{GroupMember, StateHolder};
use crate::training::objective::{self, Objective};
use crate::training::step::Trainer;
use crate::training::upkeep::Checkpoints;
use crate::training::writer::CheckpointWriter;
use crate::training::{GenerationEnd, TrainingLoop};

/// Takes part in a generation until it ends.
pub fn run(
    context: &GenerationContext<'_>,
    kept: &mut RunCache,
    hardware: &Hardware,
    repeatable: &RepeatableDevice,
    writer: &mut CheckpointWriter,
) -> Result<GenerationEnd, GroupExit> {
    let config = context.config;
    let ranks = &context.ranks;
    let device = hardware.device();
    m2t_program::log::set_context("ranks", ranks.iter().map(|rank| rank.0).collect::<Vec<_>>());

    if is_first_of_run(context)? {
        let data = Arc::clone(&kept.data);
        let recipe = config.recipe.clone();
        let tried = context.membership.run_detached(move || data.try_loss(&recipe))?;
        tried.map_err(input_error)?;
    }

    let transfer = initial_state(context, &mut kept.state, device)?;
    if let Some(state) = &kept.state {
        kept.backbone.clone_from(&state.spec.network);
    }
    // A device that cannot continue may have the only state, which the group saves first.
    let (evaluator, failure) = match open_evaluator(context, kept, device) {
        Err(GroupExit::Failed(error)) if transfer.is_some() && kept.state.is_some() => (None, Some(error)),
        opened => (opened?, None),
    };
    let mut evaluators = open_optional_evaluators(context, kept)?;
    evaluators.extend(evaluator.map(|classes| (Purpose::Classes, Ok(classes))));
    let start_feed =
        |objective: &dyn Objective| Feed::start(context, objective.loading(config, &context.index), device);
    let feed = kept.objective.as_deref().map(start_feed).transpose()?;

    let group = group::join_group(context, hardware)?;
    group::run_in(context, hardware, &*group, || {
        if let Some(transfer) = transfer {
            transfer.share_backbone(&config.recipe, &mut kept.backbone, device, &*group)?;
            let spec = StateSpec::of(&config.recipe, kept.backbone.as_ref()).map_err(anyhow::Error::from)?;
            let blank = || State::blank(&config.recipe, &spec, ranks, device);
            transfer.broadcast(&mut kept.state, blank, &*group)?;

            if group.combine(&[i64::from(failure.is_some())], ReduceOp::Max)? != [0] {
                save_state(context, kept, writer, &*group)?;
                let of_peer = || GroupExit::Broken("another device cannot continue".to_owned());
                return Err(failure.map_or_else(of_peer, GroupExit::Failed));
            }
        }
        agree_on_ranges(config, kept, &*group)?;
        let state = kept.state.as_mut().context("the state is missing")?;
        process::warn_once(context, &state.spec);
        settle_online_probe(context, state, evaluators.get(&Purpose::OnlineProbe), &*group)?;

        // A device that has just received its backbone has neither yet.
        let objective = &**kept
            .objective
            .get_or_insert_with(|| objective::pretraining(&config.recipe, &state.spec));
        let mut feed = feed.map_or_else(|| start_feed(objective), Ok)?;

        let trainer = Trainer::of_share(
            &config.recipe,
            context.share(),
            state,
            objective,
            Arc::clone(&group),
        );
        let step = trainer.state().step;
        context.send(DeviceEvent::Ready { step });

        let mut training = TrainingLoop {
            member: GroupMember {
                context,
                trainer,
                teacher: kept.teacher.as_ref(),
            },
            agreement: Agreement::new(
                repeatable,
                hardware.model(),
                &mut kept.past.arithmetic,
                &mut kept.past.has_trained,
            ),
            judge: Judge {
                evaluators: &evaluators,
                measures: &mut kept.past.measures,
            },
            checkpoints: Checkpoints {
                writer,
                clock: &mut kept.past.clock,
            },
            n_skipped: 0,
        };
        training.run(&mut feed)
    })
}

/// Whether no trainer of this run has computed the state that the generation starts from.
fn is_first_of_run(context: &GenerationContext<'_>) -> Result<bool, GroupExit> {
    Ok(match &context.config.start_from {
        StateSource::Initial => true,
        StateSource::Peer { .. } => false,
        StateSource::Checkpoint(name) => {
            let folder = CheckpointFolder::of(&context.config.output).path(name);
            let manifest = context
                .membership
                .run_detached(move || checkpoint::manifest(&folder).ok())?;
            manifest.is_some_and(|manifest| manifest.origin.is_none())
        }
    })
}

/// Writes the state of a group that cannot train. All devices must call this.
fn save_state(
    context: &GenerationContext<'_>,
    kept: &mut RunCache,
    writer: &mut CheckpointWriter,
    group: &dyn Collective,
) -> Result<(), GroupExit> {
    let state = kept.state.as_ref().context("the state is missing")?;
    context.send(DeviceEvent::Ready { step: state.step });

    let past = &mut kept.past;
    past.measures.retain(|measured, _| *measured <= state.step);
    let mut checkpoints = Checkpoints {
        writer,
        clock: &mut past.clock,
    };
    checkpoints.save(
        StateHolder {
            context,
            state,
            group,
        },
        &past.measures,
    )
}

/// Makes sure that all devices map deep images with the same ranges, which a damaged copy can change. If they do not, all take
/// those of the state's source, or else of most machines, and leave the group to load their images again.
fn agree_on_ranges(
    config: &GenerationConfig,
    kept: &mut RunCache,
    group: &dyn Collective,
) -> Result<(), GroupExit> {
    let own = config.recipe.measured;
    // Equal bounds are no range.
    let bounds = [own.integer, own.float].map(|range| range.map_or([0.0; 2], <[f64; 2]>::from));
    let bits = bounds
        .as_flattened()
        .iter()
        .map(|bound| bound.to_bits().cast_signed());
    let all = group.gather(&bits.collect_vec())?;
    if all.iter().all_equal() {
        return Ok(());
    }

    let giver = match &config.start_from {
        StateSource::Peer { device, .. } => config.placement.index_of(device),
        _ => all
            .iter()
            .position_min_by_key(|bits| n_dissenting_machines(config, &all, bits)),
    };
    let giver = giver.unwrap_or_default();

    let bound = |i: usize| f64::from_bits(all[giver][i].cast_unsigned());
    let [integer, float] = [0, 2].map(|i| ValueRange::try_from([bound(i), bound(i + 1)]).ok());
    let agreed = ValueRanges { integer, float };
    if agreed != own {
        kept.adopt_ranges(agreed);
    }

    let machine = &config.placement.devices[giver].device.machine;
    Err(GroupExit::Broken(format!(
        "the machines' copies of the data have different ranges of values, so all take those of {machine}; compare the copies"
    )))
}

/// Counts the machines with a device whose row of `all` differs from `bits`.
fn n_dissenting_machines(config: &GenerationConfig, all: &[Vec<i64>], bits: &[i64]) -> usize {
    let mut machines = BTreeSet::new();
    for (placed, other) in config.placement.devices.iter().zip(all) {
        if other.as_slice() != bits {
            machines.insert(&placed.device.machine);
        }
    }
    machines.len()
}

/// Opens the evaluations without which the run can train.
fn open_optional_evaluators(
    context: &GenerationContext<'_>,
    kept: &RunCache,
) -> Result<Evaluators, GroupExit> {
    let recipe = context.config.recipe.clone();
    let data = Arc::clone(&kept.data);
    let open = move |purpose| Some((purpose, data.evaluator(&recipe, purpose).transpose()?));
    let all = move || {
        [Purpose::Masks, Purpose::OnlineProbe]
            .into_iter()
            .filter_map(open)
            .collect()
    };
    Ok(context.membership.run_detached(all)?)
}

/// Gives the state an online probe if the recipe wants one and any device has held-out images for it. Otherwise the run reports that it
/// has none. A probe that exists keeps learning while the held-out images are away. All devices must call this.
fn settle_online_probe(
    context: &GenerationContext<'_>,
    state: &mut State,
    evaluator: Option<&anyhow::Result<Evaluator>>,
    group: &dyn Collective,
) -> Result<(), GroupExit> {
    let Some(evaluator) = evaluator else {
        state.online_probe = None;
        return Ok(());
    };

    let is_testable = group.combine(&[i64::from(evaluator.is_ok())], ReduceOp::Max)? == [1];
    if is_testable && state.online_probe.is_none() {
        state.add_online_probe(&context.config.recipe, context.index.n_class_folders());
    }

    if let Err(error) = evaluator
        && !is_testable
        && group.index() == 0
    {
        let reason = format!("{error:#}");
        context.send(DeviceEvent::NoOnlineProbe { reason });
    }
    Ok(())
}

/// Creates the evaluator, and the objective and the teacher if the process has none yet.
fn open_evaluator(
    context: &GenerationContext<'_>,
    kept: &mut RunCache,
    device: Device,
) -> Result<Option<Evaluator>, GroupExit> {
    if kept.n_mismatches != context.config.n_mismatches {
        kept.n_mismatches = context.config.n_mismatches;
        kept.objective = None;
        kept.teacher = None;
    }

    let has_objective = kept.objective.is_some();
    let has_teacher = kept.teacher.is_some();
    let backbone = kept.backbone.clone();
    let data = Arc::clone(&kept.data);
    let config = context.config.clone();
    let read = move || {
        let recipe = &config.recipe;
        let train = data.index()?;
        let evaluator = data.evaluator(recipe, Purpose::Classes)?;
        let objective = if has_objective {
            None
        } else {
            objective::open(recipe, &config.output, backbone.as_ref(), &train, device)?
        };
        let teacher = match &recipe.training.distill {
            Some(distill) if !has_teacher => Some(Teacher::open(&config, distill, &train, device)?),
            _ => None,
        };
        anyhow::Ok((evaluator, objective, teacher))
    };
    let (evaluator, objective, teacher) = context.membership.run_detached(read)?.map_err(input_error)?;

    kept.objective = objective.or(kept.objective.take());
    kept.teacher = teacher.or(kept.teacher.take());
    Ok(evaluator)
}

/// Reads the index of the data that a generation trains on.
pub fn open_index(
    config: &GenerationConfig,
    data: Arc<RunData>,
    membership: &Arc<Membership>,
) -> Result<Arc<Index>, GroupExit> {
    let output = config.output.clone();
    let accepted = config.versions.clone();
    let index = membership
        .run_detached(move || data.verified_index(&output, &accepted))?
        .map_err(input_error)?;

    let n_found = index.n_samples();
    if n_found != config.n_samples {
        let other = anyhow::anyhow!(
            "{} has {n_found} images, but the run was started with {}; restore the data set",
            config.data.display(),
            config.n_samples
        );
        return Err(input_error(other));
    }
    Ok(index)
}

/// Returns `config` with the ranges of the data in its recipe, from where loader, evaluator and checkpoints take them.
pub fn with_ranges(
    config: &GenerationConfig,
    data: Arc<RunData>,
    membership: &Arc<Membership>,
) -> Result<GenerationConfig, GroupExit> {
    let recipe = config.recipe.clone();
    let measured = membership.run_detached(move || data.with_ranges(&recipe))?;
    Ok(GenerationConfig {
        recipe: measured.map_err(input_error)?,
        ..config.clone()
    })
}

/// Returns the ranges with which the run has trained, if the generation starts from a checkpoint of such a step. This
/// machine's copy of the data may have others.
pub fn stored_ranges(
    config: &GenerationConfig,
    membership: &Arc<Membership>,
) -> Result<ValueRanges, GroupExit> {
    let folder = match &config.start_from {
        StateSource::Checkpoint(name) if name.step().0 > 0 => CheckpointFolder::of(&config.output).path(name),
        _ => return Ok(ValueRanges::default()),
    };

    // Loading the state reports what is wrong with a manifest.
    let manifest = membership.run_detached(move || checkpoint::manifest(&folder).ok())?;
    Ok(manifest
        .map(|manifest| manifest.recipe.measured)
        .unwrap_or_default())
}

fn input_error(error: anyhow::Error) -> GroupExit {
    GroupExit::Failed(InputError::mark(error))
}

/// Loads or creates the initial state. If a peer has it, returns the transfer, which needs the group.
fn initial_state(
    context: &GenerationContext<'_>,
    kept: &mut Option<State>,
    device: Device,
) -> Result<Option<StateTransfer>, GroupExit> {
    let config = context.config;
    if let StateSource::Peer { device, step, .. } = &config.start_from {
        peer_recovery::drop_desynced(config, kept);
        let own = kept.as_ref().map(|state| state.step);
        let transfer = StateTransfer::check(config, device, *step, own).map_err(anyhow::Error::from)?;
        return Ok(Some(transfer));
    }

    *kept = None;
    let config = config.clone();
    let ranks = context.ranks.clone();
    let state = move || match &config.start_from {
        StateSource::Checkpoint(name) => Ok(read(&config, &ranks, name)?.on(device)),
        StateSource::Initial | StateSource::Peer { .. } => {
            let spec = StateSpec::of(&config.recipe, None)?;
            anyhow::Ok(State::initial(&config.recipe, &spec, &ranks, device))
        }
    };
    *kept = Some(context.membership.run_detached(state)??);
    Ok(None)
}

/// Reads a checkpoint into CPU memory.
fn read(config: &GenerationConfig, ranks: &[Rank], name: &CheckpointName) -> anyhow::Result<State> {
    let folder = CheckpointFolder::of(&config.output).path(name);
    let manifest = checkpoint::manifest(&folder)?;
    let differences = manifest.recipe.differences(&config.recipe);
    ensure!(
        differences.is_empty(),
        "{} was made by another recipe: {differences:?}",
        folder.display()
    );
    ensure!(
        config
            .start_digest
            .as_ref()
            .is_none_or(|digest| *digest == manifest.state_digest),
        "{} holds another state than the run wrote there",
        folder.display()
    );

    let backbone = checkpoint::read::backbone(&folder, &manifest)?;
    let spec = StateSpec::of(&config.recipe, backbone.as_ref())?;
    let blank = State::blank(&config.recipe, &spec, ranks, Device::Cpu);
    Ok(checkpoint::load(&folder, &manifest, blank)?)
}
