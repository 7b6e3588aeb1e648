//! Tests of the verdict on masks.

use super::*;
use crate::quality::evaluation::{ClassPixels, NOT_MAP, Segmentation};

/// Twenty images of one class, of which image i has an IoU of 20 + 3i + `gain(i)` per cent.
fn masks(step: u64, gain: fn(i64) -> i64) -> EvaluationLine {
    let image = |i| {
        let n_correct = (20 + 3 * i + gain(i)).cast_unsigned();
        vec![
            ClassPixels {
                n_labelled: 100,
                n_predicted: n_correct,
                n_correct,
            },
            ClassPixels::default(),
        ]
    };
    EvaluationLine {
        segmentation: Some(Segmentation::of(
            "these".to_owned(),
            &Vec::from_iter((0..20).map(image)),
        )),
        ..line(step, EncoderKind::Teacher, Method::Segmentation, 0)
    }
}

fn judged(lines: &[EvaluationLine]) -> Judgement {
    judge(
        lines,
        &MeasureHistory::default(),
        &recipe(64, ""),
        Stage::Ended.into(),
    )
}

#[test]
fn error_of_a_linear_miou_is_that_of_a_mean() {
    let found = masks(0, |_| 0).segmentation.unwrap();
    assert_eq!(found.miou, 0.485);
    assert!((found.standard_error - 0.03 * (35.0f64 / 20.0).sqrt()).abs() < 1e-9);
}

#[test]
fn pairing_reveals_a_change_below_the_error_of_either_miou() {
    for (end, change) in [
        (masks(9, |i| 1 + i % 2), Change::Better),
        (masks(9, |i| -1 - i % 2), Change::Worse),
        (masks(9, |_| 0), Change::NotMeasurable),
        (masks(9, |i| if i == 0 { 60 } else { 0 }), Change::NotMeasurable),
    ] {
        let judgement = judged(&[masks(0, |_| 0), end]);
        assert_eq!(judgement.miou_comparison.unwrap().change, change);
        assert_eq!(judgement.verdicts.len(), usize::from(change == Change::Worse));
        assert_eq!(judgement.comparison, None);
    }
}

#[test]
fn verdict_and_best_follow_masks_while_comparison_keeps_knn() {
    let mut lines = knn(&[(0, 300), (5, 100), (9, 200)]);
    lines.extend([masks(0, |_| 0), masks(5, |_| 9), masks(9, |_| 4)]);
    lines[5].segmentation.as_mut().unwrap().only_boxes = true;
    assert_eq!(best(&lines, |_| true).unwrap().step, Step(5));

    let judgement = judged(&lines);
    let text = judgement.leading().unwrap().text.clone();
    for part in [
        "is better",
        "mIoU 52.5 % against 48.5 %",
        "classifies whole images worse",
        NOT_MAP,
    ] {
        assert!(text.contains(part), "{text}");
    }
    assert_eq!(judgement.comparison.unwrap().result.score(), 0.5);
}

#[test]
fn changed_masks_are_not_compared() {
    let mut end = masks(9, |_| 9);
    end.segmentation.as_mut().unwrap().images = "others".to_owned();
    assert_eq!(
        judged(&[masks(0, |_| 0), end]).leading().unwrap().change,
        Change::Unknown
    );
}

#[test]
fn the_best_state_on_earlier_masks_is_kept_beside_the_best_on_the_present_ones() {
    let mut lines = vec![
        masks(0, |_| 0),
        masks(1, |_| 9),
        masks(2, |_| 4),
        masks(3, |_| 2),
        masks(4, |_| 1),
    ];
    assert_eq!(best_steps(&lines, |_| true), [Step(1)]);

    for line in &mut lines[3..] {
        line.segmentation.as_mut().unwrap().images = "others".to_owned();
    }
    assert_eq!(best_steps(&lines, |_| true), [Step(3), Step(1)]);
}

#[test]
fn a_gain_on_copies_of_training_images_is_not_called_better() {
    let mut end = masks(9, |i| 3 + i % 2);
    end.segmentation.as_mut().unwrap().n_copies = end.n_images;
    assert!(end.warnings()[0].starts_with("the mIoU is too high"));

    let comparison = judged(&[masks(0, |_| 0), end]).miou_comparison.unwrap();
    assert_eq!(comparison.change, Change::Unknown);
    assert!(
        comparison.text.contains("duplicates among"),
        "{}",
        comparison.text
    );
}

#[test]
fn a_doubtful_miou_chooses_no_checkpoint() {
    let doubts: [fn(&mut Segmentation); 2] = [
        |masks| masks.caveats.push("most are empty".to_owned()),
        |masks| masks.n_copies = 1_000,
    ];
    for doubt in doubts {
        let mut lines = vec![masks(10, |_| 5), masks(20, |_| 0)];
        let step = |lines: &[EvaluationLine]| best(lines, |_| true).map(|line| line.step.0);
        assert_eq!(step(&lines), Some(10));

        lines
            .iter_mut()
            .flat_map(|line| &mut line.segmentation)
            .for_each(doubt);
        assert_eq!(step(&lines), None);
        lines.extend(knn(&[(10, 100), (20, 300)]));
        assert_eq!(step(&lines), Some(20));
    }
}
