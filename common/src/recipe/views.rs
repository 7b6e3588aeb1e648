//! The kinds of views that a recipe makes of each image, and what they cost (arXiv 2602.05845).
//!
//! Views are numbered kind by kind, the large ones first. A view's number selects its random streams, so further views
//! change no bit of the first two.

use std::ops::Range;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::keys::{Key, keys};
use super::{Augment, Method, Model, OptimizerKind, Recipe, Training, key, state_size};

/// The time of Muon for a weight in a step, in the units of [`Model::work`] in float32.
const MUON_WORK_PER_WEIGHT: f64 = 1000.0;

keys! {
    /// The table `[views]`. The size and the crop of large views are `pixels` and `augment.crop_area`.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct ViewKinds = "views." in training.views {
        /// Number of large views, which have `pixels` and augment.crop_area; all other views learn to match them, and a teacher sees
        /// only these.
        large: usize = 2 => OF_METHOD, bounds: 2.0..=ViewKinds::MOST_OF_A_KIND as f64;
        /// Number of small views.
        small: usize = 0 => OF_METHOD, bounds: 0.0..=ViewKinds::MOST_OF_A_KIND as f64;
        /// Their side length; unless you set it, about 3/7 of `pixels`.
        small_pixels: u32 = 96 => OF_METHOD, bounds: PIXELS, idle: without_small;
        /// Share of the image's area in their crop.
        small_crop_area: [f64; 2] = [0.08, 0.25] => OF_METHOD, bounds: 1e-3..=1.0, is_range: true, idle: without_small;
        /// Weight of their mean loss; that of the other kinds is 1.
        small_weight: f64 = 1.0 => OF_METHOD, bounds: 0.0..=100.0, idle: without_small;
        /// Number of views in which a rectangle is covered with the mean colour.
        cutout: usize = 0 => OF_METHOD, bounds: 0.0..=ViewKinds::MOST_OF_A_KIND as f64;
        /// Their side length; unless you set it, `pixels`.
        cutout_pixels: u32 = 224 => OF_METHOD, bounds: PIXELS, idle: without_cutouts;
        /// Share of the image's area in their crop.
        cutout_crop_area: [f64; 2] = [0.25, 1.0] => OF_METHOD, bounds: 1e-3..=1.0, is_range: true, idle: without_cutouts;
        /// Share of such a view that is covered.
        hole_area: [f64; 2] = [0.2, 0.4] => OF_METHOD, bounds: 1e-3..=1.0, is_range: true, idle: without_cutouts;
        /// Probability of Gaussian blur in small and cutout views, which are never solarised.
        blur_p: f64 = 0.5 => OF_METHOD, bounds: SHARE, idle: |it| without_cutouts(it).and(without_small(it));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "lowercase")]
pub enum ViewKind {
    /// The targets of all other views.
    Large,
    Small,
    /// With a rectangle covered.
    Cutout,
}

/// The views of one kind.
#[derive(Clone, Debug, PartialEq)]
pub struct ViewGroup {
    pub kind: ViewKind,
    pub numbers: Range<usize>,
    pub pixels: u32,
}

/// How one view is drawn.
#[derive(Clone, Debug, PartialEq)]
pub struct View {
    pub pixels: u32,
    pub augment: Augment,
    pub hole_area: Option<[f64; 2]>,
}

impl ViewKinds {
    pub const MOST_OF_A_KIND: usize = 8;
    /// The reason for which a method does without its small views.
    pub const NO_SMALL_SIZE: &str = "the network takes no smaller images";
    pub const MOST: usize = 3 * Self::MOST_OF_A_KIND;

    pub fn are_two(&self) -> bool {
        (self.large, self.small, self.cutout) == (2, 0, 0)
    }

    /// Returns the kinds that have views. `pixels` is the size of the large ones.
    pub fn groups(&self, pixels: u32) -> Vec<ViewGroup> {
        let mut groups: Vec<ViewGroup> = Vec::new();
        for (kind, count, pixels) in [
            (ViewKind::Large, self.large, pixels),
            (ViewKind::Small, self.small, self.small_pixels),
            (ViewKind::Cutout, self.cutout, self.cutout_pixels),
        ] {
            let first = groups.last().map_or(0, |last| last.numbers.end);
            let numbers = first..first + count;
            groups.extend((count > 0).then_some(ViewGroup {
                kind,
                numbers,
                pixels,
            }));
        }
        groups
    }

