//! Evaluations on boxes.

use m2t_data::annotated::{Annotations, Sampled};
use m2t_encoder::evaluation::masks::MaskEvaluator;

use super::*;

#[test]
fn cross_validated_miou_does_not_depend_on_the_number_of_devices() {
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    let train = open(dir.path(), "train");
    let data = dir.path().join("boxes");
    for folder in ["images", "labels"] {
        std::fs::create_dir_all(data.join(folder)).unwrap();
    }
    // They fill two chunks, and each has a box on its left half.
    for image in 0..CHUNK + 2 {
        std::fs::copy(
            train.locate(Sample(image)),
            data.join(format!("images/{image}.jpg")),
        )
        .unwrap();
        std::fs::write(data.join(format!("labels/{image}.txt")), "0 0.25 0.5 0.5 1\n").unwrap();
    }

    let recipe = &recipe("");
    let found = Annotations::open(
        &data,
        None,
        &recipe.images,
        &recipe.run.annotation_options(),
        &Cache::none(),
    )
    .unwrap()
    .unwrap();
    let evaluator =
        &MaskEvaluator::new(&Protocol::of_masks(250, 2), Sampled::of(&found, 250).unwrap()).unwrap();
    let [alone, together] = [1, 3].map(|n_devices| {
        let mut all = by_devices(n_devices, |_, group| {
            let state = &State::initial(
                recipe,
                &m2t_encoder::state::spec(recipe),
                &[Rank(0)],
                Hardware::of_tests().device(),
            );
            let evaluation = StateEvaluation {
                objective: &*pretraining(recipe, &state.spec),
                recipe,
                teacher: None,
                state,
                train: &train,
            };
            evaluation.run(
                &Ok(evaluator.clone().into()),
                Pass {
                    group,
                    observer: &NoObserver,
                },
            )
        });
        all.pop().unwrap().unwrap().remove(0).segmentation.unwrap()
    });

    assert_eq!(alone, together);
    assert_eq!(alone.n_pixels, 66 * 224 * 224);
    assert!(
        alone.miou > 0.8 && alone.only_boxes && alone.is_cross_validated,
        "{alone:?}"
    );
}
