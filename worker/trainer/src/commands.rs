//! The commands that need libtorch, apart from training: their options, and what they print or write.

pub mod check_gpu;
pub mod choose;
pub mod classify;
mod data_notes;
pub mod doctor;
pub mod encoder_options;
mod feature_source;
pub mod features;
mod labels;
pub mod measure_checkpoint;
pub mod measure_step;
pub mod precision;
pub mod predict;
pub mod sample_features;
mod table;
pub mod weights;
