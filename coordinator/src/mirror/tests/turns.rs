//! A start that two faults strike: the operations of its coordinator, one at a time, and its end.

use anyhow::{Result, ensure};
use m2t_coordinator_core::Input;

use super::store::Trouble;
use super::world::{Opened, World};
use crate::mirror::Mirror;
use crate::mirror::upload::Pass;

impl World<'_> {
    pub(super) fn troubled_start(&mut self) -> Result<()> {
        let n_requests = self.below(30);
        let trouble = match self.below(12) {
            0 => Trouble::CrashAfter(n_requests),
            1 => Trouble::Away(n_requests),
            2 => Trouble::LostAnswerAfter(n_requests),
            _ => Trouble::None,
        };
        if let Opened::Running(coordinator) = self.start(trouble)? {
            self.coordinator = Some(*coordinator);
        }
        let n_turns = 6 + self.below(30);
        let mut faults = Vec::new();
        for _ in 0..2 {
            let fault = self.draw_fault();
            let is_late = fault.needs_a_crash() || self.below(3) == 0;
            faults.push((if is_late { n_turns } else { self.below(n_turns) }, fault));
        }
        for turn in 0..=n_turns {
            if turn == n_turns {
                self.end()?;
            }
            for (_, fault) in faults.iter().filter(|(at, _)| *at == turn) {
                self.strike(*fault);
            }
            self.turn()?;
        }
        Ok(())
    }

    /// Lets one part of the coordinator or its machine do something.
    fn turn(&mut self) -> Result<()> {
        let choice = self.below(20);
        let n_tasks = 1 + self.below(6) as usize;
        let Some(coordinator) = &mut self.coordinator else {
            return Ok(());
        };
        match choice {
            0..8 => {
                coordinator.step();
                coordinator.deliver();
                coordinator.write_all();
            }
            8..10 => coordinator.step(),
            10..12 => coordinator.deliver(),
            12..14 => coordinator.write(n_tasks),
            14..17 => drop(coordinator.mirror.as_mut().map(Mirror::pass)),
            _ => self.catch_up()?,
        }
        self.story.push(format!(
            "turn {choice}: the mirror has {:?}",
            self.mirrored_step()
        ));
        self.check()
    }

    /// Once everything is written and uploaded, the mirror has the newest checkpoint, however slow the disk is.
    fn catch_up(&mut self) -> Result<()> {
        let Some(coordinator) = &mut self.coordinator else {
            return Ok(());
        };
        coordinator.write_all();
        let newest = coordinator.newest_checkpoint();
        let Some(mirror) = &mut coordinator.mirror else {
            return Ok(());
        };
        let passes = std::iter::repeat_with(|| mirror.pass().ok());
        let last = passes.take(10).find(|pass| *pass != Some(Pass::Partial));
        ensure!(last.is_some(), "the passes do not end");
        let is_excused = self.harmed.folder || self.harmed.mirror || self.harmed.is_in_the_way;
        if last == Some(Some(Pass::Complete)) && !is_excused {
            let mirrored = self.mirrored_step();
            ensure!(
                mirrored >= newest,
                "the run has {newest:?}, and the mirror stays at {mirrored:?}"
            );
        }
        Ok(())
    }

    /// Ends the coordinator: at once, in the middle of a pass, or by a stop during which it may crash.
    fn end(&mut self) -> Result<()> {
        let Some(mut coordinator) = self.coordinator.take() else {
            return Ok(());
        };
        let choice = self.below(5);
        let n_requests = self.below(60);
        self.story
            .push(format!("end {choice}, after {n_requests} requests"));
        if (1..4).contains(&choice) {
            coordinator.connection.set(Trouble::CrashAfter(n_requests));
        }
        if choice >= 3 {
            coordinator.handle(Input::Stop);
            if coordinator.run_to_end().is_some() {
                let _ = coordinator.complete_mirror();
            }
        } else if let Some(mirror) = coordinator.mirror.as_mut().filter(|_| choice > 0) {
            let _ = mirror.pass();
        }
        self.seen.crashes += u64::from(choice < 4);
        self.seen.crashes_in_requests += u64::from(coordinator.connection.trouble() == Trouble::Crashed);
        drop(coordinator);
        self.check()
    }
}
