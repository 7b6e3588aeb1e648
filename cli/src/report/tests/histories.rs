//! The table of random families of runs, against a plain model of their histories.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::recipe::history::{FirstWeights, History};
use m2t_common::recipe::random::RandomStream;
use m2t_common::{Recipe, Step};
use serde_json::json;

use super::*;

const STEPS_PER_EPOCH: u64 = 10;

/// What the model knows of an encoder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Lineage {
    weights: Option<&'static str>,
    /// Rate, length and elasticity of each step.
    steps: Vec<Keys>,
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Keys {
    rate: u64,
    epochs: u64,
    is_elastic: bool,
}

#[derive(Clone)]
struct Member {
    lineage: Lineage,
    recipe: Recipe,
}

fn recipe_of(keys: Keys, seed: u64) -> Recipe {
    static USUAL: std::sync::LazyLock<Recipe> = std::sync::LazyLock::new(|| {
        let sets = ["warmup_epochs=0".to_owned()];
        m2t_common::recipe::load("8x_v100_100e", &sets, None, |_| unreachable!())
            .unwrap()
            .recipe
    });
    let mut recipe = USUAL.clone();
    recipe.training.lr256 = keys.rate as f64;
    recipe.training.length = m2t_common::recipe::Length::Epochs(keys.epochs);
    recipe.training.seed = seed;
    recipe.run.elastic = keys.is_elastic;
    recipe
}

impl Member {
    fn begin(random: &mut RandomStream) -> Self {
        let weights = [None, None, Some("#prefix=a"), Some("#prefix=b")][random.below(4) as usize];
        let keys = Keys {
            rate: 1 + random.below(2),
            epochs: 2 + random.below(2),
            is_elastic: false,
        };
        let seed = random.below(3);
        let mut recipe = recipe_of(keys, seed);
        recipe.history = Some(History {
            start: weights.map(|options| FirstWeights::of_file(None, "0123456789", options)),
            ..History::default()
        });

        let steps = vec![keys; (keys.epochs * STEPS_PER_EPOCH) as usize];
        let lineage = Lineage { weights, steps, seed };
        Self { lineage, recipe }
    }

    /// Returns a branch, or at the last step an extension. It may change nothing.
    fn go_on(&self, random: &mut RandomStream) -> Self {
        let last = *self.lineage.steps.last().unwrap();
        let from = random.below(last.epochs + 1);
        let keys = Keys {
            rate: 1 + random.below(2),
            epochs: last.epochs.max(from + 1) + random.below(4) / 3,
            is_elastic: random.below(4) == 0,
        };

        let mut recipe = recipe_of(keys, self.lineage.seed);
        let mut history = self.recipe.history.clone().unwrap();
        history.record(Step(from * STEPS_PER_EPOCH), &self.recipe, &recipe);
        recipe.history = Some(history);

        let mut lineage = self.lineage.clone();
        lineage.steps.truncate((from * STEPS_PER_EPOCH) as usize);
        lineage
            .steps
            .resize((keys.epochs * STEPS_PER_EPOCH) as usize, keys);
        Self { lineage, recipe }
    }

    fn digest(&self) -> String {
        format!("{:?}", self.lineage)
    }

    /// Writes the run, or a linear evaluation of its last checkpoint, with one result.
    fn write(&self, folder: &Path, head: Option<u64>, score: f64) {
        let step = self.lineage.steps.len();
        let mut recipe = self.recipe.clone();
        fs::create_dir_all(folder.join("frozen-encoder")).unwrap();
        if head.is_some() {
            let manifest = json!({
                "format": 2, "step": step, "n_samples": 10240, "recipe_digest": recipe.digest(), "recipe": recipe,
                "state_digest": self.digest(), "files": [{"name": "state.safetensors", "size": 0, "blake3": ""}],
            });
            fs::write(folder.join("frozen-encoder/manifest.json"), manifest.to_string()).unwrap();
            recipe.training.linear =
                serde_json::from_value(json!({"side": "teacher", "digest": self.digest()})).unwrap();
        }

        let line = json!({
            "step": step, "epoch": 0, "generation": 1, "encoder": "teacher", "method": if head.is_some() { "linear" } else { "knn" },
            "top1": score, "top5": 1.0, "n_correct": 1, "n_correct5": 1, "n_images": 400, "n_memory": 100, "seconds": 1.0,
        });
        let record = json!({
            "format": 1, "state_digest": self.digest(), "data": "set", "images": "a-b", "seed": head.unwrap_or(0),
            "protocol": line["method"], "evaluation": line,
        });
        fs::write(folder.join("results.jsonl"), format!("{record}\n")).unwrap();
        fs::write(folder.join("recipe.json"), serde_json::to_vec(&recipe).unwrap()).unwrap();
        fs::write(
            folder.join("ledger.json"),
            r#"{"n_samples":10240,"ledger":[],"replaced":[]}"#,
        )
        .unwrap();
    }
}

