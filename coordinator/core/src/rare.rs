//! Marks the branches that few runs take, so that the simulation can assert that its histories reach them.

use std::cell::Cell;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rare {
    LostInSurvey,
    FitAfterStall,
    SecondWindow,
    CommandRefusedLate,
    OptionRefused,
    TimeGivenAgain,
    CutShort,
    Reopened,
}

impl Rare {
    pub const ALL: [Self; 8] = [
        Self::LostInSurvey,
        Self::FitAfterStall,
        Self::SecondWindow,
        Self::CommandRefusedLate,
        Self::OptionRefused,
        Self::TimeGivenAgain,
        Self::CutShort,
        Self::Reopened,
    ];
}

/// The rare branches that a state machine has taken.
#[derive(Debug, Default)]
pub struct Marks(Cell<u32>);

impl Marks {
    pub(crate) fn set(&self, branch: Rare) {
        self.0.set(self.0.get() | (1 << branch as u32));
    }

    pub fn has(&self, branch: Rare) -> bool {
        self.0.get() & (1 << branch as u32) != 0
    }
}
