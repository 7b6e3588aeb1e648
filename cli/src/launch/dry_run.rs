//! `m2t launch --dry-run`: a plan as text, with commands quoted for a shell.

use std::io::{self, Write};
use std::net::SocketAddr;

use itertools::Itertools;

use super::plan::LaunchPlan;

/// Writes for each program how its host is reached, and its command. Variables may be secrets, so only their names
/// are shown.
pub(super) fn describe(plan: &LaunchPlan, listen: SocketAddr, out: &mut impl Write) -> io::Result<()> {
    for (number, (program, (label, route))) in plan.programs.iter().zip(&plan.hosts).enumerate() {
        let mut words = vec![program.name.clone()];
        words.extend(
            program
                .arguments
                .iter()
                .map(|word| word.to_string_lossy().into_owned()),
        );
        if number > 0 {
            words.extend(["--coordinator".to_owned(), plan.reachable(&listen.to_string())]);
        }
        writeln!(out, "{label}")?;
        writeln!(out, "  connects  {}", quoted(&route.command()))?;
        writeln!(out, "  runs      {}", quoted(&words))?;
        if !program.environment.is_empty() {
            let names = program.environment.iter().map(|(name, _)| name).join(", ");
            writeln!(out, "  sets      {names}")?;
        }
    }
    Ok(())
}

fn quoted(words: &[String]) -> String {
    // Fails only for a zero byte, which no shell could pass on.
    let quote = |word: &String| shlex::try_quote(word).map_or_else(|_| format!("{word:?}"), Into::into);
    words.iter().map(quote).join(" ")
}
