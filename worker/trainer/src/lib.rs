//! Trains an encoder on one device of a group. The trainer does not know the coordinator: it receives a
//! `GenerationConfig` from its daemon, and reports `DeviceEvent`s.
//!
//! Read [`training::step`] first: it runs a training step as a transaction. Each module imports only from those below it.
//!
//! | module | what it has |
//! | --- | --- |
//! | [`commands`] | options and output of the commands that need libtorch |
//! | [`process`] | the life of a trainer: its hardware, generations, groups and recovery |
//! | [`training`] | the loop, the step, objectives, optimizers and the sums over all ranks |
//! | [`labelling`] | from a few labels to a classifier: what to label, how to fit, what to expect |
//! | [`evaluation`] | nearest neighbours, the probe and the measures, for any encoder |
//! | [`embedding`] | encoders with fixed weights, their images, and the teacher of a distillation |
//! | [`link`] | the connection to the daemon, and what it has asked for |
//! | [`state`] | the tensors that a step changes, and their checkpoints |
//! | [`model`] | the networks |
//! | [`progress`] | the counter by which all of them show that they work |

pub mod commands;
pub mod embedding;
pub mod evaluation;
pub mod labelling;
pub mod link;
pub mod model;
pub mod process;
pub mod progress;
pub mod state;
pub mod training;
