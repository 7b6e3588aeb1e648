//! `train_log.txt`: one line per committed step, in the order of the published log.

use m2t_common::Step;

pub const TRAIN_LOG: &str = "train_log.txt";

/// What a line tells of its step, as written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLine<'a> {
    /// Number of the committed step, from 1.
    pub step: Step,
    pub learning_rate: &'a str,
    pub loss: &'a str,
}

impl<'a> LogLine<'a> {
    /// Returns `None` if the line is not valid. The loss comes last, so a line without it is incomplete.
    pub fn parse(line: &'a str) -> Option<Self> {
        let field = |name: &str| {
            let (_, rest) = line.split_once(name)?;
            rest.split(',').next().map(str::trim)
        };
        let counter = |name: &str| {
            let (value, of) = field(name)?.split_once('/')?;
            Some((value.parse::<u64>().ok()?, of.parse::<u64>().ok()?))
        };

        let (epoch, _) = counter("epoch:")?;
        let (iteration, per_epoch) = counter("iteration:")?;
        let before = epoch.checked_sub(1)?.checked_mul(per_epoch)?;
        Some(Self {
            step: Step(before.checked_add(iteration)?),
            learning_rate: field("lr:")?,
            loss: field("loss:")?,
        })
    }
}
