//! The columns of the table. Results share one if they have the same images and the same protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use itertools::Itertools;
use m2t_common::quality::evaluation::{Method, are_same_images};
use m2t_run_files::names::{distinct_names, title};
use m2t_run_files::results::ResultRecord;

use crate::report::run::RunReport;

pub(in crate::report) struct Column {
    pub(in crate::report) method: Method,
    data: String,
    /// The part of it that was classified, unless `data` says so.
    split: Option<String>,
    protocol: String,
    location: PathBuf,
    /// The `images` and `data` of its records.
    members: BTreeSet<(String, String)>,
}

impl Column {
    /// Of several names for the same images, the first in the alphabet counts.
    pub(super) fn all(runs: &[RunReport]) -> Vec<Self> {
        let mut by_identity: BTreeMap<(String, &str), Vec<&ResultRecord>> = BTreeMap::new();
        for record in runs.iter().flat_map(RunReport::final_results) {
            by_identity
                .entry((images_of(record, runs), protocol_of(record)))
                .or_default()
                .push(record);
        }

        let mut columns = Vec::new();
        for ((_, protocol), mut records) in by_identity {
            records.sort_by_key(|record| (&record.data, &record.location));
            let split = records.iter().find_map(|record| record.evaluation.split.clone());
            columns.push(Self {
                split: split.filter(|_| !records[0].data.contains('→')),
                method: records[0].evaluation.method,
                data: records[0].data.clone(),
                protocol: protocol.to_owned(),
                location: records[0].location.clone().unwrap_or_default(),
                members: records
                    .iter()
                    .map(|record| (record.images.clone(), record.data.clone()))
                    .collect(),
            });
        }

        columns.sort_by_key(|column| (column.images(), column.protocol.clone()));
        for namesakes in columns.chunk_by_mut(|one, other| one.title() == other.title()) {
            if namesakes.len() > 1 {
                tell_apart(namesakes);
            }
        }
        columns
    }

    pub(in crate::report) fn has(&self, record: &ResultRecord) -> bool {
        self.protocol == protocol_of(record)
            && self
                .members
                .contains(&(record.images.clone(), record.data.clone()))
    }

    pub(in crate::report) fn title(&self) -> String {
        format!("{}: {}", self.images(), self.protocol)
    }

    fn images(&self) -> String {
        std::iter::once(&self.data).chain(&self.split).join(" → ")
    }
}

/// Takes more of their paths, or else the hashes of their images.
fn tell_apart(namesakes: &mut [Column]) {
    let names = distinct_names(
        &namesakes
            .iter()
            .map(|column| column.location.clone())
            .collect_vec(),
    );
    let are_distinct = names.iter().all_unique() && names.iter().all(|name| !name.is_empty());
    for (column, name) in namesakes.iter_mut().zip(names) {
        let hash = column
            .members
            .iter()
            .filter_map(|(images, _)| images.rsplit('-').next())
            .min();
        column.data = match column.data.strip_suffix(&title(&column.location)) {
            _ if !are_distinct => format!("{} [{:.6}]", column.data, hash.unwrap_or_default()),
            Some(before) => format!("{before}{name}"),
            None => format!("{} [{name}]", column.data),
        };
    }
}

/// Leaves out the resolution, which the row has.
fn protocol_of(record: &ResultRecord) -> &str {
    let resolution = record
        .evaluation
        .pixels
        .map(|pixels| format!(", at {pixels} pixels"));
    let plain = resolution.and_then(|words| record.protocol.strip_suffix(&words));
    plain.unwrap_or(&record.protocol)
}

/// A record with the hash of another order joins those that have both. One without the content of its images joins those with the same names and sizes. If other images have these too, the name of
/// its data set decides.
fn images_of(record: &ResultRecord, runs: &[RunReport]) -> String {
    if record.images.contains('-') {
        let mut all = runs.iter().flat_map(RunReport::final_results);
        let with_both = all.find(|other| other.hashes().skip(1).contains(record.images.as_str()));
        return with_both.unwrap_or(record).images.clone();
    }

    let is_alike = |other: &&ResultRecord| other.hashes().any(|hash| are_same_images(&record.images, hash));
    let alike = runs
        .iter()
        .map(|run| run.final_results().filter(is_alike).collect_vec())
        .collect_vec();
    let known = alike.iter().flatten().filter(|other| other.images.contains('-'));
    let has_two_names = |of_run: &Vec<&ResultRecord>| {
        let same = of_run.iter().filter(|other| other.protocol == record.protocol);
        !same.map(|other| &other.data).all_equal()
    };

    let is_ambiguous =
        alike.iter().any(has_two_names) || !known.clone().map(|other| &other.images).all_equal();
    let named = known.filter(|other| !is_ambiguous || other.data == record.data);
    match named.map(|other| &other.images).min() {
        Some(images) => images.clone(),
        None if is_ambiguous => format!("{} {}", record.images, record.data),
        None => record.images.clone(),
    }
}
