//! What a coordinator asks its machines before it decides an automatic recipe, and what they answer.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::recipe::facts::{DataFacts, Processor};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurveyTopic {
    /// The images and the devices. The question's recipe only says how to list and decode the images.
    Facts,
    /// How the decided recipe does on this machine.
    Trial,
}

#[derive(Clone, Debug, PartialEq)]
pub enum SurveyAnswer {
    Facts(MachineFacts),
    Trial(Trial),
    Failed { reason: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineFacts {
    pub data: DataFacts,
    /// Of the data set.
    pub fingerprint: String,
    /// Location of the images on which the run is evaluated.
    pub labels: PathBuf,
    pub processor: Processor,
    /// Bytes of the smallest GPU, if that is known.
    pub gpu_memory: Option<u64>,
    /// Cores that the daemon may use.
    pub n_cores: u32,
    /// Equal for daemons that use the same cores; empty if it is not known.
    pub core_pool: String,
}

/// It affects only what is printed.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Trial {
    /// Of one device; `None` if no step was timed.
    pub images_per_second: Option<f64>,
    pub notes: DataNotes,
}

/// What the user should know about a run's images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataNotes {
    /// Describes the classes, if the run is evaluated on any.
    pub classes: Option<String>,
    /// Warnings that the evaluation may not be the one that the user expects.
    pub caveats: Vec<String>,
    /// Warnings about files and their contents.
    pub warnings: Vec<String>,
}

impl DataNotes {
    /// Returns the first rows of a run's summary. They repeat the warnings, which the log of a long run has buried.
    pub fn rows(self) -> Vec<(&'static str, String)> {
        let mut rows = Vec::from_iter(self.classes.map(|text| ("classes", text)));
        for text in self.caveats.into_iter().chain(self.warnings) {
            rows.push(("warning", text));
        }
        rows
    }
}
