//! TensorBoard event files: protocol buffer messages, each with checksums.
//!
//! The format is implemented here because it takes a dozen lines and has not changed since 2015, while the
//! crates for it are unmaintained. The messages are the parts of TensorFlow's `event.proto` and
//! `summary.proto` that scalars need. A test reads a file back with TensorBoard itself.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use anyhow::Context;
use m2t_common::UsageError;
use m2t_common::quality::Measures;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::recipe::EncoderKind;
use m2t_run_files::MetricsLine;
use m2t_system::OutputKind;
use prost::Message;

use super::ExportFile;

const OUTPUT: OutputKind = OutputKind("this run's log for TensorBoard");
/// Version of the layout, in the first record of every file.
const VERSION: &str = "brain.Event:2";

#[derive(Clone, PartialEq, Message)]
pub(super) struct Event {
    /// In seconds since 1970.
    #[prost(double, tag = "1")]
    pub(super) wall_time: f64,
    #[prost(int64, tag = "2")]
    pub(super) step: i64,
    #[prost(string, optional, tag = "3")]
    pub(super) file_version: Option<String>,
    #[prost(message, optional, tag = "5")]
    pub(super) summary: Option<Summary>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Summary {
    #[prost(message, repeated, tag = "1")]
    pub(super) value: Vec<Value>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Value {
    #[prost(string, tag = "1")]
    pub(super) tag: String,
    #[prost(float, optional, tag = "2")]
    pub(super) simple_value: Option<f32>,
}

pub(super) struct EventFile(pub(super) BufWriter<ExportFile>);

impl EventFile {
    /// Creates the event file of a run that began at `begun`, in seconds since 1970. The file name depends
    /// only on the run, so that a repeated export replaces the file and TensorBoard shows nothing twice.
    pub(super) fn create(folder: &Path, begun: u64) -> anyhow::Result<Self> {
        std::fs::create_dir_all(folder).with_context(|| format!("could not create {}", folder.display()))?;
        let path = folder.join(format!("events.out.tfevents.{begun:010}.m2t"));
        let header = record(&Event {
            wall_time: begun as f64,
            file_version: Some(VERSION.to_owned()),
            ..Event::default()
        });

        // A run may be killed while the file grows, so its first record takes the place of a mark.
        let mut start = vec![0; header.len()];
        let read = File::open(&path).and_then(|mut file| file.read_exact(&mut start));
        if read.is_err() || start != header || path.is_symlink() {
            OUTPUT.check(&path).map_err(UsageError::of)?;
        }

        let mut file = ExportFile::create(&path)?;
        file.write_all(&header)?;
        Ok(Self(BufWriter::new(file)))
    }

    pub(super) fn step(&mut self, step: &MetricsLine, wall_time: f64) -> io::Result<()> {
        let scalars = [
            ("loss", step.loss),
            ("learning_rate", step.learning_rate),
            ("momentum/parameters", step.parameter_momentum),
            ("momentum/statistics", step.statistics_momentum),
            ("gradient_norm", step.gradient_norm),
            ("float16/loss_scale", step.loss_scale),
            ("float16/repeats", step.repeats.map(f64::from)),
            ("throughput/images_per_second", step.images_per_second),
            ("throughput/data_wait", step.data_wait),
            ("placement/generation", Some(step.generation as f64)),
            ("placement/regroup_seconds", step.regroup_seconds()),
        ];

        self.measures(0, wall_time, &step.initial_measures)?;
        self.scalars(step.step, wall_time, &scalars)?;
        self.measures(step.step, wall_time, &step.measures)
    }

    /// Adds measures under tags such as `measures/feature_spread`.
    fn measures(&mut self, step: u64, wall_time: f64, measures: &Measures) -> io::Result<()> {
        for (name, value) in measures {
            self.scalars(step, wall_time, &[(&format!("measures/{name}"), Some(*value))])?;
        }
        Ok(())
    }

    /// Adds an evaluation under tags such as `knn/teacher_top1`.
    pub(super) fn evaluation(&mut self, line: &EvaluationLine, wall_time: f64) -> io::Result<()> {
        let encoder = match (line.encoder, line.pixels) {
            (EncoderKind::Untouched, Some(pixels)) => format!("untouched_weights_at_{pixels}_pixels"),
            (EncoderKind::Frozen, _) => "frozen_teacher".to_owned(),
            (other, _) => other.to_string(),
        };
        if let Some(masks) = &line.segmentation {
            let tag = format!("{}/{encoder}_miou", line.method);
            return self.scalars(line.step.0, wall_time, &[(&*tag, Some(masks.miou))]);
        }

        let tag = |k| format!("{}/{encoder}_top{k}", line.method);
        let scalars = [(&*tag(1), Some(line.top1)), (&*tag(5), Some(line.top5))];
        self.scalars(line.step.0, wall_time, &scalars)
    }

    fn scalars(&mut self, step: u64, wall_time: f64, scalars: &[(&str, Option<f64>)]) -> io::Result<()> {
        let known = |&(tag, value): &(&str, Option<f64>)| {
            let simple_value = Some(value? as f32);
            let tag = tag.to_owned();
            Some(Value { tag, simple_value })
        };
        let value = scalars.iter().filter_map(known).collect();

        self.0.write_all(&record(&Event {
            wall_time,
            step: i64::try_from(step).unwrap_or(i64::MAX),
            summary: Some(Summary { value }),
            file_version: None,
        }))
    }
}

/// Returns the length, its checksum, the message, and its checksum. Numbers are little-endian.
fn record(event: &Event) -> Vec<u8> {
    let message = event.encode_to_vec();
    let length = (message.len() as u64).to_le_bytes();
    let checked = |part: &[u8]| [part, &masked_checksum(part)].concat();
    [checked(&length), checked(&message)].concat()
}

/// CRC-32C, rotated and shifted, so that a checksum over data with embedded checksums stays reliable.
pub(super) fn masked_checksum(bytes: &[u8]) -> [u8; 4] {
    const SHIFT: u32 = 0xA282_EAD8;
    crc32c::crc32c(bytes)
        .rotate_right(15)
        .wrapping_add(SHIFT)
        .to_le_bytes()
}
