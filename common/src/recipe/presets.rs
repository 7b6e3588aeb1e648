//! Built-in presets, as tables on top of the defaults: the twelve runs of the published tables, the other
//! published experiment files, other methods, runs with more views, runs for trying m2t, and the settings of peers.

use std::path::Path;
use std::sync::LazyLock;

use itertools::Itertools;
use toml::Table;

use super::Recipe;
use super::error::RecipeError;

/// The name of a recipe that m2t has chosen, in place of a preset's.
pub(super) const AUTOMATIC: &str = "automatic";

const PRESETS: &str = include_str!("presets.toml");
const METHODS: &str = include_str!("published_methods.toml");
const OTHER_FILES: &str = include_str!("other_files.toml");
const DEMONSTRATIONS: &str = include_str!("demonstrations.toml");
const MORE_VIEWS: &str = include_str!("more_views.toml");
const PEERS: &str = include_str!("peers.toml");

/// Returns the names of the published runs, in the order of the published tables.
pub fn names() -> Vec<String> {
    parsed(PRESETS).keys().cloned().collect()
}

pub fn of_methods() -> Vec<String> {
    parsed(METHODS).keys().cloned().collect()
}

pub fn demonstrations() -> Vec<String> {
    parsed(DEMONSTRATIONS).keys().cloned().collect()
}

pub fn with_more_views() -> Vec<String> {
    parsed(MORE_VIEWS).keys().cloned().collect()
}

pub fn of_peers() -> Vec<String> {
    parsed(PEERS).keys().cloned().collect()
}

pub fn complete_recipes() -> Vec<String> {
    [
        names(),
        of_methods(),
        with_more_views(),
        demonstrations(),
        of_peers(),
    ]
    .concat()
}

/// Returns the keys that a preset sets on top of the defaults. That of a published method also gets the keys of its method.
pub fn find(name: &str) -> Option<Table> {
    let mut tables = [PRESETS, METHODS, OTHER_FILES, MORE_VIEWS, DEMONSTRATIONS, PEERS]
        .map(parsed)
        .into_iter();
    let found = tables.find_map(|mut table| table.remove(name));
    found.and_then(|value| value.try_into().ok())
}

pub(super) fn defaults() -> &'static Table {
    static PARSED: LazyLock<Table> = LazyLock::new(|| Recipe::default().table());
    &PARSED
}

fn parsed(built_in: &str) -> Table {
    built_in.parse().expect("the built-in tables are valid TOML")
}

/// Published experiment files and their presets; `#` stands for the number of epochs.
const FILES: [(&str, &[&str]); 6] = [
    ("exp_8_v100/momentum2_teacher_#e_exp.py", &["8x_v100_#e"]),
    (
        "exp_8_2080ti/momentum2_teacher_#e_32batch_1mm_099_exp.py",
        &["8x_2080ti_#e"],
    ),
    // The published tables link the same files for both numbers of GPUs.
    (
        "exp_128_2080ti/momentum2_teacher_#e_4096batch_16mm_exp.py",
        &["32x_v100_#e", "128x_2080ti_#e"],
    ),
    (DEFAULT_FILE, &["momentum2_teacher"]),
    ("linear_eval_exp_byol.py", &["linear_byol"]),
    ("linear_eval_exp.py", &["linear_moco"]),
];

/// Experiment file that the published program trains if none is named.
pub const DEFAULT_FILE: &str = "momentum2_teacher_exp.py";

/// Where the published program looks for its training images.
pub const USUAL_DATA: &str = "data/imagenet_train";
/// The training images for which the published runs were made.
pub const IMAGENET_IMAGES: u64 = 1_281_167;

/// Numbers of epochs, as file names contain them.
const LENGTHS: [&str; 3] = ["100", "200", "300"];

/// Returns the presets of a published experiment file, given its path in the published command lines:
/// `momentum_teacher/exps/arxiv/exp_8_v100/momentum2_teacher_100e_exp.py` is `8x_v100_100e`. A file with
/// several presets was published with several numbers of devices. Files of the published ablations have none.
pub fn published(path: &str) -> Vec<String> {
    let path = Path::new(path);
    let folder = path.parent().and_then(Path::file_name).unwrap_or_default();
    let is_of_cluster = folder.as_encoded_bytes().starts_with(b"exp_");

    for length in LENGTHS {
        for (file, presets) in FILES {
            if path.ends_with(file.replace('#', length)) && is_of_cluster == file.contains('/') {
                return presets.iter().map(|preset| preset.replace('#', length)).collect();
            }
        }
    }
    Vec::new()
}

