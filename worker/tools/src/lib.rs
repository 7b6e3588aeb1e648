//! The commands that use an encoder without training it: their options, and what they print or write.
//!
//! They need libtorch, so `m2t` passes them on to `m2t-trainer`. [`labelling`] has the methods of `m2t choose` and
//! `m2t predict`.

pub mod choose;
pub mod classify;
mod data_notes;
pub mod doctor;
pub mod embed;
pub mod encoder_options;
mod feature_source;
pub mod features;
pub mod labelling;
mod labels;
mod patches;
pub mod predict;
pub mod sample_features;
mod table;
pub mod test_head;
mod trained_head;
pub mod weights;
