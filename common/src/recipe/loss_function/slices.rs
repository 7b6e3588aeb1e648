//! Whether a batch may be cut within its ranks, as an elastic run does.

use derive_more::Display;

use super::{LossArgument, LossFunction};
use crate::recipe::{LossSees, Recipe, TeacherStatistics};

/// Their indices may be out of range for another number of images, which ends the context of a GPU.
const INDEXING: [&str; 4] = ["gather", "index_select", "scatter", "scatter_add"];

/// Why a run cannot be elastic.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
pub enum WholeRanks {
    #[display("with teacher_statistics = \"local\", each rank has its own statistics")]
    LocalStatistics,
    #[display("with loss_sees = \"rank\", its loss may work only for a rank's number of images")]
    SizedLoss,
}

impl Recipe {
    /// Returns why every slice must be a whole rank, if it must.
    pub fn needs_whole_ranks(&self) -> Option<WholeRanks> {
        let training = &self.training;
        if training.teacher_statistics == TeacherStatistics::Local {
            return Some(WholeRanks::LocalStatistics);
        }
        if training.loss_sees == LossSees::Batch {
            return None;
        }

        let function = training.function().ok()??;
        (!function.takes_any_number_of_images()).then_some(WholeRanks::SizedLoss)
    }
}

impl LossFunction {
    /// `m2t.save_loss` records what a loss assumes of its sizes as requirements, but it cannot see the values of indices.
    fn takes_any_number_of_images(&self) -> bool {
        let mut follows_images = Vec::new();
        for node in &self.nodes {
            let follows =
                |argument: &LossArgument| matches!(*argument, LossArgument::Node(at) if follows_images[at]);
            let is_of_images = node.operator == "images" || node.arguments.iter().any(follows);
            if (is_of_images && node.operator == "require") || INDEXING.contains(&node.operator.as_str()) {
                return false;
            }
            follows_images.push(is_of_images);
        }
        true
    }
}
