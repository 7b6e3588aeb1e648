//! Tests of the keys that give way to the user's keys and to the data.

use crate::recipe::facts::{DataFacts, HeldOut};
use crate::recipe::{Base, Facts, Request, ResolvedRecipe, decide};

fn decided(preset: &str, sets: &str, facts: &Facts) -> ResolvedRecipe {
    let request = Request {
        base: Base::Preset(preset.to_owned()),
        sets: sets.split_whitespace().map(str::to_owned).collect(),
        world: None,
    };
    decide(&request, facts).unwrap()
}

fn resolved(preset: &str, sets: &str) -> ResolvedRecipe {
    decided(preset, sets, &Facts::default())
}

#[test]
fn a_value_of_a_preset_gives_way_to_those_of_the_user() {
    let linear = "linear.classes=2 linear.digest=x epochs=10";
    for (preset, sets, expected) in [
        (
            "clothing_demo",
            "epochs=3",
            "warmup_epochs = 1 (follows epochs = 3)",
        ),
        (
            "clothing_demo",
            "epochs=5",
            "warmup_epochs = 1 (follows epochs = 5)",
        ),
        (
            "clothing_demo",
            "epochs=1",
            "warmup_epochs = 0.1 (follows epochs = 1)",
        ),
        ("clothing_demo", "epochs=8", ""),
        ("clothing_demo", "epochs=5 warmup_epochs=4", ""),
        ("8x_v100_100e", "batch=100", "world = 5 (follows batch = 100)"),
        ("8x_v100_100e", "batch=13", "world = 1 (follows batch = 13)"),
        ("8x_v100_100e", "world=3", "batch = 1023 (follows world = 3)"),
        (
            "8x_v100_100e",
            "world=1000",
            "batch = 2000 (follows world = 1000)",
        ),
        ("8x_v100_100e", "batch=256", ""),
        ("linear_moco", linear, "milestones = [6, 8] (follows epochs = 10)"),
    ] {
        let followed: Vec<String> = resolved(preset, sets).followed().collect();
        assert_eq!(followed.join("; "), expected, "{preset} {sets}");
    }
}

#[test]
fn batch_and_warm_up_give_way_to_the_data() {
    for (sets, n_samples, expected) in [
        ("", 50, "batch=48"),
        ("", 5, "batch=4 world=2"),
        ("world=8", 5, ""),
        ("batch=1024", 50, ""),
        ("steps=100", 4096, ""),
        ("steps=30", 4096, "warmup_epochs=0.75"),
        ("steps=30 warmup_epochs=10", 4096, ""),
    ] {
        let facts = Facts {
            data: Some(DataFacts {
                n_samples,
                n_classes: 0,
                side: None,
                n_tiles: None,
                n_annotated: 0,
                has_strips: false,
                held_out: HeldOut::None,
            }),
            ..Facts::default()
        };
        let fitted = decided("8x_v100_100e", sets, &facts);
        let without_reason = |line: String| line.split(" (").next().unwrap().replace(' ', "");
        let mut found: Vec<String> = fitted.followed().map(without_reason).collect();
        found.sort();
        assert_eq!(found.join(" "), expected, "{sets} on {n_samples}");
    }
}
