//! What a recipe needs to know of a run's images, and what its user should know of them.

use std::path::{Path, PathBuf};

use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::protocol::survey::DataNotes;
use m2t_common::quality::evaluation::too_high;
use m2t_common::recipe::facts::{DataFacts, HeldOut};
use m2t_common::recipe::{EvaluationMode, RunConfig, TrainingPlan};
use m2t_common::{Recipe, UsageError, error_chain, refuse, usage};
use m2t_data::annotated::Annotations;
use m2t_data::decode::DecodeRules;
use m2t_data::duplicates::{Duplicates, sketches};
use m2t_data::held_out::{self, HeldOutError, Judges};
use m2t_data::{Cache, Index, IndexError, Note, Versions, classes, few_labels, listing, run_lists, survey};

pub struct Images {
    index: Index,
    /// The value of `--data`. Annotations may lie outside the root of the index.
    data: PathBuf,
    n_annotated: u64,
    /// What is wrong with the annotations.
    annotation_warnings: Vec<String>,
    /// The images to evaluate on, once they have been found.
    held_out: Option<Index>,
    /// Why the held-out images beside the data are not used.
    unused: Option<String>,
}

impl Images {
    pub fn new(index: Index, data: PathBuf) -> Self {
        Self {
            index,
            data,
            n_annotated: 0,
            annotation_warnings: Vec::new(),
            held_out: None,
            unused: None,
        }
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Returns the facts that a named recipe needs.
    pub fn count(&mut self, recipe: &Recipe) -> Result<DataFacts, UsageError> {
        let evaluates = recipe.run.evaluate != EvaluationMode::Off;
        let mut held_out = HeldOut::None;
        if evaluates && recipe.training.linear.is_none() && !few_labels::has_classes(&self.index) {
            held_out = self.find_few_labels(recipe)?;
        }
        // A named recipe then takes the folders as they are.
        if evaluates && held_out == HeldOut::None {
            held_out = self.find_held_out(recipe).map_err(UsageError::of)?;
        }
        if recipe.run.evaluate_masks && !self.index.is_bound() {
            self.find_annotations(recipe)?;
        }

        // The loader ends a run whose images do not decode, and names them.
        let mut has_strips = false;
        if !self.index.is_bound() {
            let sizes =
                survey::typical_sizes(&self.index, DecodeRules::of(recipe)).map_err(UsageError::of)?;
            has_strips = sizes.is_some_and(|sizes| sizes.has_strips);
        }
        self.refuse_unsuitable(recipe)?;

        Ok(DataFacts {
            n_samples: self.index.n_samples(),
            n_classes: self.index.n_class_folders(),
            side: None,
            n_tiles: None,
            n_annotated: 0,
            has_strips,
            held_out,
        })
    }

    /// Returns the facts that an automatic recipe needs. If the images beside the data do not fit, the training images
    /// serve for evaluations.
    pub fn survey(&mut self, recipe: &Recipe) -> Result<DataFacts, UsageError> {
        let sizes = self.typical_sizes(recipe)?;
        if recipe.training.linear.is_some() {
            self.require_labels(recipe)?;
        }

        let mut held_out = match few_labels::has_classes(&self.index) {
            true => match self.find_held_out(recipe) {
                Ok(held_out) => held_out,
                Err(error) => self.leave_unused(error).map(|()| HeldOut::WithinData)?,
            },
            false => self.find_few_labels(recipe)?,
        };
        let n_labelled = self.index.labelled().n_samples();
        if held_out == HeldOut::WithinData && 10 * n_labelled < 9 * self.index.n_samples() {
            held_out = HeldOut::PartOfData(n_labelled);
        }
        self.find_annotations(recipe)?;
        self.refuse_unsuitable(recipe)?;

        Ok(DataFacts {
            n_samples: self.index.n_samples(),
            n_classes: self.index.n_class_folders(),
            side: Some(sizes.side),
            n_tiles: Some(sizes.n_tiles),
            n_annotated: self.n_annotated,
            has_strips: sizes.has_strips,
            held_out,
        })
    }

    /// Refuses a linear evaluation unless its training images and its held-out images have classes.
    pub fn require_labels(&self, recipe: &Recipe) -> Result<(), UsageError> {
        held_out::require_labels(&self.index).map_err(|error| usage!("{error}"))?;
        match held_out::of_run(recipe, &self.index, &Cache::usual()) {
            Ok(Some(_)) => held_out::further(recipe, &self.index, &Cache::usual())
                .map(drop)
                .map_err(UsageError::of),
            Ok(None) => refuse!("run.evaluate = \"off\" leaves nothing to evaluate; leave it out"),
            Err(HeldOutError::Missing(folder)) => refuse!(
                "there are no held-out images: {} does not exist; name their folder, as in m2t eval --val DIR",
                folder.display()
            ),
            Err(error) => Err(UsageError::of(error)),
        }
    }

    /// Pretraining can do without annotations. So this fails only if the storage is away, or if the user has described
    /// annotations to a new run that it cannot use.
    fn find_annotations(&mut self, recipe: &Recipe) -> Result<(), UsageError> {
        let options = recipe.run.annotation_options();
        let are_needed = options.are_given() && !self.index.is_bound() && recipe.training.linear.is_none();
        let open =
            |held_out| Annotations::open(&self.data, held_out, &recipe.images, &options, &Cache::usual());
        let named = recipe.run.named_held_out(self.index.root());
        let mut found = match open(named.as_deref()) {
            Ok(Some(found)) => found,
            Ok(None) if are_needed => refuse!(
                "{} has no masks or boxes; name them with --annotations",
                self.data.display()
            ),
            Ok(None) => return Ok(()),
            Err(error) if are_needed || matches!(error, IndexError::Store(_)) => {
                return Err(UsageError::of(error));
            }
            Err(error) => {
                // Data without annotations may have a fault in its held-out images, which is reported with those.
                if named.is_none() || !matches!(open(None), Ok(None)) {
                    self.annotation_warnings =
                        vec![format!("no masks or boxes are used: {}", error_chain(&error))];
                }
                return Ok(());
            }
        };

        let warnings = found.notes.iter().filter(|note| matches!(note, Note::Warning(_)));
        self.annotation_warnings = warnings.map(Note::to_string).collect();
        if named.is_none() && !self.index.is_bound() && found.reserve_test_split() {
            self.annotation_warnings
                .push(reserved("the annotated images in test"));
        }
        self.annotation_warnings
            .extend(copies(&found, recipe).map_err(UsageError::of)?);
        if found.classes.len() > 1 {
            let splits = found.training.iter().chain(&found.held_out);
            self.n_annotated = splits.map(|split| split.index.n_samples()).sum();
        }
        if are_needed && self.n_annotated < 2 {
            refuse!(
                "an mIoU needs two annotated images and two classes; m2t data check shows what the annotations hold"
            );
        }
        if found.held_out.is_some() && !few_labels::has_classes(&self.index) {
            self.unused = None;
        }
        Ok(())
    }

    /// A run that has begun keeps its images.
    fn refuse_unsuitable(&self, recipe: &Recipe) -> Result<(), UsageError> {
        if self.index.is_bound() {
            return Ok(());
        }
        let refusal = survey::refusal(&self.index, recipe).map_err(UsageError::of)?;
        refusal.map(UsageError::new).map_or(Ok(()), Err)
    }

    /// Fails if a bucket is at fault, and not the images.
    fn leave_unused(&mut self, error: HeldOutError) -> Result<(), UsageError> {
        if let HeldOutError::Index(error @ (IndexError::Store(_) | IndexError::Bucket(_))) = error {
            return Err(UsageError::of(error));
        }

        self.unused = Some(format!(
            "the held-out images are not used: {}",
            error_chain(&error)
        ));
        Ok(())
    }

    pub fn plan(&self, recipe: &Recipe) -> Result<TrainingPlan, UsageError> {
        recipe.plan(self.index.n_samples()).map_err(|error| {
            // What was left out may be the reason.
            let notes = self.index.notes().iter();
            let warnings = notes.filter(|note| matches!(note, Note::Warning(_)));
            let warnings: String = warnings.map(|warning| format!("; {warning}")).collect();
            usage!("{error}{warnings}")
        })
    }

    /// Refuses a recipe whose held-out images are missing. If the run in the folder `begun` has trained, also refuses objects in
    /// buckets that have changed since.
    pub fn check_held_out(&self, recipe: &Recipe, begun: Option<&Path>) -> Result<(), UsageError> {
        held_out::choosing(recipe, &self.index, &Cache::usual()).map_err(UsageError::of)?;
        let instead = match self.held_out {
            Some(_) => None,
            None => held_out::of_run(recipe, &self.index, &Cache::usual()).map_err(UsageError::of)?,
        };
        let Some(output) = begun else {
            return Ok(());
        };

        let held_out = self.held_out.as_ref().or(instead.as_ref());
        Versions::of(&self.index, held_out, output)
            .verify()
            .map_err(UsageError::of)
    }

    /// Returns warnings that the evaluation may not be the one that the user expects.
    pub fn caveats(&self, recipe: &Recipe) -> Vec<String> {
        let doubt = self.judged(recipe).and_then(classes::doubt);
        let mut caveats = Vec::from_iter(doubt.into_iter().chain(self.unused.clone()));

        let shares_no_class = self.refine(Judges::Apart, recipe) == Judges::FewApart;
        if shares_no_class && few_labels::has_classes(&self.index) {
            caveats.push(format!(
                "no class in {} is a class of the training images, so those images are cross-validated on their own",
                self.place_of_labels().display()
            ));
        }

        // A run that has begun follows its record, even if the files have become unusable.
        if self.n_annotated > 0 || !(self.index.is_bound() && recipe.run.evaluate_masks) {
            caveats.extend_from_slice(&self.annotation_warnings);
        }
        if self.n_annotated > 0 && recipe.model.feature_map().is_none() {
            caveats.push(
                "the network has no feature map, so it is not evaluated on the masks or boxes".to_owned(),
            );
        }
        caveats
    }

    pub fn notes(&self, recipe: &Recipe) -> DataNotes {
        let remarks = |index| survey::remarks(index, DecodeRules::of(recipe), survey::RANGE_KEYS);
        let mut warnings = Vec::from_iter(warnings_about(
            &self.index,
            remarks(&self.index).for_training(recipe),
        ));
        let is_apart = |held_out: &&Index| held_out.root() != self.index.root();
        if let Some(held_out) = self.judged(recipe).and(self.held_out.as_ref()).filter(is_apart) {
            let root = held_out.root().display();
            warnings.extend(
                warnings_about(held_out, remarks(held_out)).map(|warning| format!("{root}: {warning}")),
            );
        }

        warnings.retain(|warning| !self.annotation_warnings.contains(warning));
        DataNotes {
            classes: self.judged(recipe).and_then(classes::describe),
            caveats: self.caveats(recipe),
            warnings,
        }
    }

    fn judged(&self, recipe: &Recipe) -> Option<&Index> {
        let judges = self.refine(Judges::of(recipe, &self.index), recipe);
        let are_few = matches!(judges, Judges::FewApart | Judges::FewWithin);
        let few = self.held_out.as_ref().filter(|_| are_few);
        (recipe.run.evaluate != EvaluationMode::Off).then_some(few.unwrap_or(&self.index))
    }

    /// Applies [`Judges::with`] if held-out images have been found.
    fn refine(&self, judges: Judges, recipe: &Recipe) -> Judges {
        let found = self.held_out.as_ref();
        found.map_or(judges, |labelled| judges.with(recipe, &self.index, labelled))
    }

    /// Returns where the labelled images are that judge the run.
    pub fn place_of_labels(&self) -> PathBuf {
        self.held_out.as_ref().unwrap_or(&self.index).roots()
    }

    /// Looks for labels beside training images that have none, and then in a folder among them.
    fn find_few_labels(&mut self, recipe: &Recipe) -> Result<HeldOut, UsageError> {
        let named = match recipe.run.evaluates_within_data() {
            true => Judges::FewWithin,
            false => Judges::FewApart,
        };

        let found = match self.find(named, recipe) {
            Err(HeldOutError::Missing(_) | HeldOutError::NoLabels(_) | HeldOutError::TrainedOn(_))
                if held_out::is_default(recipe) =>
            {
                self.find(Judges::FewWithin, recipe)
            }
            found => found,
        };
        found.or_else(|error| self.leave_unused(error).map(|()| HeldOut::None))
    }

    fn find_held_out(&mut self, recipe: &Recipe) -> Result<HeldOut, HeldOutError> {
        match self.find(Judges::of(recipe, &self.index), recipe) {
            Err(HeldOutError::Missing(_) | HeldOutError::TrainedOn(_)) => Ok(HeldOut::WithinData),
            found => found,
        }
    }

    /// Opens and keeps the images of `judges`, and returns what the rules of a recipe may know of them.
    fn find(&mut self, judges: Judges, recipe: &Recipe) -> Result<HeldOut, HeldOutError> {
        self.held_out = judges.open(recipe, &self.index, &Cache::usual())?;
        let is_open =
            held_out::is_default(recipe) && recipe.training.linear.is_none() && !self.index.is_bound();
        let is_apart = matches!(judges, Judges::Apart | Judges::FewApart);
        if let Some(test) = self
            .held_out
            .take_if(|found| is_open && is_apart && found.is_test_split())
        {
            self.unused = Some(reserved(&test.roots().display().to_string()));
            return Err(HeldOutError::Missing(test.roots()));
        }

        let judges = self.refine(judges, recipe);
        Ok(match (judges, self.held_out.as_ref().map(Index::n_samples)) {
            (_, None) => HeldOut::None,
            (Judges::Apart, Some(n)) => match held_out::validation(recipe, &self.index, &Cache::usual())? {
                Some(_) => HeldOut::BesideValidation(n),
                None => HeldOut::Apart(n),
            },
            (Judges::Within, Some(_)) => HeldOut::WithinData,
            (Judges::FewApart, Some(n)) => HeldOut::OnlyApart(n),
            (Judges::FewWithin, Some(n)) => HeldOut::PartOfData(n),
        })
    }

    fn typical_sizes(&self, recipe: &Recipe) -> Result<survey::TypicalSizes, UsageError> {
        let root = self.index.root().display();
        if self.index.n_samples() < 2 {
            refuse!("{root} has one image, and training needs at least two; name a folder with more");
        }

        let sizes = survey::typical_sizes(&self.index, DecodeRules::of(recipe)).map_err(UsageError::of)?;
        sizes.ok_or_else(|| {
            usage!("none of a sample of the images in {root} can be decoded; m2t data check says why")
        })
    }
}

fn reserved(images: &str) -> String {
    format!(
        "the run is not evaluated on {images}, so that nothing is tuned on a test split; hint: --val names one all the same"
    )
}

/// Warns if the held-out images of an mIoU are copies of those that its probe learns from.
fn copies(found: &Annotations, recipe: &Recipe) -> Result<Option<String>, IndexError> {
    let (Some(training), Some(held_out)) = (&found.training, &found.held_out) else {
        return Ok(None);
    };

    let n_threads = m2t_system::n_cores() as usize;
    let mut splits = Vec::new();
    let mut all = Vec::new();
    for (split, most) in [training, held_out].into_iter().zip(RunConfig::MOST_MASKS) {
        let index = split.index.pick(split.index.some(most).into_iter());
        all.extend(sketches(&index, DecodeRules::of(recipe), n_threads, &|| {})?);
        splits.push(index);
    }

    let firsts = Duplicates::among(&[&splits[0], &splits[1]], &all, n_threads)
        .groups
        .firsts();
    let n_known = splits[0].n_samples() as usize;
    let n_copies = firsts[n_known..].iter().filter(|first| **first < n_known).count();
    Ok(too_high("mIoU", n_copies as u64, splits[1].n_samples()))
}

fn warnings_about(index: &Index, remarks: survey::Remarks) -> impl Iterator<Item = String> {
    let notes = index
        .notes()
        .iter()
        .cloned()
        .chain(remarks.warnings.into_iter().map(Note::Warning));
    notes
        .filter(|note| matches!(note, Note::Warning(_)))
        .map(|note| note.to_string())
}

/// Describes how `index` differs from the data of the run whose lists are in this folder.
pub fn difference(index: &Index, lists: &Path, of_run: &DatasetInfo) -> String {
    let listing = lists.join(run_lists::listing_name(of_run));
    if !listing.exists() {
        let here = index.n_samples();
        let there = of_run.n_samples;
        return format!(
            "it has {here} images and the run's has {there}, and their names, sizes or classes differ; the run has no listing, so compare them with m2t data check"
        );
    }

    match listing::compare(index, &listing) {
        Ok(Some(difference)) => difference,
        Ok(None) => "their listings are equal, so one of the two changed while it was read".to_owned(),
        Err(error) => format!("the difference is unknown ({})", error_chain(&error)),
    }
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    /// Returns what a run of `preset` finds in a data set with these `splits`, and its caveats. `named` is the split of `--val`.
    fn found(splits: &[&str], preset: &str, named: Option<&str>) -> (HeldOut, String) {
        let root = tempfile::tempdir().unwrap();
        for (n_images, split) in (2..).zip(splits) {
            for image in 0..2 * n_images {
                let class = root.path().join(split).join(["cat", "dog"][image % 2]);
                std::fs::create_dir_all(&class).unwrap();
                let file = [&b"P6 16 16 255\n"[..], &[image as u8; 768]].concat();
                std::fs::write(class.join(format!("{image}.ppm")), file).unwrap();
            }
        }

        let mut recipe = resolve(RecipeSource::Preset(preset), &[], None).unwrap();
        recipe.run.evaluate = EvaluationMode::Full;
        if let Some(split) = named {
            recipe.run.evaluate_on = root.path().join(split);
        }
        let data = root.path().join("train");
        let mut images = Images::new(Index::open(&data, &Cache::none()).unwrap(), data);
        (
            images.count(&recipe).unwrap().held_out,
            images.caveats(&recipe).concat(),
        )
    }

    #[test]
    fn a_pretraining_evaluates_on_a_test_split_only_if_it_is_named() {
        let (held_out, caveats) = found(&["train", "test"], "demo", None);
        assert_eq!(held_out, HeldOut::WithinData);
        assert!(caveats.contains("test split"), "{caveats}");

        assert_eq!(
            found(&["train", "test"], "demo", Some("test")).0,
            HeldOut::Apart(6)
        );
        assert_eq!(
            found(&["train", "test", "val"], "demo", None).0,
            HeldOut::Apart(8)
        );
        assert_eq!(
            found(&["train", "test"], "linear_byol", None).0,
            HeldOut::Apart(6)
        );
    }

    #[test]
    fn a_grid_chooses_on_the_validation_split_unless_it_is_tested_on_it() {
        for (splits, named, expected) in [
            (
                &["train", "val", "test"][..],
                Some("test"),
                HeldOut::BesideValidation(8),
            ),
            (&["train", "val", "test"], Some("val"), HeldOut::Apart(6)),
            (&["train", "val", "test"], None, HeldOut::Apart(6)),
            (&["train", "test", "sketch"], Some("sketch"), HeldOut::Apart(8)),
        ] {
            assert_eq!(
                found(splits, "linear_grid", named).0,
                expected,
                "{splits:?} {named:?}"
            );
        }
    }
}
