//! What every program needs: log and output, and a description of its command line.

pub mod annotations;
pub mod describe;
pub mod log;
pub mod requests;
pub mod rows;
pub mod time;
