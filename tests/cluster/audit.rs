//! Seeded edits of a finished run's folder. `m2t audit` must find and name each of them.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::random::RandomStream;
use m2t_run_files::seal::Seal;
use m2t_run_files::{METRICS, SEAL, chain};
use testbed::Cluster;

use crate::{assert_finished, samples};

const JOURNAL: &str = "state/journal.redb";

struct FinishedRun {
    cluster: Cluster,
    /// The seal, and the files that it lists.
    records: BTreeMap<String, String>,
}

impl FinishedRun {
    fn new() -> Self {
        let mut cluster = samples::full();
        cluster.control.release();
        assert_finished(&mut cluster);
        let read = |name: &str| fs::read_to_string(cluster.output().join(name)).unwrap();
        let seal = read(SEAL);
        let names = seal.lines().map(|line| line.split_once("  ").unwrap().1);
        let records = names.chain([SEAL]).map(|name| (name.to_owned(), read(name)));
        let records = records.filter(|(_, text)| !text.is_empty()).collect();
        Self { cluster, records }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.output().join(name)
    }

    fn restore(&self) {
        for (name, text) in &self.records {
            fs::write(self.path(name), text).unwrap();
        }
    }

    /// Returns the sentence that names a fault; `None` if the run is clean.
    fn fault(&self) -> Option<String> {
        let mut audit = self.cluster.program("m2t");
        let output = audit.arg("audit").arg(self.cluster.output()).output().unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(
            matches!(output.status.code(), Some(0..=2)) && !said.contains("panicked"),
            "{said}"
        );
        (!output.status.success()).then_some(said)
    }

    fn forge_chain(&self) {
        let linked = chain::link("", &fs::read_to_string(self.path(METRICS)).unwrap());
        fs::write(self.path(METRICS), linked).unwrap();
    }

    fn forge_manifests(&self) {
        let metrics = fs::read_to_string(self.path(METRICS)).unwrap();
        for name in self.records.keys().filter(|name| name.ends_with("manifest.json")) {
            let text = fs::read_to_string(self.path(name)).unwrap();
            let Manifest {
                step, chain: head, ..
            } = serde_json::from_str(&self.records[name]).unwrap();
            if let Some((_, forged)) = metrics.lines().nth(step.0 as usize - 1).and_then(chain::split) {
                fs::write(self.path(name), text.replace(&head.unwrap(), forged)).unwrap();
            }
        }
    }

    fn forge_seal(&self) {
        fs::write(self.path(SEAL), Seal::compute(&self.cluster.output()).unwrap().0).unwrap();
    }

    fn is_edited(&self) -> bool {
        self.records
            .iter()
            .any(|(name, text)| fs::read_to_string(self.path(name)).unwrap() != *text)
    }
}

fn below(random: &mut RandomStream, n: usize) -> usize {
    random.below(n as u64) as usize
}

/// Deletes, duplicates or reorders lines, or alters a digit.
fn edit(text: &str, random: &mut RandomStream) -> String {
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    let [one, other] = [(); 2].map(|()| below(random, lines.len()));
    match random.below(5) {
        0 => drop(lines.remove(one)),
        1 => lines.insert(other, lines[one]),
        2 => lines.swap(one, other),
        _ => {
            let digits: Vec<_> = text.match_indices(|c: char| c.is_ascii_digit()).collect();
            let (at, _) = digits[below(random, digits.len())];
            return format!("{}{}{}", &text[..at], random.below(10), &text[at + 1..]);
        }
    }
    lines.concat()
}

/// `M2T_MUTANTS=10000` makes more edits.
#[test]
fn edits_flipped_bytes_and_forged_digests_are_found() {
    let run = FinishedRun::new();
    let n_edits = std::env::var("M2T_MUTANTS").map_or(45, |n| n.parse().unwrap());
    assert_edits_are_found(&run, n_edits);
    assert_flipped_bytes_are_found(&run, n_edits);
    assert_each_forged_digest_is_exposed_by_the_next(&run);
}

fn assert_edits_are_found(run: &FinishedRun, n_edits: u32) {
    let mut random = RandomStream::new("edits", &[]);
    let names: Vec<&str> = run
        .records
        .keys()
        .map(String::as_str)
        .chain([METRICS; 4])
        .collect();
    let mut n_found = 0;
    while n_found < n_edits {
        let name = names[below(&mut random, names.len())];
        fs::write(run.path(name), edit(&run.records[name], &mut random)).unwrap();
        if n_found % 3 == 0 {
            run.forge_chain();
            run.forge_manifests();
            run.forge_seal();
        }
        assert_eq!(
            run.fault().is_some(),
            run.is_edited(),
            "edit {n_found}, of {name}"
        );
        n_found += u32::from(run.is_edited());
        run.restore();
    }
}

fn assert_each_forged_digest_is_exposed_by_the_next(run: &FinishedRun) {
    let expect = |words: &str| {
        let fault = run.fault().unwrap_or_default();
        assert!(fault.contains(words), "{words}: {fault}");
    };
    let faster = run.records[METRICS].replacen("\"images_per_second\":", "\"images_per_second\":9", 1);
    fs::write(run.path(METRICS), faster).unwrap();
    expect("metrics.jsonl, step 1: the line does not match its hash");
    run.forge_chain();
    expect("are not those that the journal recorded");
    fs::remove_file(run.path(JOURNAL)).unwrap();
    expect("are not those that checkpoint step-");
    run.forge_manifests();
    expect("metrics.jsonl does not match its checksum in seal.b3");
    run.forge_seal();
    let said = run.cluster.audit();
    assert!(
        said.contains("not compared with the journal: this folder has none"),
        "{said}"
    );
}

fn assert_flipped_bytes_are_found(run: &FinishedRun, n_flips: u32) {
    let mut random = RandomStream::new("flips", &[]);
    let binary = [JOURNAL, "checkpoints/step-000000060/state.safetensors"];
    let names: Vec<&str> = run.records.keys().map(String::as_str).chain(binary).collect();
    for _ in 0..n_flips {
        let name = names[below(&mut random, names.len())];
        let intact = fs::read(run.path(name)).unwrap();
        let used: Vec<usize> = (0..intact.len()).filter(|at| intact[*at] != 0).collect();
        let (mut flipped, at) = (intact.clone(), used[below(&mut random, used.len())]);
        flipped[at] ^= 1 << random.below(8);
        fs::write(run.path(name), flipped).unwrap();
        // A journal has pages that it no longer uses.
        assert!(run.fault().is_some() || name == JOURNAL, "byte {at} of {name}");
        fs::write(run.path(name), intact).unwrap();
    }
}
