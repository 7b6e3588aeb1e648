//! What the devices of a group compare outside verified steps. All devices must call each comparison here.

use std::cell::Cell;

use itertools::{Itertools, izip};
use m2t_common::Step;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::verification::{ArithmeticDifference, Mixing, TrialResult};
use m2t_common::recipe::{MixedArithmetic, Reduction};

use super::arithmetic::{Arithmetic, DEGENERATE, RepeatableDevice, Trial};
use super::fingerprint::hash_of_state;
use super::group_exit::GroupExit;
use super::member::GroupMember;

/// In place of the hash of a trial step that could not be computed.
const UNKNOWN: i64 = 0;

/// Which devices of a group compute alike.
pub struct Agreement<'a> {
    pub(super) device: &'a RepeatableDevice,
    /// The model of its GPU or processor.
    pub(super) model: String,
    pub(super) arithmetic: &'a mut Arithmetic,
    /// Whether this process has committed a step.
    pub(super) has_trained: &'a mut bool,
    /// A number for each device, equal on those that compute alike. Empty until the devices have compared themselves.
    pub(super) classes: Vec<i64>,
    /// The newest hash of the state, with its step.
    hashed: Cell<Option<(Step, i64)>>,
}

impl<'a> Agreement<'a> {
    pub fn new(
        device: &'a RepeatableDevice,
        model: String,
        arithmetic: &'a mut Arithmetic,
        has_trained: &'a mut bool,
    ) -> Self {
        Self {
            device,
            model,
            arithmetic,
            has_trained,
            classes: Vec::new(),
            hashed: Cell::default(),
        }
    }

    /// Returns a trial that offloads nothing. Fill in [`Trial::resident`] before it computes.
    pub(super) fn trial(&self, member: &GroupMember<'a>) -> Trial<'a> {
        Trial {
            recipe: member.recipe(),
            schedule: &member.context.plan.schedule,
            objective: member.trainer.objective,
            device: self.device,
            resident: &[],
        }
    }

    /// Finds out which devices compute alike, before any of them computes for the run. Ends the group if they must not mix.
    pub(super) fn compare_arithmetic(&mut self, member: &GroupMember<'a>) -> Result<(), GroupExit> {
        let trial = Trial {
            resident: &member.trainer.resident(),
            ..self.trial(member)
        };
        let own = self.arithmetic.hash(trial)?.unwrap_or(UNKNOWN);
        self.classes = member.group().gather(&[own])?.concat();

        if !self.classes.iter().filter(|hash| **hash != UNKNOWN).all_equal()
            && let Some(difference) = self.examine_arithmetic(member, trial)?
        {
            let is_refused = difference.is_refused;
            member.context.send(DeviceEvent::ArithmeticDiffers(difference));
            if is_refused {
                return Err(GroupExit::Broken("the devices compute differently".to_owned()));
            }
        }

        // A device without a usable trial is in a class of its own.
        for (position, class) in (0..).zip(&mut self.classes) {
            if matches!(*class, UNKNOWN | DEGENERATE) {
                *class = position;
            }
        }

        // Optimizers may round differently too, and equal devices may then have received different states.
        if self.is_mixed() {
            let states = self.hashes_of_states(member)?;
            izip!(&mut self.classes, states).for_each(|(class, state)| *class = class.wrapping_add(state));
        }
        Ok(())
    }

    /// Lets each device confirm its trial step, and measure its rounding error.
    fn examine_arithmetic(
        &mut self,
        member: &GroupMember<'a>,
        trial: Trial<'_>,
    ) -> Result<Option<ArithmeticDifference>, GroupExit> {
        let mixing = self.mixing(member);
        let own = &mut *self.arithmetic;
        let is_repeatable = own.confirm(trial)?;
        let error = if mixing == Mixing::Allowed {
            0.0
        } else {
            own.error(trial)?
        };

        let row = [
            own.hash(trial)?.unwrap_or(UNKNOWN),
            is_repeatable.into(),
            error.to_bits().cast_signed(),
            i64::from(*self.has_trained),
        ];
        let rows = member.group().gather(&row)?;

        let mut results = Vec::new();
        for (placed, row) in izip!(&member.context.config.placement.devices, rows) {
            results.push(TrialResult {
                device: placed.device.clone(),
                hash: row[0],
                is_repeatable: row[1] != 0,
                error: f64::from_bits(row[2].cast_unsigned()),
                has_trained: row[3] != 0,
            });
        }
        self.classes = results.iter().map(|result| result.hash).collect();
        tracing::info!("the devices' trial steps differ; the rounding error of this one is {error:.1e}");

        results.retain(|result| result.hash != UNKNOWN);
        Ok(ArithmeticDifference::of(member.step().next(), &results, mixing))
    }

    fn mixing(&self, member: &GroupMember<'a>) -> Mixing {
        let recipe = member.recipe();
        if recipe.run.mixed_arithmetic == MixedArithmetic::Allow {
            Mixing::Allowed
        } else if recipe.training.reduction == Reduction::Float || !self.device.always_repeats(&recipe.run) {
            Mixing::Tolerated
        } else {
            Mixing::Refused
        }
    }

    pub(super) fn is_mixed(&self) -> bool {
        !self.classes.iter().all_equal()
    }

    pub(super) fn hashes_of_states(&self, member: &GroupMember<'a>) -> Result<Vec<i64>, GroupExit> {
        Ok(member.group().gather(&[self.state_hash(member)])?.concat())
    }

    /// Hashes the state once per step, however many checks need it.
    pub(super) fn state_hash(&self, member: &GroupMember<'a>) -> i64 {
        let known = self.hashed.get().filter(|(step, _)| *step == member.step());
        let hash = known.map_or_else(|| hash_of_state(member.trainer.state()), |(_, hash)| hash);
        self.hashed.set(Some((member.step(), hash)));
        hash
    }

    /// Whether the state of the first device, which writes the checkpoints, equals that of all devices like it.
    pub(super) fn is_writer_confirmed(&self, member: &GroupMember<'a>) -> Result<bool, GroupExit> {
        let states = izip!(&self.classes, self.hashes_of_states(member)?);
        Ok(states.filter(|(class, _)| **class == self.classes[0]).all_equal())
    }
}
