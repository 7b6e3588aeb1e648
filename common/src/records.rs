//! What a run writes down about itself: the coordinator's decisions, who did which steps, and where the coordinator listens.

pub mod coordinator_file;
pub mod journal;
pub mod ledger;
pub mod ownership;
pub mod undone;
