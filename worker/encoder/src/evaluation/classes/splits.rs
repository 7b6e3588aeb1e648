//! Which labelled images an evaluation learns from, and which it classifies.

use std::collections::HashSet;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use itertools::Itertools;
use m2t_common::quality::evaluation::{Method, Protocol};
use m2t_common::recipe::sampler::{Permutation, Sample};
use m2t_common::recipe::{Recipe, RunConfig, USUAL_FOLDS};
use m2t_data::duplicates::Duplicates;
use m2t_data::held_out::{self, HeldOutError, Judges};
use m2t_data::matching::Matching;
use m2t_data::{Cache, Index, classes};

use super::ClassEvaluator;
use super::identity::Order;
use crate::embedding::ImageSet;
use crate::evaluation::grouping::{Folders, Grouping, Member, ONE_FOLD};

/// One of so many training images is held out if there are no others.
const N_PARTS: usize = 5;
/// A sample gives up classes to have so many known images of each, but keeps at least so many classes.
const PER_CLASS: u64 = 10;
const LEAST_CLASSES: usize = 20;

impl ClassEvaluator {
    /// Creates the evaluation of a run on `train`. `labelled` is what [`m2t_data::held_out::of_run`] has found.
    pub fn of_run(recipe: &Recipe, train: &Index, labelled: &Index) -> anyhow::Result<Self> {
        if recipe.training.linear.is_some() {
            let further = held_out::further(recipe, train, &Cache::usual())?;
            let mut evaluator =
                Self::of_head(&recipe.run, train, &[vec![labelled.clone()], further].concat())?;
            if let Some(validation) = held_out::choosing(recipe, train, &Cache::usual())? {
                evaluator.validation = Some(ImageSet::all(&Matching::new(train, &validation).renumbered()?));
            }
            return Ok(evaluator);
        }

        let mut protocol = Protocol::of_run(&recipe.run);
        let judges = Judges::of(recipe, train).with(recipe, train, labelled);
        let are_few = matches!(judges, Judges::FewApart | Judges::FewWithin);
        let has_doubtful_classes = classes::doubt(if are_few { labelled } else { train }).is_some();

        let evaluator = match judges {
            Judges::Apart => Self::new(protocol, train, labelled),
            Judges::Within => {
                // The images without a class come first.
                let n_without = train.n_samples() - labelled.n_samples();
                let kept_out = recipe.plan(train.n_samples())?.sampler.kept_out();
                let kept_out = kept_out.filter_map(|sample| sample.0.checked_sub(n_without).map(Sample));
                Self::within(protocol, labelled, &kept_out.collect())
            }
            few @ (Judges::FewApart | Judges::FewWithin) => {
                // Images with classes of their own can only be cross-validated, even in a run that began without folds.
                if protocol.n_folds == 0 {
                    protocol.n_folds = USUAL_FOLDS;
                }

                let mut evaluator = Self::folded(protocol, labelled)?;
                evaluator.held_out.is_held_out = labelled.root() != train.root();
                if matches!(few, Judges::FewApart) {
                    evaluator.n_trained = Arc::default();
                    evaluator.may_be_copied = true;
                }
                Ok(evaluator)
            }
        }?;
        Ok(Self {
            has_doubtful_classes,
            ..evaluator
        })
    }

    /// Creates the test of a linear head on one or more sets.
    pub fn of_head(run: &RunConfig, train: &Index, test_sets: &[Index]) -> anyhow::Result<Self> {
        let protocol = Protocol::of_head(run, Method::Linear);
        let mut each = test_sets
            .iter()
            .map(|set| Self::new(protocol.clone(), train, set));
        let first = each.next().context("a head needs a test set")??;
        Ok(Self {
            further: each.try_collect()?,
            ..first
        })
    }