/// Replaces the path of a published experiment file by its preset, and returns any other name as it is. If the
/// file was published with several numbers of devices, `n_devices` decides. Without one, the file means the largest
/// of its runs, after which its folder is named, and [`assumption`] has a sentence for the user.
pub fn choose(named: &str, n_devices: Option<u32>) -> Result<String, RecipeError> {
    let presets = published(named);
    let Some(largest) = presets.last() else {
        return Ok(named.to_owned());
    };
    let Some(n) = n_devices.filter(|_| presets.len() > 1) else {
        return Ok(largest.clone());
    };
    if let Some(preset) = presets.iter().find(|preset| n_ranks(preset) == Some(n)) {
        return Ok(preset.clone());
    }

    let devices = |preset: &String| format!("{} devices (preset {preset})", n_ranks(preset).unwrap_or(0));
    let published = presets.iter().map(devices).join(" and with ");
    let here = match n {
        1 => "there is 1 device here".to_owned(),
        n => format!("there are {n} devices here"),
    };
    Err(RecipeError::Argument(format!(
        "{named} was published with {published}, but {here}; name one of these presets instead: each runs on any number of devices"
    )))
}

/// Returns `n` if one of the runs of a published file has so many ranks. For numbers that may choose among the runs,
/// but are no reason to refuse the file: `--world`, and the GPUs that a machine happens to have.
pub fn if_published(named: &str, n: Option<u32>) -> Option<u32> {
    n.filter(|&n| published(named).iter().any(|preset| n_ranks(preset) == Some(n)))
}

/// Says which run a file of several runs is taken for, if `n_devices` does not decide it.
pub fn assumption(named: &str, n_devices: Option<u32>) -> Option<String> {
    let presets = published(named);
    let (largest, others) = presets.split_last()?;
    if others.is_empty() || if_published(named, n_devices).is_some() {
        return None;
    }

    let described = |preset: &String| format!("{preset} ({} ranks)", n_ranks(preset).unwrap_or(0));
    Some(format!(
        "{named} is taken for the preset {}; for {}, name that preset instead",
        described(largest),
        others.iter().map(described).join(" or ")
    ))
}

/// Nothing is known about the method with larger batches.
const LARGEST_PUBLISHED_BATCH: i64 = 4096;

/// The published run that stands in for a recipe of which only the world is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorldChoice {
    pub preset: &'static str,
    world: u32,
}

/// Returns the published run of 100 epochs with the nearest number of ranks; of two equally near, the smaller.
pub fn for_world(world: u32) -> WorldChoice {
    let presets = ["8x_v100_100e", "32x_v100_100e", "128x_2080ti_100e"].into_iter();
    let nearest = presets.min_by_key(|preset| n_ranks(preset).map(|n| n.abs_diff(world)));
    let preset = nearest.expect("the list is not empty");
    WorldChoice { preset, world }
}

/// Whether a data set is more than four times smaller or larger than ImageNet.
pub fn is_far_from_imagenet(n_samples: u64) -> bool {
    !(IMAGENET_IMAGES / 4..=IMAGENET_IMAGES * 4).contains(&n_samples)
}

impl WorldChoice {
    /// Returns the batch that keeps the preset's batch per rank as far as a published batch allows, if the worlds differ.
    pub(super) fn other_batch(self) -> Option<u32> {
        let number = |key| find(self.preset)?.get(key)?.as_integer();
        let per_rank = number("batch")? / number("world")?;
        let world = i64::from(self.world);
        let most_per_rank = (LARGEST_PUBLISHED_BATCH / world).max(2);
        (!self.is_published()).then_some((per_rank.min(most_per_rank) * world) as u32)
    }

    fn is_published(self) -> bool {
        n_ranks(self.preset) == Some(self.world)
    }
}

impl std::fmt::Display for WorldChoice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { preset, world } = self;
        if self.is_published() {
            write!(f, "{preset}, the published recipe for {world} ranks")?;
        } else {
            write!(
                f,
                "{preset}, the published recipe nearest to a world of {world}, with its batch per rank up to a batch of {LARGEST_PUBLISHED_BATCH}"
            )?;
        }
        f.write_str("; --experiment names another")
    }
}

fn n_ranks(preset: &str) -> Option<u32> {
    find(preset)?.get("world")?.as_integer()?.try_into().ok()
}
