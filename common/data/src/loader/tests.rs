//! Order and determinism of batches, damaged files, read errors, panics, and the end of a loader.

mod hostile;
mod known;
mod packed;
mod reduced;
mod resident;
mod slow;

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Mutex;
use std::thread::{self, ThreadId};

use m2t_common::Rank;
use m2t_common::recipe::{Augment, ViewKinds};
use m2t_pictures::augment::{Canvas, Normalization, ViewKey, ViewParameters};

use super::*;
use crate::fixtures::{damage, data_set};

const PIXELS: u32 = 16;

/// Two ranks out of four with three images each, and two epochs of five steps.
fn settings(index: Index) -> LoaderSettings {
    LoaderSettings {
        shards: DistributedSampler {
            n_kept_out: 0,
            seed: 5,
            n_samples: index.n_samples(),
            world: 4,
            batch_per_rank: 3,
        },
        index: Arc::new(index),
        decoding: DecodeRules::default(),
        slices: vec![Slice::of_rank(Rank(1), 3), Slice::of_rank(Rank(2), 3)],
        element: ElementType::F32,
        resident: None,
        cycle: ViewCycle::default(),
        precomputed: PrecomputedFeatures::default(),
        views: vec![View::large(&Augment::default(), PIXELS); 2],
        first_step: Step(0),
        last_step: 10,
        threads: 2,
        ahead: 2,
        read_timeout: Duration::from_secs(10),
    }
}

/// Returns all batches, without their times.
fn all(settings: LoaderSettings) -> Vec<Batch> {
    let n = settings.last_step - settings.first_step.0;
    let mut loader = Loader::start(settings).unwrap();
    let batches = (0..n).map(|_| loader.next().unwrap()).map(|batch| Batch {
        waited: Duration::ZERO,
        times: StageTimes::default(),
        ..batch
    });
    let batches = batches.collect();
    assert!(matches!(loader.next(), Err(LoadError::Ended)));
    batches
}

impl FileReader {
    /// Reads files with `read`, and repeats reads without a pause.
    fn read_by(read: impl Fn(&Path, &mut Vec<u8>) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self {
            read: Box::new(move |index, sample, bytes| read(&index.locate(sample), bytes)),
            pauses: [Duration::ZERO; _],
        }
    }
}

fn failing(
    index: Index,
    read: impl Fn(&Path, &mut Vec<u8>) -> io::Result<()> + Send + Sync + 'static,
) -> Loader {
    Loader::start_on(settings(index), FileReader::read_by(read)).unwrap()
}

fn read_disk(path: &Path, bytes: &mut Vec<u8>) -> io::Result<()> {
    *bytes = std::fs::read(path)?;
    Ok(())
}

#[test]
fn batches_are_equal_for_any_number_of_threads() {
    let (_dir, index) = data_set(65);
    damage(&index, 7);
    damage(&index, 40);
    let with = |threads, ahead| {
        all(LoaderSettings {
            threads,
            ahead,
            ..settings(index.clone())
        })
    };
    let one = with(1, 1);
    assert_eq!(
        one.iter().map(|batch| batch.step.0).collect::<Vec<_>>(),
        Vec::from_iter(0..10)
    );
    assert!(one.iter().any(|batch| !batch.replaced.is_empty()));
    assert!(one == with(2, 3), "2 threads");
    assert!(one == with(7, 2), "7 threads");
}

#[test]
fn a_resumed_loader_and_other_ranks_make_the_same_views() {
    let (_dir, index) = data_set(65);
    let whole = all(settings(index.clone()));
    let resumed = all(LoaderSettings {
        first_step: Step(7),
        ..settings(index.clone())
    });
    assert!(whole[7..] == resumed[..]);
    let alone = all(LoaderSettings {
        slices: vec![Slice::of_rank(Rank(2), 3)],
        ..settings(index)
    });
    assert!(
        whole
            .iter()
            .zip(&alone)
            .all(|(both, alone)| both.slices[1] == alone.slices[0])
    );
}

#[test]
fn unequal_slices_have_the_samples_and_views_of_whole_ranks() {
    let (_dir, index) = data_set(65);
    damage(&index, 7);
    let whole = all(settings(index.clone()));
    let cut = all(LoaderSettings {
        slices: vec![Slice::new(3..7, 3), Slice::new(7..9, 3)],
        ..settings(index)
    });

    let joined = |batch: &Batch| {
        let samples = batch.slices.iter().flat_map(|slice| slice.samples.clone());
        let view = |i: usize| Vec::from_iter(batch.slices.iter().flat_map(|slice| slice.views[i].f32s()));
        (Vec::from_iter(samples), view(0), view(1), batch.replaced.clone())
    };
    assert_eq!(cut[0].slices[0].samples.len(), 4);
    assert!(whole.iter().map(joined).eq(cut.iter().map(joined)));
}

