//! Measures epochs of the real loader over photographs of 12 megapixels, with one thread, in images per CPU second.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::sampler::{DistributedSampler, ViewCycle};
use m2t_common::recipe::{Augment, View};
use m2t_common::{Rank, Slice, Step};
use m2t_data::decode::DecodeRules;
use m2t_data::loader::PrecomputedFeatures;
use m2t_data::{Cache, ElementType, Loader, LoaderSettings, Opener};
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};

use crate::mosaics;

const N_IMAGES: u64 = 16;
const BATCH: u32 = 4;
/// The automatic choice for pretrained weights at 224 pixels.
const REDUCE_TO: u32 = 384;

pub(super) fn measure(photographs: &Path, out: &Path) -> Value {
    let [large, small, many] = ["large", "small", "many"].map(|name| out.join(name));
    mosaics::make(photographs, &large, N_IMAGES, mosaics::CAMERA);
    mosaics::make(photographs, &small, N_IMAGES, mosaics::SMALL_COPY);
    std::fs::create_dir(&many).expect("OUT can be written");
    for number in 0..10 * N_IMAGES {
        let original = large.join(format!("mosaics/{:04}.jpg", number % N_IMAGES));
        std::fs::copy(original, many.join(format!("{number}.jpg"))).expect("OUT can be written");
    }
    // Younger files get no reduced copy.
    std::thread::sleep(Duration::from_secs(3));

    let cache = Cache::at(&out.join("cache"));
    let two = vec![View::large(&Augment::default(), crate::PIXELS); 2];
    let cases = [
        ("camera_first_epoch", &large, REDUCE_TO),
        ("camera_later_epoch", &large, REDUCE_TO),
        ("camera_small_copies", &small, REDUCE_TO),
        ("camera_ten_times", &many, REDUCE_TO),
        ("camera_unreduced", &large, 0),
    ];
    Value::from_iter(cases.map(|(case, data, reduce_to)| {
        json!({ "case": case, "images_per_second": epoch(data, &cache, reduce_to, two.clone()), "peak_mib": peak_mib() })
    }))
}

/// Returns the speeds with the views of two presets, which take turns.
pub(super) fn two_and_five_views(data: &Path, runs: u64) -> Value {
    let room = tempfile::tempdir().expect("there is a temporary folder");
    let speed = |preset| {
        let recipe = resolve(RecipeSource::Preset(preset), &[], None).expect("a preset resolves");
        epoch(data, &Cache::at(room.path()), 0, recipe.views())
    };
    Value::from_iter(
        (0..runs).map(|_| json!({ "two": speed("8x_v100_100e"), "five": speed("mulan_resnet50") })),
    )
}

fn epoch(data: &Path, cache: &Cache, reduce_to: u32, views: Vec<View>) -> f64 {
    let index = Opener::new(cache).open(data).expect("the mosaics open");
    let n_samples = index.n_samples();
    let last_step = n_samples.min(crate::LIMIT) / u64::from(BATCH);
    let settings = LoaderSettings {
        index: Arc::new(index),
        shards: DistributedSampler {
            n_kept_out: 0,
            seed: 0,
            n_samples,
            world: 1,
            batch_per_rank: BATCH,
        },
        decoding: DecodeRules {
            reduce_to,
            ..DecodeRules::default()
        },
        slices: vec![Slice::of_rank(Rank(0), BATCH)],
        element: ElementType::F32,
        resident: None,
        cycle: ViewCycle::default(),
        precomputed: PrecomputedFeatures::default(),
        views,
        first_step: Step(0),
        last_step,
        threads: 1,
        ahead: 2,
        read_timeout: Duration::from_mins(1),
    };

    let start = clock_gettime(ClockId::ProcessCPUTime);
    let mut loader = Loader::start(settings).expect("a thread starts");
    for _ in 0..last_step {
        loader.next().expect("the mosaics load");
    }
    let spent = clock_gettime(ClockId::ProcessCPUTime) - start;
    (last_step * u64::from(BATCH)) as f64 / Duration::try_from(spent).expect("time passes").as_secs_f64()
}

/// Of this process so far.
fn peak_mib() -> Option<u64> {
    Some(m2t_system::peak_memory(std::process::id())? >> 20)
}
