//! What the file of a user's loss decides before any trainer runs it.

use crate::recipe::resolve::{RecipeSource, resolve};
use crate::recipe::{LossFunction, WholeRanks};

#[test]
fn only_a_loss_per_rank_that_may_assume_its_images_keeps_the_ranks_whole() {
    let sized = Some(WholeRanks::SizedLoss);
    for (nodes, sees, expected) in [
        ("images;eq %1 8;require %2 # images = 8", "rank", sized),
        ("images;remainder %1 2;eq %2 0;require %3", "rank", sized),
        ("arange 8;index_select %0 0 %1", "rank", sized),
        ("images;eq %1 8;require %2", "batch", None),
        ("images;low_dim;eq %2 256;require %3", "rank", None),
        ("images;div %0 %1", "rank", None),
    ] {
        let text = format!("m2t-loss 1 own;prediction;{nodes};term all %0;end");
        let sets = [
            "loss=function".to_owned(),
            format!("loss_function={text:?}"),
            format!("loss_sees={sees}"),
        ];
        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
        assert_eq!(recipe.needs_whole_ranks(), expected, "{nodes} {sees}");
    }
}

#[test]
fn a_file_that_ends_within_its_tensors_is_refused() {
    let text =
        "m2t-loss 2 queue;stored 0 4 16;stored 64 2 3;buffer keys %0 4 16;forward;views;term all %0;end;";
    let file = |n_bytes| [text.replace(';', "\n").into_bytes(), vec![1; n_bytes]].concat();

    assert!(LossFunction::text_of_file(&file(280)).unwrap().contains(";file "));
    for n_bytes in [1, 256, 279] {
        assert_eq!(
            LossFunction::text_of_file(&file(n_bytes)).unwrap_err(),
            format!("is cut off after {n_bytes} of the 280 bytes of its tensors; copy or save it again")
        );
    }
}