#[test]
fn a_damaged_file_is_replaced_and_its_augmentation_kept() {
    let (_dir, index) = data_set(65);
    let settings = settings(index);
    let (epoch, samples) = settings.shards.samples(Step(6), Rank(2));
    let (index, damaged) = (&settings.index, samples[1]);
    let by = Sample((damaged.0 + 2) % 65);
    let path = damage(index, damaged.0);
    damage(index, (damaged.0 + 1) % 65);

    let batch = all(settings.clone()).remove(6);
    let replacement = batch
        .replaced
        .iter()
        .find(|replaced| replaced.sample == damaged)
        .unwrap();
    assert_eq!((replacement.by, &replacement.path), (by, &path));
    assert_eq!(
        replacement.reason,
        "the content is not JPEG, PNG, WebP, BMP, TIFF, GIF or PNM"
    );

    let bytes = std::fs::read(index.locate(by)).unwrap();
    let image = crate::decode(&bytes).unwrap();
    let mut expected = vec![0.0; 3 * (PIXELS as usize).pow(2)];
    for view in 0..2 {
        let key = ViewKey {
            seed: 5,
            epoch,
            sample: damaged,
            view,
        };
        ViewParameters::draw(&settings.views[view].augment, (image.width, image.height), key).apply(
            &image,
            &mut Canvas::new(PIXELS, Normalization::default()),
            &mut expected,
        );
        let size = expected.len();
        let channels_last: Vec<_> = (0..size).map(|i| expected[i % 3 * size / 3 + i / 3]).collect();
        assert_eq!(batch.slices[1].views[view].f32s()[size..2 * size], channels_last);
    }
}

#[test]
fn further_views_change_no_bit_of_the_first_two_and_read_no_file_again() {
    let (_dir, index) = data_set(61);
    let two = settings(index);
    let kinds = ViewKinds {
        small: 2,
        small_pixels: 8,
        cutout: 1,
        cutout_pixels: 24,
        ..ViewKinds::default()
    };
    let five = LoaderSettings {
        views: kinds.each(&two.views[0]),
        last_step: 1,
        ..two.clone()
    };

    let n_reads = Arc::new(Mutex::new(0));
    let counter = Arc::clone(&n_reads);
    let reader = FileReader::read_by(move |path, bytes| {
        *counter.lock().unwrap() += 1;
        *bytes = std::fs::read(path)?;
        Ok(())
    });
    let batch = Loader::start_on(five, reader).unwrap().next().unwrap();
    assert_eq!(*n_reads.lock().unwrap(), 6);

    for (of_five, of_two) in batch.slices.iter().zip(&all(two)[0].slices) {
        assert_eq!(of_five.views[..2], of_two.views);
        assert_ne!(of_five.views[2], of_five.views[3]);
        let sizes = Vec::from_iter(of_five.views.iter().map(|view| view.f32s().len()));
        assert_eq!(sizes, [16, 16, 8, 8, 24].map(|side| 3 * 3 * side * side));
    }
}

#[test]
fn a_folder_of_damaged_files_is_an_error() {
    let (_dir, index) = data_set(13);
    for sample in 0..13 {
        damage(&index, sample);
    }
    let error = Loader::start(settings(index)).unwrap().next().unwrap_err();
    assert!(
        matches!(error, LoadError::NothingDecodes { tried: 13, .. }),
        "{error}"
    );
}

#[test]
fn a_missing_file_is_an_error_that_names_it() {
    let (_dir, index) = data_set(65);
    let settings = settings(index);
    let missing = settings.shards.samples(Step(1), Rank(1)).1[0];
    let path = settings.index.locate(missing);
    std::fs::remove_file(&path).unwrap();
    let mut loader = Loader::start(settings).unwrap();
    assert_eq!(
        loader.next().unwrap().step,
        Step(0),
        "the batch before it is whole"
    );
    let error = loader.next().unwrap_err();
    assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
    assert!(
        matches!(loader.next(), Err(LoadError::Ended)),
        "nothing comes after an error"
    );
}

#[test]
fn transient_reading_errors_are_tried_again() {
    let (_dir, index) = data_set(65);
    let expected = all(settings(index.clone()));
    // The first four reads of each file fail with EIO, after half of it. They are counted per thread, because
    // two threads may read the same file at a time.
    let tries = Mutex::new(HashMap::<(ThreadId, PathBuf), u32>::new());
    let mut loader = failing(index, move |path, bytes| {
        let mut tries = tries.lock().unwrap();
        let tried = tries
            .entry((thread::current().id(), path.to_owned()))
            .or_default();
        *tried += 1;
        read_disk(path, bytes)?;
        if tried.is_multiple_of(5) {
            return Ok(());
        }
        bytes.truncate(bytes.len() / 2);
        Err(io::Error::from_raw_os_error(5))
    });
    for expected in expected {
        let batch = loader.next().unwrap();
        assert!(batch.slices == expected.slices && batch.replaced.is_empty());
    }
}