    /// Creates the test of a run's online probe on all held-out images. The error is a clause that says why there is none.
    pub fn of_online_probe(recipe: &Recipe, train: &Index) -> anyhow::Result<Self> {
        let n_weights =
            u64::from(train.n_class_folders()) * (recipe.model.feature_width().unsigned_abs() + 1);
        ensure!(
            n_weights <= Recipe::MOST_PROBE_WEIGHTS,
            "its {} classes would take too much memory",
            train.n_class_folders()
        );

        let protocol = Protocol::of_head(&recipe.run, Method::Online);
        match held_out::of_online_probe(recipe, train, &Cache::usual()) {
            Ok(Some(held_out)) => Self::new(protocol, train, &held_out),
            Ok(None) => bail!("the training images have no classes"),
            Err(HeldOutError::Missing(_) | HeldOutError::TrainedOn(_)) => {
                bail!("no held-out images were found for {}", train.root().display())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Fails if the classes of the held-out images are not those of the others.
    pub fn new(mut protocol: Protocol, train: &Index, held_out: &Index) -> anyhow::Result<Self> {
        let mut parts = [train.labelled(), held_out.labelled()];
        parts[1] = Matching::new(&parts[0], &parts[1]).renumbered()?;
        let parts = with_affordable_classes(&protocol, parts);

        let samples = [0, 1].map(|part| sample(&protocol, &parts[part], part));
        let [memory, mut held_out] = [0, 1].map(|part| match protocol.limits {
            Some(_) => ImageSet::all(&parts[part]).pick(samples[part].iter().copied()),
            None => ImageSet::all(&parts[part]),
        });
        held_out.is_held_out = true;

        ensure!(protocol.n_folds != 1, ONE_FOLD);
        let n_images = memory.n_images() + held_out.n_images();
        protocol.n_folds = u64::from(protocol.n_folds).min(n_images) as u32;

        Ok(Self {
            n_classes: u32::try_from(parts[0].classes().count()).context("too many classes")?,
            folders: Folders::of(&[&parts[0], &parts[1]]),
            orders: Order::all([&memory, &held_out], &samples, protocol.n_folds).into(),
            protocol,
            n_trained: Arc::new(0.into()),
            may_be_copied: false,
            has_doubtful_classes: false,
            photographs: Arc::default(),
            memory,
            held_out,
            further: Vec::new(),
            validation: None,
        })
    }

    /// Creates an evaluation in which the training images classify each other: by cross-validation, or else those that are
    /// `kept_out` of training, or a fifth. Pretraining sees no label, so that is a fair test of the features, although
    /// not on new images. A folder below a class stays on one side.
    pub fn within(protocol: Protocol, train: &Index, kept_out: &HashSet<Sample>) -> anyhow::Result<Self> {
        let train = train.labelled();
        if protocol.n_folds > 0 {
            return Self::folded(protocol, &train);
        }

        let n = train.n_samples();
        let folders = Folders::of(&[&train]);
        // No image is decoded yet, so only names show the versions of a photograph.
        let mut versions = Duplicates::none(n as usize);
        if !protocol.keeps_duplicates {
            versions = versions.with_versions(&[&train]);
        }
        let entries = train.entries().zip(versions.groups.firsts());
        let members = Vec::from_iter(entries.map(|(entry, first)| Member::new(entry, &folders, first)));

        // Another order than that of the samples of a light evaluation.
        let permutation = Permutation::new(n, 0, 1);
        let samples = Vec::from_iter((0..n).map(|place| Sample(permutation.at(place))));

        let has_folders = members.iter().any(|member| member.folder.is_some());
        let are_unseen = !has_folders && !kept_out.is_empty();

        let (held_out, known): (Vec<Sample>, Vec<Sample>) = if are_unseen {
            samples.iter().partition(|sample| kept_out.contains(sample))
        } else {
            let folds = Grouping::new(&members).folds(N_PARTS);
            samples.iter().partition(|sample| folds[sample.0 as usize] == 0)
        };

        let [known, held_out] = [known, held_out].map(|samples| train.pick(samples.into_iter()));
        let mut evaluator = Self::new(protocol, &known, &held_out)?;
        evaluator.held_out.is_held_out = false;
        if !are_unseen {
            evaluator.n_trained = Arc::new(evaluator.held_out.n_images().into());
        }
        Ok(Self { folders, ..evaluator })
    }

    /// Creates a cross-validation over training images.
    fn folded(mut protocol: Protocol, labelled: &Index) -> anyhow::Result<Self> {
        protocol.limits = protocol.limits.map(|[known, held_out]| [0, known + held_out]);
        let mut evaluator = Self::new(protocol, &labelled.pick(std::iter::empty()), labelled)?;
        evaluator.held_out.is_held_out = false;
        evaluator.n_trained = Arc::new(evaluator.held_out.n_images().into());
        Ok(evaluator)
    }
}

/// Leaves classes out of both parts if the sample would have too few images of each to recognise it by.
fn with_affordable_classes(protocol: &Protocol, parts: [Index; 2]) -> [Index; 2] {
    // A cross-validation may have only the second part.
    let known = usize::from(parts[0].n_samples() == 0);
    let Some(mut room) = protocol.limits.map(|limits| limits[known]) else {
        return parts;
    };

    let sizes = parts
        .each_ref()
        .map(|part| part.entries().map(|entry| entry.class).counts());
    let needed = |class: &u32| sizes[known].get(class).map_or(0, |n| PER_CLASS.min(*n as u64));
    if sizes[known].len() <= LEAST_CLASSES || sizes[known].keys().map(needed).sum::<u64>() <= room {
        return parts;
    }

    let n_classes = u64::from(parts[0].n_classes());
    let permutation = Permutation::new(n_classes, 0, 2);
    let shuffled = (0..n_classes).map(|place| permutation.at(place) as u32);
    let mut chosen = HashSet::new();
    for class in shuffled.sorted_by_key(|class| !sizes[1].contains_key(class)) {
        if needed(&class) > room && chosen.len() >= LEAST_CLASSES {
            break;
        }
        room = room.saturating_sub(needed(&class));
        chosen.insert(class);
    }

    tracing::info!(
        "light evaluations take {} of the {n_classes} classes; m2t knn takes all",
        chosen.len()
    );
    parts.map(|part| {
        part.pick(
            (0..part.n_samples())
                .map(Sample)
                .filter(|sample| chosen.contains(&part.entry(*sample).class)),
        )
    })
}

/// `part` is 0 for the images to learn from, and 1 for the held-out ones.
fn sample(protocol: &Protocol, index: &Index, part: usize) -> Vec<Sample> {
    let Some(limits) = protocol.limits else {
        return (0..index.n_samples()).map(Sample).collect();
    };

    let mut samples = index.stratified(limits[part]);
    // The folds follow from the order, and are to be those of `m2t knn`.
    if protocol.n_folds > 0 {
        samples.sort_unstable();
    }
    samples
}
