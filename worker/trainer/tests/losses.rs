//! Users' losses as the trainer runs them: against PyTorch, and with damaged files.
//!
//! `fixtures/losses.txt` has the losses of `clients/losses.py` as torch 2.16 saved them, which every release must read.

#[expect(unreachable_pub, reason = "the module is shared with other tests")]
#[path = "../../../tests/testbed/python.rs"]
mod python;

use std::collections::BTreeMap;
use std::path::Path;

use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::{Loss, LossFunction};
use m2t_training::training::objective::function::{LossContext, LossSetting, ViewOutputs, admit};
use tch::Tensor;

const STORED: &str = include_str!("fixtures/losses.txt");
const INPUTS: [&str; 4] = ["features", "projection", "prediction", "target"];

#[test]
fn losses_have_the_terms_and_gradients_of_pytorch_or_are_refused_with_their_line() {
    let folder = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/losses.py");
    let Some(mut client) = python::python(&script) else {
        return;
    };
    let output = client.current_dir(folder.path()).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let expected = BTreeMap::from_iter(Tensor::read_npz(folder.path().join("expected.npz")).unwrap());
    let saved = std::fs::read_to_string(folder.path().join("losses.txt")).unwrap();
    let mut wrong = Vec::new();
    for text in files(&saved).chain(files(STORED)) {
        let function = LossFunction::parse(text).unwrap();
        for case in 0..3 {
            let found = |name: &str| expected.get(&format!("{}.{case}.{name}", function.name));
            let leaves = INPUTS.map(|name| found(name).unwrap().copy().set_requires_grad(true));
            let view = ViewOutputs {
                features: leaves[0].shallow_clone(),
                projection: leaves[1].shallow_clone(),
                prediction: Some(leaves[2].shallow_clone()),
            };
            let own = match setting_for(&view).terms(&function, &view.with_target(&leaves[3])) {
                Ok(own) => own,
                Err(error) => {
                    wrong.push(format!("{} {case}: {error:#.200}", function.name));
                    continue;
                }
            };
            (own.sum(None) + leaves.iter().map(|leaf| leaf.sum(None) * 0.0).sum::<Tensor>()).backward();

            let gradients = Tensor::cat(&leaves.map(|leaf| leaf.grad().flatten(0, -1)), 0);
            for (name, own) in [("terms", own), ("gradients", gradients)] {
                if !own.allclose(found(name).unwrap(), 1e-9, 1e-11, false) {
                    wrong.push(format!("{} {case}: {name}", function.name));
                }
            }
        }
    }
    assert_eq!(wrong, [""; 0]);
}

#[test]
fn a_damaged_file_is_refused_or_runs() {
    let sets = ["arch=resnet18", "channels=4", "low_dim=16"].map(str::to_owned);
    let mut recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
    recipe.training.loss = Loss::Function;
    let all = Vec::from_iter(files(STORED));
    let mut words = Vec::from_iter(STORED.split([' ', '\n']));
    words.extend(
        [
            "-1",
            "-7",
            "0",
            "nan",
            "inf",
            "1e30",
            "99999",
            "1099511627776",
            "-9223372036854775808",
        ]
        .repeat(200),
    );

    let mut counts = [0; 2];
    for seed in 0..4000 {
        let mut stream = RandomStream::new("damage", &[seed]);
        let mut draw = |n: usize| stream.below(n as u64) as usize;
        let mut lines = Vec::from_iter(
            all[draw(all.len())]
                .lines()
                .map(|line| Vec::from_iter(line.split(' '))),
        );
        for _ in 0..=draw(2) {
            let [line, other] = [(); 2].map(|()| draw(lines.len()));
            let word = draw(lines[line].len());
            match draw(8) {
                0 => lines.swap(line, other),
                1 => lines[line] = lines[other].clone(),
                2 => lines[line].truncate(word.max(1)),
                3 => lines[line].push(words[draw(words.len())]),
                4 => lines[line][0] = lines[other][0],
                _ => lines[line][word] = words[draw(words.len())],
            }
        }

        let lines = Vec::from_iter(lines.iter().map(|line| line.join(" ")));
        recipe.training.loss_function = lines.join(";");
        counts[usize::from(admit(&recipe, 6).is_ok())] += 1;
    }
    assert!(counts.iter().all(|n| *n > 200), "{counts:?}");

    for (node, words) in [
        ("from_file %0", "no such operator"),
        ("eye 99999 99999", "too large"),
        ("reshape %0 %0", "a tensor stands for a number"),
    ] {
        recipe.training.loss_function = format!("m2t-loss 1 own;projection;{node};term own %1;end");
        let error = admit(&recipe, 6).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}

/// Returns the context of a run in float64 that has the sizes of `view`.
fn setting_for(view: &ViewOutputs) -> LossContext {
    let [n_images, low_dim] = [0, 1].map(|dim| view.projection.size()[dim]);
    let setting = LossSetting {
        sizes: BTreeMap::from([("low_dim", low_dim), ("feature_dim", view.features.size()[1])]),
        seed: 0,
        kind: view.projection.kind(),
    };
    setting.at(m2t_common::Step(0), 1.0, n_images, tch::Device::Cpu)
}

fn files(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive("\nend\n")
}