    /// Returns every view of an image, given the first.
    pub fn each(&self, large: &View) -> Vec<View> {
        let mut views = Vec::new();
        for group in self.groups(large.pixels) {
            let mut view = View::large(&large.augment, group.pixels);
            if group.kind != ViewKind::Large {
                view.augment.crop_area = self.small_crop_area;
                view.augment.blur_p = [self.blur_p; 2];
                view.augment.solarize_p = [0.0; 2];
            }
            if group.kind == ViewKind::Cutout {
                view.augment.crop_area = self.cutout_crop_area;
                view.hole_area = Some(self.hole_area);
            }
            views.resize(group.numbers.end, view);
        }
        views
    }

    /// Returns the `bytes` of those views of an image that wait for one backward pass, given the size of each.
    pub fn at_once(&self, method: Method, pixels: u32, bytes: impl Fn(u32) -> f64) -> f64 {
        let groups = self.groups(pixels).into_iter();
        if method.has_own_targets() {
            groups
                .map(|group| group.numbers.len() as f64 * bytes(group.pixels))
                .sum()
        } else {
            groups.map(|group| bytes(group.pixels)).fold(0.0, f64::max)
        }
    }

    /// Returns the key of a size that the encoder does not take, and a clause with the reason.
    pub(super) fn misfit(&self, model: &Model, pixels: u32) -> Option<(&'static Key, String)> {
        let backbone = model.summary()?;
        self.groups(pixels).into_iter().find_map(|group| {
            let key: &Key = match group.kind {
                ViewKind::Large => key::pixels,
                ViewKind::Small => key::views::small_pixels,
                ViewKind::Cutout => key::views::cutout_pixels,
            };
            Some((key, backbone.admit(group.pixels).err()?))
        })
    }
}

impl View {
    pub fn large(augment: &Augment, pixels: u32) -> Self {
        Self {
            pixels,
            augment: augment.clone(),
            hole_area: None,
        }
    }
}

impl Recipe {
    /// Returns the views of an image. A distillation and a linear evaluation have one.
    pub fn views(&self) -> Vec<View> {
        let training = &self.training;
        let first = View::large(&self.augment, training.pixels);
        if training.distill.is_some() || training.linear.is_some() {
            return vec![first];
        }
        training.views.each(&first)
    }

    /// Returns the mean [`Model::work`] of training on one image, with its share of Muon's.
    pub fn work(&self) -> f64 {
        let training = &self.training;
        let frozen_share = training.warm_start.frozen_share;
        let of_views = work_of_views(&self.model, self.method(), training);
        if training.optimizer != OptimizerKind::Muon || training.linear.is_some() {
            return of_views;
        }

        // Muon stays in float32.
        let slowness = if training.dtype.is_mixed() { 2.0 } else { 1.0 };
        let n_weights = state_size::n_encoder_parameters(&self.model) as f64 * (1.0 - frozen_share);
        of_views + slowness * MUON_WORK_PER_WEIGHT * n_weights / f64::from(training.batch.max(1))
    }

    /// Describes each kind of view beyond the first two views, for people.
    pub fn further_views(&self) -> Vec<String> {
        let described = |group: ViewGroup| {
            let views = format!("{} view", group.kind);
            let n_views = group.numbers.end - group.numbers.start.max(2);
            (n_views > 0).then(|| {
                format!(
                    "{} of {} pixels",
                    crate::counted(n_views as u64, &views),
                    group.pixels
                )
            })
        };
        self.view_groups().into_iter().filter_map(described).collect()
    }

    pub fn view_groups(&self) -> Vec<ViewGroup> {
        self.training.views.groups(self.training.pixels)
    }
}

fn without_small(recipe: &Recipe) -> Option<&'static Key> {
    key::views::small.when(recipe.training.views.small == 0)
}

fn without_cutouts(recipe: &Recipe) -> Option<&'static Key> {
    key::views::cutout.when(recipe.training.views.cutout == 0)
}

/// A view passes thrice through the student, apart from its dropped tokens and the backward pass of frozen layers. A large one also
/// passes through a momentum teacher.
fn work_of_views(model: &Model, method: Method, training: &Training) -> f64 {
    let of_student = (3.0 - 2.0 * training.warm_start.frozen_share) * (1.0 - training.mean_dropped_share());

    let of_group = |group: ViewGroup| {
        let is_target = group.kind == ViewKind::Large && method.has_momentum_teacher();
        let n_views = if method == Method::Distillation {
            1
        } else {
            group.numbers.len()
        };
        n_views as f64 * (of_student + f64::from(is_target)) * model.work(group.pixels)
    };
    training
        .views
        .groups(training.pixels)
        .into_iter()
        .map(of_group)
        .sum()
}