/// The scores of one history, by seed and by the seed of a head.
type Scores = BTreeMap<u64, BTreeMap<Option<u64>, f64>>;

/// Returns the number of seeds, and the means by k-NN and by heads, as the table should have them.
fn expected_row(scores: &Scores) -> String {
    let mean = |all: Vec<f64>| (!all.is_empty()).then(|| all.iter().sum::<f64>() / all.len() as f64);
    let figure = |of_heads: bool| {
        let of_seed = |own: &BTreeMap<Option<u64>, f64>| {
            mean(
                own.iter()
                    .filter(|(head, _)| head.is_some() == of_heads)
                    .map(|(_, score)| *score)
                    .collect(),
            )
        };
        mean(scores.values().filter_map(of_seed).collect())
            .map_or_else(String::new, |mean| format!("{:.3}", 100.0 * mean))
    };
    format!("{} {} {}", scores.len(), figure(false), figure(true))
}

#[test]
fn no_cell_mixes_histories_no_result_is_lost_and_the_order_of_runs_does_not_matter() {
    let mut n_with_seeds = 0;
    for seed in 0..25 {
        let mut random = RandomStream::new("families", &[seed]);
        let root = tempfile::tempdir().unwrap();
        let mut members = vec![Member::begin(&mut random)];
        let mut model: BTreeMap<_, Scores> = BTreeMap::new();
        let mut folders = Vec::new();

        for number in 0..14 {
            let other = members[random.below(members.len() as u64) as usize].clone();
            let (member, head) = match random.below(4) {
                0 | 1 if number % 2 == 0 => (Member::begin(&mut random), None),
                0..=2 => (other.go_on(&mut random), None),
                _ => (other, Some(random.below(2))),
            };

            let Lineage { weights, steps, seed } = member.lineage.clone();
            let of_encoder = model
                .entry((weights, steps))
                .or_default()
                .entry(seed)
                .or_default();
            let score = *of_encoder.entry(head).or_insert(random.unit());
            let folder = root.path().join(format!("run{number}"));
            member.write(&folder, head, score);
            folders.push(folder.display().to_string());
            members.push(member);
        }

        let mut tables = BTreeSet::new();
        for _ in 0..2 {
            random.shuffle(&mut folders);
            let file = root.path().join("table.csv").display().to_string();
            let words = folders.iter().map(String::as_str).chain(["--to", &file]);
            call(&words.collect_vec()).unwrap();
            tables.insert(fs::read_to_string(file).unwrap());
        }
        assert_eq!(tables.len(), 1, "{tables:?}");

        let table = tables.pop_first().unwrap();
        let rows: Vec<BTreeMap<String, String>> = csv::Reader::from_reader(table.as_bytes())
            .deserialize()
            .try_collect()
            .unwrap();
        let cell = |row: &BTreeMap<String, String>, title: &str| row.get(title).cloned().unwrap_or_default();
        let found = rows.iter().map(|row| {
            ["seeds", "set: knn", "set: linear"]
                .map(|title| cell(row, title))
                .join(" ")
        });
        assert_eq!(
            found.sorted().collect_vec(),
            model.values().map(expected_row).sorted().collect_vec(),
            "seed {seed}:\n{table}"
        );

        // The keys alone tell all rows apart.
        let keys = rows.iter().map(|row| {
            row.iter()
                .filter(|(title, _)| !title.contains("set: ") && !["name", "seeds"].contains(&title.as_str()))
                .collect_vec()
        });
        assert!(keys.collect_vec().iter().all_unique(), "{table}");
        n_with_seeds += model.values().filter(|scores| scores.len() > 1).count();
    }
    assert!(n_with_seeds > 5, "{n_with_seeds}");
}
