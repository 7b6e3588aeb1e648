//! What a start adds to the history of its run, and what it must repeat of the first command.

use itertools::Itertools;
use m2t_common::recipe::facts::Weights;
use m2t_common::recipe::history::History;
use m2t_common::recipe::keys::{Changer, Effect, Key};
use m2t_common::recipe::{Base, Facts, automatic};
use m2t_common::{Recipe, Step, UsageError, refuse};
use m2t_run_files::checkpoints::{find_unverified, read_manifest};
use m2t_run_files::{history, results};

use crate::{RunRequest, Undecided};

impl Undecided {
    /// Returns the history of a run that starts with `recipe`.
    pub(crate) fn history(&self, recipe: &Recipe, facts: &Facts) -> History {
        let Some(before) = self.stored.resumed() else {
            return self.first_history(recipe, facts);
        };

        let mut history = history::of_run(&self.stored.folder, before);
        let step = match &self.stored.parent {
            Some(parent) => parent.manifest.step,
            None => {
                read_manifest(&find_unverified(&self.stored.folder)).map_or(Step(0), |newest| newest.step)
            }
        };
        history.record(step, before, recipe);
        let has_other_time = facts.time.is_some() && self.budget != history.time;
        if has_other_time || self.stored.parent.is_some() || self.extends {
            history.time = None;
        }

        if self.stored.parent.is_some() {
            history.stretches.retain(|stretch| stretch.from < step);
            let changed = recipe.differences(before).into_iter().map(|(key, ..)| key);
            history.given = Some(changed.filter(|key| self.given.contains(key)).collect());
        }
        history
    }

    fn first_history(&self, recipe: &Recipe, facts: &Facts) -> History {
        let start = match &facts.weights {
            Some(Weights::New(weights)) => Some(weights.start.clone()),
            // A start that ended during its import.
            Some(Weights::Recorded(_)) => history::of_run(&self.stored.folder, recipe).start,
            None => None,
        };
        let of_head = self.encoder.as_ref().zip(facts.data);
        History {
            start,
            time: self.budget,
            given: Some(self.given.clone()),
            protocol: of_head
                .map(|(encoder, data)| results::protocol_of_head(recipe, encoder, data.n_samples)),
            ..History::default()
        }
    }

    /// Refuses a command that names a recipe, and lacks a key with which the run began. It would return the run that has the key.
    pub(crate) fn refuse_missing_keys(&self, run: &RunRequest) -> Result<(), UsageError> {
        let Some(stored) = self.stored.resumed().filter(|_| self.stored.parent.is_none()) else {
            return Ok(());
        };
        let first = stored.history.as_ref().and_then(|history| history.given.as_ref());
        let Some(first) = first.filter(|_| self.names_recipe(run, stored)) else {
            return Ok(());
        };

        // Nothing tells what an automatic recipe or a parent would put in a key's place.
        let has_base = self.request.base != Base::Automatic && self.stored.branch.is_none();
        let least = if run.extend {
            Changer::Branch
        } else {
            Changer::Extension
        };
        let values = stored.result_keys();
        let is_missed = |key: &&String| {
            let Some(row) = Key::find(key) else {
                return false;
            };
            let is_the_same = (has_base || row.effect == Effect::Seed) && self.request.agrees_on(key, stored);
            row.changer >= least && row.effect != Effect::Nothing && !is_the_same
        };

        let missing = first
            .difference(&self.given)
            .filter(|key| values.contains_key(*key))
            .filter(is_missed);
        let missing = missing.map(|key| format!("{key} = {}", values[key])).join(", ");
        if !missing.is_empty() {
            refuse!(
                "the run in {} began with {missing}, which this command does not set; hint: use another output folder for a new run, \
                 or name only the folder to continue this one",
                self.stored.folder.display()
            );
        }
        Ok(())
    }

    /// Images alone name the automatic recipe, but only where they could not mean a resume.
    fn names_recipe(&self, run: &RunRequest, stored: &Recipe) -> bool {
        if self.stored.branch.is_some() {
            return run.branch().is_some();
        }
        if self.request.base != Base::Automatic {
            return true;
        }

        let sets_result = self
            .given
            .iter()
            .any(|key| Key::find(key).is_some_and(Key::is_kept));
        let is_automatic = stored.name == automatic::NAME && !run.names_only_folder && !run.extend;
        is_automatic && (sets_result || self.stored.is_finished())
    }
}
