//! `--time` and `--until`, for every command that takes them.

use m2t_system::TimeBudget;

#[derive(clap::Args, Clone, Debug, Default)]
pub struct DeadlineArgs {
    /// Finish within this time, such as 8h. The measured speed decides the number of steps, and the schedule follows when
    /// machines come or go. Repeating the command does not reset the clock
    #[arg(long, value_name = "DURATION", value_parser = TimeBudget::parse_time)]
    pub time: Option<TimeBudget>,
    /// As --time, but finish by this local time, such as 08:00 or "2030-03-15 08:00"
    #[arg(long, value_name = "TIME", value_parser = TimeBudget::parse_until, conflicts_with = "time")]
    pub until: Option<TimeBudget>,
}

impl DeadlineArgs {
    pub fn budget(&self) -> Option<&TimeBudget> {
        self.time.as_ref().or(self.until.as_ref())
    }
}