#[test]
fn a_file_that_may_not_be_read_is_an_error_and_never_replaced() {
    let (_dir, index) = data_set(65);
    let denied = |_: &Path, _: &mut Vec<u8>| Err(ErrorKind::PermissionDenied.into());
    let error = failing(index, denied).next().unwrap_err();
    assert!(matches!(error, LoadError::Read { .. }), "{error}");
}

#[test]
fn a_folder_that_is_away_is_waited_for_and_nothing_shows() {
    let (dir, index) = data_set(65);
    let expected = all(settings(index.clone()));
    let (here, away) = (index.root().to_owned(), dir.path().with_extension("away"));
    std::fs::rename(&here, &away).unwrap();
    let mut loader = Loader::start(settings(index)).unwrap();
    let outage = loop {
        assert!(loader.next_within(Duration::from_millis(20)).unwrap().is_none());
        if let Some(outage) = loader.watch().outage() {
            break outage;
        }
    };
    assert!(
        outage
            .reason
            .starts_with(&format!("the data folder {} is not there", here.display())),
        "{outage:?}"
    );
    std::fs::rename(&away, &here).unwrap();
    for expected in expected {
        assert!(loader.next().unwrap().slices == expected.slices);
    }
    assert_eq!(loader.watch().outage(), None);
}

#[test]
fn a_panic_is_an_error_and_no_hang() {
    let (_dir, index) = data_set(65);
    let mut loader = failing(index, |_, _| panic!("by the test"));
    let error = loader.next().unwrap_err();
    assert!(error.to_string().contains("by the test"), "{error}");
}

#[test]
fn dropping_a_loader_ends_its_threads() {
    let (_dir, index) = data_set(65);
    let loader = Loader::start(settings(index)).unwrap();
    let window = Arc::downgrade(&loader.window);
    drop(loader);
    assert!(window.upgrade().is_none(), "every thread held the window");
}

#[test]
fn another_data_set_is_refused() {
    let (_dir, index) = data_set(65);
    let mut settings = settings(index);
    settings.shards.n_samples = 64;
    let error = Loader::start(settings).err().unwrap().to_string();
    assert!(
        error.contains("has 65 images but the run is bound to 64"),
        "{error}"
    );
}

#[test]
fn evaluation_takes_every_image_once_and_names_damaged_ones() {
    let (_dir, index) = data_set(20);
    let crop = |threads| CenterCrop {
        framing: m2t_common::recipe::Framing::USUAL,
        squeezes_strips: false,
        decoding: DecodeRules::default(),
        pixels: PIXELS,
        normalization: Normalization::default(),
        threads,
    };
    let load = |samples, threads| center_views(&index, samples, crop(threads)).unwrap();
    let views = load(3..17, 3).views;
    let size = 3 * (PIXELS as usize).pow(2);
    assert_eq!(views.len(), 14 * size);
    assert_eq!(views, load(3..17, 1).views);
    assert_eq!(views[size..], load(4..17, 2).views);

    let paths = [damage(&index, 9), damage(&index, 12)];
    for threads in [1, 5] {
        let loaded = load(3..17, threads);
        let damaged = loaded.damaged.iter().map(|(sample, file)| (sample.0, &file.path));
        assert!(damaged.eq([9, 12].into_iter().zip(&paths)));
        assert_eq!(loaded.views[..6 * size], views[..6 * size]);
        assert!(loaded.views[6 * size..7 * size].iter().all(|value| *value == 0.0));
    }
    std::fs::remove_file(index.locate(Sample(10))).unwrap();
    std::fs::remove_file(index.locate(Sample(14))).unwrap();
    let error = center_views(&index, 0..20, crop(5)).unwrap_err().to_string();
    assert!(
        error.contains(index.entry(Sample(10)).path().to_str().unwrap()),
        "{error}"
    );
}

#[test]
fn whoever_waits_for_a_batch_can_be_ended_while_reading_hangs() {
    let (_dir, index) = data_set(65);
    let (entered, inside) = std::sync::mpsc::channel();
    let (release, hang) = std::sync::mpsc::channel::<()>();
    let (entered, hang) = (Mutex::new(entered), Mutex::new(hang));
    let mut loader = failing(index, move |path, bytes| {
        entered.lock().unwrap().send(()).unwrap();
        // Returns when the test drops the sender.
        let _ = hang.lock().unwrap().recv();
        read_disk(path, bytes)
    });
    inside.recv().unwrap();
    let stopper = loader.stopper();
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| loader.next());
        stopper.stop();
        assert!(matches!(waiter.join().unwrap(), Err(LoadError::Ended)));
    });
    drop(release);
}
