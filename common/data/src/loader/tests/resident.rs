//! Batches for a GPU that makes the views: what it gets of each image, and that its images are not read again.

use std::sync::atomic::{AtomicUsize, Ordering};

use itertools::izip;

use super::*;

fn for_gpu(index: &Index, set: &Arc<ResidentSet>) -> LoaderSettings {
    LoaderSettings {
        resident: Some(Arc::clone(set)),
        ..settings(index.clone())
    }
}

#[test]
fn resident_images_are_not_read_again_and_keep_their_replacements() {
    let (_dir, index) = data_set(65);
    damage(&index, 7);
    damage(&index, 40);
    let set = Arc::new(ResidentSet::new(1 << 30, 65));
    let first = all(for_gpu(&index, &set));
    assert!(first.iter().any(|batch| !batch.replaced.is_empty()));
    for batch in &first {
        let images = batch
            .slices
            .iter()
            .flat_map(|slice| slice.whole_images(&batch.replaced));
        images.for_each(|(_, facts)| set.keep(facts));
    }

    let n_reads = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&n_reads);
    let reader = FileReader::read_by(move |path, bytes| {
        counted.fetch_add(1, Ordering::Relaxed);
        read_disk(path, bytes)
    });
    let mut loader = Loader::start_on(for_gpu(&index, &set), reader).unwrap();

    for mut expected in first {
        for image in expected.slices.iter_mut().flat_map(|slice| &mut slice.drawn) {
            image.pixels = Pixels::Resident;
        }
        let found = loader.next().unwrap();
        assert_eq!(
            (found.slices, found.replaced),
            (expected.slices, expected.replaced)
        );
    }
    assert_eq!(n_reads.load(Ordering::Relaxed), 0);
}

#[test]
fn large_images_of_a_set_that_does_not_fit_travel_as_crops_with_the_same_views() {
    let (_dir, index) = data_set(65);
    let small = |settings| LoaderSettings {
        views: vec![View::large(&Augment::default(), 4); 2],
        element: ElementType::U8,
        ..settings
    };
    let set = Arc::new(ResidentSet::new(1000, 65));
    let mut canvas = Canvas::new(4, Normalization::default());

    for (cropped, expected) in izip!(
        all(small(for_gpu(&index, &set))),
        all(small(settings(index.clone())))
    ) {
        for (place, image) in cropped.slices[0].drawn.iter().enumerate() {
            let Pixels::Crops(crops) = &image.pixels else {
                panic!("{image:?}")
            };
            for (crop, view, expected) in izip!(crops, &image.views, &expected.slices[0].views) {
                let mut levels = [0; 48];
                view.render(crop, &mut canvas);
                ElementType::U8.write(&canvas, &mut levels);
                assert_eq!(levels, expected.bytes()[48 * place..][..48]);
            }
        }
    }
    assert!(!set.fits() && !set.admits(1));
}
