//! `m2t demo`: makes photographs, pretrains a small encoder on them, and compares its features with others.
//!
//! It runs commands of m2t in the present folder and prints them, so that users can repeat them. Each part that is
//! done is skipped, so a demo that was interrupted continues.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use m2t_data::synth::{Synth, generate};
use m2t_trainer_client::{KnnAccuracy, Trainer};

use super::train::{TrainOptions, run_programs};

pub const HELP: &str = "\
Takes about two minutes on two cores. Works in the current folder: the
photographs are in photographs/, the run is in outputs/demo/. If there are
photographs already, the demo trains on them. To start again, delete both.

Exit codes: 0 success; 1 failure; 2 invalid options or input; 3 the run failed
and cannot continue; 4 the run was stopped by hand.";

const PHOTOGRAPHS: &str = "photographs";
const TRAIN: &str = "m2t train -f demo -d cpu:2 --data photographs/train";
const KNN: &str = "outputs/demo --data photographs --features";
/// Values of `--features`, with their names in the table.
const FEATURES: [(&str, &str); 3] = [
    ("pixels", "raw pixels"),
    ("random", "the encoder before training"),
    ("teacher", "the trained encoder"),
];

/// Prints commands to `messages` and the table to `out`.
pub fn run(messages: &mut impl Write, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    if !Path::new(PHOTOGRAPHS).exists() {
        writeln!(messages, "$ m2t data synth {PHOTOGRAPHS}")?;
        make_photographs()?;
    }

    writeln!(messages, "$ {TRAIN}")?;
    let code = run_programs(&TrainOptions::parse_from(TRAIN.split(' ').skip(1)))?.code;
    if code != ExitCode::SUCCESS {
        return Ok(code);
    }

    let mut results = Vec::new();
    for (features, _) in FEATURES {
        writeln!(messages, "$ m2t knn {KNN} {features}")?;
        results.push(Trainer::installed()?.knn(KNN.split(' ').chain([features]))?);
    }

    write!(out, "{}", table(&results))?;
    Ok(ExitCode::SUCCESS)
}

/// Renames the complete folder, so that an interruption leaves none that looks complete.
fn make_photographs() -> anyhow::Result<()> {
    let partial = format!("{PHOTOGRAPHS}.partial");
    if Path::new(&partial).exists() {
        std::fs::remove_dir_all(&partial).with_context(|| format!("cannot empty {partial}"))?;
    }
    generate(&Synth::new(&partial))?;
    std::fs::rename(&partial, PHOTOGRAPHS).with_context(|| format!("cannot rename {partial}"))
}

fn table(results: &[KnnAccuracy]) -> String {
    let n = results.first().map_or(0, |result| result.n);
    let mut text = format!("\naccuracy of nearest neighbours on {n} held-out photographs\n");
    for ((_, name), result) in FEATURES.iter().zip(results) {
        let [accuracy, error] = [result.top1, result.standard_error].map(|share| share * 100.0);
        text += &format!("{name:<30}{accuracy:>5.1} %  ± {error:.1}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_a_row_for_each_kind_of_features() {
        let result = |top1| KnnAccuracy {
            top1,
            standard_error: 0.011,
            n: 2000,
        };
        assert_eq!(
            table(&[result(0.125), result(0.35), result(0.61)]),
            "\naccuracy of nearest neighbours on 2000 held-out photographs\n\
             raw pixels                     12.5 %  ± 1.1\n\
             the encoder before training    35.0 %  ± 1.1\n\
             the trained encoder            61.0 %  ± 1.1\n"
        );
    }
}
