//! `bench labels`: how far a few labels go, whether the stated accuracy and the confidence hold, and whether wrong labels are named.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::Value;
use testbed::measurement::{Mean, Measurement, rounded};

use crate::plot::{self, Curve, Panel, Point};
use crate::programs::{m2t, succeed};
use crate::speed::cargo_bench;
use crate::{json_lines, numbers, of_case};

const BUDGETS: [u32; 4] = [2, 5, 10, 20];
const CURVES: [(&str, &str); 4] = [
    ("spread", "chosen, with --spread"),
    ("chosen", "chosen"),
    ("random_spread", "random, with --spread"),
    ("random", "random"),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The encoder for each --data: a run or a pretrained model
    #[arg(long, required = true, value_name = "ENCODER")]
    encoder: Vec<PathBuf>,
    /// A folder with the class folders in train and val
    #[arg(long, required = true, value_name = "DIR")]
    data: Vec<PathBuf>,
    /// Seed of the first draw
    #[arg(long, default_value_t = 100)]
    seed: u64,
    /// Draw the accuracy over the number of labels
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

pub(crate) fn run(folder: &Path, n_draws: u32, options: &Options) -> Result<()> {
    ensure!(
        options.encoder.len() == options.data.len(),
        "give one --encoder for each --data"
    );

    let mut panels = Vec::new();
    for (encoder, data) in options.encoder.iter().zip(&options.data) {
        let mut play = cargo_bench("labels");
        for part in ["train", "val"] {
            let features = folder.join(format!("{part}.safetensors"));
            succeed(
                m2t("features")
                    .arg(encoder)
                    .arg("--data")
                    .arg(data.join(part))
                    .arg("--to")
                    .arg(&features),
            )?;
            play.arg(features);
        }
        let lines = json_lines(play.args([
            format!("--first-seed={}", options.seed),
            format!("--draws={n_draws}"),
        ]))?;

        let name = data
            .canonicalize()?
            .file_name()
            .unwrap_or_default()
            .display()
            .to_string();
        panels.push(report(&name, &lines));
    }
    plot::write(options.plot.as_deref(), &panels)
}

/// Prints the means over the draws.
fn report(data: &str, lines: &[Value]) -> Panel {
    let mut curves = Vec::new();
    for (case, name) in CURVES {
        let mut points = Vec::new();
        for per_class in BUDGETS {
            let [usual, _] = [false, true].map(|is_rare| {
                let mut own = of_case(lines, case);
                own.retain(|line| line["per_class"] == per_class && line["rare"] == is_rare);
                let (mut line, mean) = measure(data, case, &numbers(&own, "accuracy"));
                for figure in ["overconfidence", "disputed"] {
                    if own.iter().all(|draw| draw[figure].is_number()) {
                        line = line.with(figure, rounded(Mean::of(&numbers(&own, figure)).value));
                    }
                }
                println!("{}", line.with("per_class", per_class).with("rare", is_rare));
                mean
            });
            points.push(Point {
                x: per_class.into(),
                y: usual.value,
                error: usual.standard_error.unwrap_or(0.0),
            });
        }
        curves.push(Curve {
            name: name.to_owned(),
            points,
        });
    }

    for case in ["stated_of_random", "stated_of_chosen"] {
        let own = of_case(lines, case);
        let (line, _) = measure(data, case, &numbers(&own, "miss"));
        let line = line.with("stated_error", rounded(Mean::of(&numbers(&own, "error")).value));
        println!(
            "{}",
            line.with("within_two_errors", numbers(&own, "within").iter().sum::<f64>())
        );
    }
    let swapped = of_case(lines, "swapped");
    let (line, _) = measure(data, "swapped", &numbers(&swapped, "named"));
    println!(
        "{}",
        line.with(
            "others_named",
            rounded(Mean::of(&numbers(&swapped, "others_named")).value)
        )
    );

    Panel {
        title: data.to_owned(),
        x_label: "labels per class",
        y_label: "accuracy, %",
        curves,
        levels: Vec::new(),
    }
}

fn measure(data: &str, case: &str, values: &[f64]) -> (Measurement, Mean) {
    let mean = Mean::of(values);
    let line = Measurement::new("labels", case, "%", values).with("data", data);
    (
        line.with("mean", rounded(mean.value))
            .with("error", mean.standard_error.map(rounded)),
        mean,
    )
}
