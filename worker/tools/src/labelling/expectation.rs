//! What cross-validation says of a classifier: its accuracy on the whole and by class, and the labels that it disputes.
//!
//! Images that m2t has chosen are no sample of the others: the first are easier, and later ones harder. They teach, but
//! they do not count for an accuracy.

use itertools::Itertools;
use m2t_data::labels::Draw;

use super::Examples;
use super::unseen::Unseen;

/// Beside chosen images, fewer others say nothing about the accuracy.
const LEAST_CHECKED: usize = 10;
/// The answers of a cross-validation share most of their labels, so their mean varies more than that of independent ones.
const DEPENDENCE: f64 = 1.2;
/// Cross-validation learns from one label less in each class. That costs about this much accuracy, over the labels per class.
const COST_OF_A_LABEL: f64 = 0.25;
/// A label is disputed if another class is so many times as likely, for each class that a slip could have given. People err
/// less often than a classifier of few labels, so at lower odds most disputed labels would be right.
const DISPUTING_ODDS: f64 = 10.0;
/// The same for chosen images. They are chosen to differ from each other, so the other labels say less about them.
const DISPUTING_ODDS_OF_CHOSEN: f64 = 50.0;
/// With fewer labels, a class is missed for lack of examples, and not because one is wrong.
const LEAST_TO_DISPUTE: usize = 3;

#[derive(Clone, Debug)]
pub struct Expectation {
    /// Whether cross-validation got each image right.
    pub hits: Vec<bool>,
    /// `None` if too few images were not chosen.
    pub accuracy: Option<Accuracy>,
    pub by_class: Vec<ClassFigures>,
    /// The most doubtful first.
    pub disputes: Vec<Dispute>,
}

#[derive(Clone, Copy, Debug)]
pub struct Accuracy {
    /// 0 to 1.
    pub share: f64,
    pub standard_error: f64,
    /// The images that count.
    pub n_checked: usize,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct ClassFigures {
    pub n_labelled: usize,
    /// Those among them that cross-validation found.
    pub n_found: usize,
    /// Those among them that were not chosen.
    pub n_checked: usize,
    pub n_checked_and_found: usize,
}

/// A labelled image to which the other labels give another class.
#[derive(Clone, Copy, Debug)]
pub struct Dispute {
    pub image: usize,
    pub class: u32,
    pub confidence: f64,
}

impl Expectation {
    pub fn new(examples: &Examples, draws: &[Draw], unseen: &[Unseen]) -> Self {
        let hits = unseen
            .iter()
            .zip(&examples.classes)
            .map(|(answer, class)| answer.class == *class)
            .collect_vec();

        let mut by_class = vec![ClassFigures::default(); examples.n_classes as usize];
        for ((class, draw), is_hit) in examples.classes.iter().zip(draws).zip(&hits) {
            let figures = &mut by_class[*class as usize];
            let is_checked = *draw != Draw::Chosen;
            figures.n_labelled += 1;
            figures.n_found += usize::from(*is_hit);
            figures.n_checked += usize::from(is_checked);
            figures.n_checked_and_found += usize::from(is_checked && *is_hit);
        }

        let established = by_class
            .iter()
            .filter(|figures| figures.n_labelled >= LEAST_TO_DISPUTE);
        let n_other_classes = (established.count().max(2) - 1) as f64;
        let mut disputes = Vec::new();
        for (
            image,
            &Unseen {
                class,
                confidence,
                of_label,
            },
        ) in unseen.iter().enumerate()
        {
            let given = examples.classes[image] as usize;
            let odds = match draws[image] {
                Draw::Chosen => DISPUTING_ODDS_OF_CHOSEN,
                Draw::Given | Draw::Random => DISPUTING_ODDS,
            };
            if confidence > odds * n_other_classes * of_label
                && by_class[given].n_labelled >= LEAST_TO_DISPUTE
            {
                disputes.push(Dispute {
                    image,
                    class,
                    confidence,
                });
            }
        }
        disputes.sort_by(|one, other| other.confidence.total_cmp(&one.confidence));

        Self {
            accuracy: Accuracy::of(&by_class),
            hits,
            by_class,
            disputes,
        }
    }
}

impl Accuracy {
    fn of(by_class: &[ClassFigures]) -> Option<Self> {
        let n_checked: usize = by_class.iter().map(|figures| figures.n_checked).sum();
        let n_right: usize = by_class.iter().map(|figures| figures.n_checked_and_found).sum();
        let has_chosen = by_class
            .iter()
            .any(|figures| figures.n_checked < figures.n_labelled);
        if has_chosen && n_checked < LEAST_CHECKED {
            return None;
        }

        // Agresti and Coull add two hits and two misses. Without them, ten lucky images would have no error.
        let n = n_checked as f64 + 4.0;
        let share = (n_right as f64 + 2.0) / n;
        let of_sampling = DEPENDENCE * (share * (1.0 - share) / n).sqrt();
        let n_labelled: usize = by_class.iter().map(|figures| figures.n_labelled).sum();
        let of_fewer_labels = COST_OF_A_LABEL * by_class.len() as f64 / n_labelled as f64;

        Some(Self {
            share: n_right as f64 / n_checked as f64,
            standard_error: of_sampling.hypot(of_fewer_labels),
            n_checked,
        })
    }
}
