//! Users' losses as the trainer runs them: against PyTorch, and with damaged files.
//!
//! `fixtures/losses.txt` has the losses of `clients/losses.py` as torch 2.16 saved them, and `fixtures/losses_2/` has some of
//! `clients/loss_steps.py` in version 2 of the format. Every release must read both.

use std::collections::BTreeMap;
use std::path::Path;

use m2t_common::Step;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::{LossFunction, Method, Recipe};
use m2t_training::training::objective::function::{
    LossContext, LossSetting, ViewOutputs, admit, first_state, of_all_views,
};
use serde::Deserialize;
use tch::{Device, Kind, Tensor};

use crate::clients::run_clients;

const STORED: &str = include_str!("../fixtures/losses.txt");
const INPUTS: [&str; 4] = ["features", "projection", "prediction", "target"];
const N_IMAGES: u32 = 6;

/// A loss of `clients/loss_steps.py`.
#[derive(Deserialize)]
struct Case {
    name: String,
    n_small_views: u32,
    keys: BTreeMap<String, serde_json::Number>,
}

#[test]
fn losses_equal_those_of_pytorch_and_lightly_or_are_refused_with_their_line() {
    let folder = tempfile::tempdir().unwrap();
    let of = |script: &str| folder.path().join(script);
    std::fs::create_dir(of("loss_steps")).unwrap();
    write_noise(&of("loss_steps/noise.npz"));

    let scripts = ["losses.py", "loss_steps.py", "named_losses.py ."];
    if run_clients(folder.path(), "torchvision", &scripts).is_some() {
        assert_terms_and_gradients(&of("losses"));
        assert_three_steps(&of("loss_steps"));
        assert_named_losses(&of("named_losses"));
    }
}

fn assert_terms_and_gradients(folder: &Path) {
    let expected = BTreeMap::from_iter(Tensor::read_npz(folder.join("expected.npz")).unwrap());
    let saved = std::fs::read_to_string(folder.join("losses.txt")).unwrap();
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

/// Compares terms, gradients and state.
fn assert_three_steps(folder: &Path) {
    let read = |name: &str| std::fs::read(folder.join(name)).unwrap();
    let cases: Vec<Case> = serde_json::from_slice(&read("cases.json")).unwrap();
    let expected = BTreeMap::from_iter(Tensor::read_npz(folder.join("expected.npz")).unwrap());

    let mut all = stored_with_state();
    for Case { name, .. } in &cases {
        let named = Method::of_name(name).and_then(Method::program);
        let content = named.map_or_else(|| read(&format!("{name}.loss")), String::into_bytes);
        all.push((name.clone(), content));
    }

    let mut wrong = Vec::new();
    for (name, content) in &all {
        let case = cases.iter().find(|case| case.name == *name).unwrap();
        match differences(case, content, &expected) {
            Ok(found) => wrong.extend(found),
            Err(error) => wrong.push(format!("{name}: {error:#.300}")),
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn assert_named_losses(folder: &Path) {
    let published =
        Vec::from_iter(Method::all().filter_map(|method| Some((method.name(), method.program()?))));
    assert_eq!(folder.read_dir().unwrap().count(), published.len());
    for (name, text) in published {
        assert!(
            LossFunction::text_of_file(&std::fs::read(folder.join(format!("{name}.loss"))).unwrap())
                == Ok(text),
            "{name}.loss differs from its source. To rewrite the files, run\n\
             .python/python worker/trainer/tests/clients/named_losses.py common/src/recipe/method"
        );
    }
}

#[test]
fn a_damaged_file_is_refused_or_runs() {
    assert_damage_is_harmless(&Vec::from_iter(files(STORED)), 1200);
}

#[test]
fn a_damaged_file_with_keys_and_state_is_refused_or_runs() {
    // Few prototypes and directions keep the test short.
    let small = |text: &str| {
        ["4096", "3000", "256"]
            .iter()
            .fold(text.to_owned(), |text, n| text.replace(n, "12"))
    };
    let mut all = Vec::from_iter(Method::all().filter_map(Method::program).map(|text| small(&text)));
    for (_, content) in stored_with_state() {
        all.push(small(&String::from_utf8_lossy(
            LossFunction::split_file(&content).0,
        )));
    }
    assert_damage_is_harmless(&Vec::from_iter(all.iter().map(String::as_str)), 1000);
}

#[test]
fn a_file_that_exceeds_a_limit_is_refused_with_its_reason() {
    let mut recipe = recipe_with(0);
    for (start, node, words) in [
        ("", "from_file %0", "no such operator"),
        ("", "eye 99999 99999", "too large"),
        ("", "reshape %0 %0", "a tensor stands for a number"),
        ("", "uniform 99999 99999", "too large"),
        ("", "stored 0 -1099511627776 -1099511627776", "is negative"),
        ("", "state 0", "no such tensor"),
        ("", "number 0", "no such key"),
        (
            "full 0.0 2;buffer own %0 3;forward;",
            "state 0",
            "is invalid for input of size 2",
        ),
        ("full 0.0 2;buffer own %0 0;forward;", "state 0", "no valid shape"),
        ("state 0;buffer own %0 2;forward;", "state 0", "no such tensor"),
    ] {
        recipe.training.loss_function = format!("m2t-loss 2 own;{start}projection;{node};term own %1;end");
        let error = admit(&recipe, N_IMAGES).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}

/// Returns a recipe in float64 with the sizes of `clients/loss_steps.py`.
fn recipe_with(n_small_views: u32) -> Recipe {
    let views = format!("views.small={n_small_views}");
    let sets = [
        "arch=resnet18",
        "channels=4",
        "low_dim=16",
        "dtype=float64",
        &views,
    ]
    .map(str::to_owned);
    let mut recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
    recipe.training.loss = Method::Function;
    recipe.training.batch = N_IMAGES;
    recipe
}

fn context_at(recipe: &Recipe, step: u64) -> LossContext {
    let mut context =
        LossSetting::of(recipe).at(Step(step), 1.0 - step as f64 / 4.0, N_IMAGES.into(), Device::Cpu);
    context.teacher_momentum = 0.75;
    context
}

/// Writes the first numbers that a loss draws for its first state, and in each step.
pub(crate) fn write_noise(path: &Path) {
    let mut recipe = recipe_with(0);
    recipe.training.loss_function =
        "m2t-loss 2 noise;uniform 8192;buffer drawn %0 8192;forward;uniform 8192;sum %0 0;term own %1;update 0 %0;end".to_owned();
    let function = recipe.training.function().unwrap().unwrap();
    let first = first_state(&recipe, &function, None).unwrap().remove(0);

    let mut arrays = vec![("start".to_owned(), first.shallow_clone())];
    for step in 0..3 {
        let mut context = context_at(&recipe, step);
        context.variables.push(first.shallow_clone());
        assert_eq!(context.terms(&function, &Vec::new()).unwrap().size(), [1]);
        let drawn = context.variables.remove(0);
        assert!(arrays.iter().all(|(_, earlier)| !earlier.equal(&drawn)));
        assert!((drawn.mean(None).double_value(&[]) - 0.5).abs() < 0.02);
        arrays.push((step.to_string(), drawn));
    }
    Tensor::write_npz(&arrays, path).unwrap();
}

/// Takes three steps of SGD with the loss in a file, and returns the names of the results that are not the `expected` ones.
fn differences(
    case: &Case,
    content: &[u8],
    expected: &BTreeMap<String, Tensor>,
) -> anyhow::Result<Vec<String>> {
    let mut recipe = recipe_with(case.n_small_views);
    recipe.training.loss_function = LossFunction::text_of_file(content).unwrap();
    recipe.training.loss_options = case.keys.clone();
    let function = recipe.training.function().unwrap().unwrap();
    admit(&recipe, N_IMAGES)?;

    let (_, bytes) = LossFunction::split_file(content);
    let stored = Tensor::from_data_size(bytes, &[bytes.len() as i64 / 4], Kind::Float);
    let mut state = first_state(&recipe, &function, Some(stored))?;
    let declared = recipe.loss_state();

    let mut wrong = Vec::new();
    for step in 0..3 {
        let key = |name: &str| format!("{}.{step}.{name}", case.name);
        let leaves = ["features", "projections", "predictions"]
            .map(|name| expected[&key(name)].copy().set_requires_grad(true));
        let views = Vec::from_iter((0..leaves[0].size()[0]).map(|view| ViewOutputs {
            features: leaves[0].get(view),
            projection: leaves[1].get(view),
            prediction: Some(leaves[2].get(view)),
        }));
        let targets = expected[&key("targets")].unbind(0);
        let inputs = if function.takes_all_views() {
            of_all_views(&views, &targets)
        } else {
            views[0].with_target(&targets[1])
        };

        let mut context = context_at(&recipe, step);
        for (tensor, declared) in state.iter().zip(&declared) {
            context
                .variables
                .push(tensor.copy().set_requires_grad(declared.is_parameter));
        }
        let terms = context.terms(&function, &inputs)?;
        let minimised = terms.narrow(0, 0, terms.size()[0] - i64::from(case.name == "dino"));
        terms.sum(None).f_backward()?;
        state = Vec::from_iter(
            context
                .variables
                .iter()
                .map(|own| own.detach() - gradient_of(own) * 0.125),
        );

        // The losses of lightly have a single term, and do not log the entropy of DINO's teacher.
        let is_summed = expected[&key("terms")].numel() == 1;
        let mut results = vec![
            (key("terms"), if is_summed { minimised.sum(None) } else { terms }),
            (
                key("gradients"),
                Tensor::cat(
                    &leaves.each_ref().map(gradient_of).map(|own| own.flatten(0, -1)),
                    0,
                ),
            ),
        ];
        for (tensor, declared) in state.iter().zip(&declared) {
            let (_, name) = declared.name.rsplit_once('.').unwrap();
            // The client has checked that all tensors that change have such a name.
            if expected.contains_key(&key(&format!("state.{name}"))) {
                results.push((key(&format!("state.{name}")), tensor.flatten(0, -1)));
            }
        }

        // A loss that is saved in float32 has rounded constants. Integers must be exact.
        for (name, own) in results {
            let tolerance = 1e-6 * expected[&name].abs().max().double_value(&[]).min(1e5);
            if !own.allclose(&expected[&name], 0.0, tolerance + 1e-12, false) {
                wrong.push(name);
            }
        }
    }
    Ok(wrong)
}

fn gradient_of(leaf: &Tensor) -> Tensor {
    let gradient = leaf.grad();
    if gradient.defined() {
        gradient
    } else {
        leaf.zeros_like()
    }
}

/// Returns the name and the content of each file in `fixtures/losses_2`.
fn stored_with_state() -> Vec<(String, Vec<u8>)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/losses_2");
    let read = |name: &str| {
        (
            name.to_owned(),
            std::fs::read(folder.join(format!("{name}.loss"))).unwrap(),
        )
    };
    ["queue", "neighbours", "centres", "draws"].map(read).into()
}

fn assert_damage_is_harmless(all: &[&str], n_trials: u64) {
    let mut recipe = recipe_with(0);
    let mut words = Vec::from_iter(all.iter().flat_map(|text| text.split([' ', '\n'])));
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
    for seed in 0..n_trials {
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
        counts[usize::from(admit(&recipe, N_IMAGES).is_ok())] += 1;
    }
    assert!(counts.iter().all(|n| *n > n_trials / 20), "{counts:?}");
}

/// Returns the context of a run in float64 that has the sizes of `view`.
fn setting_for(view: &ViewOutputs) -> LossContext {
    let [n_images, low_dim] = [0, 1].map(|dim| view.projection.size()[dim]);
    let setting = LossSetting {
        sizes: BTreeMap::from([("low_dim", low_dim), ("feature_dim", view.features.size()[1])]),
        seed: 0,
        kind: view.projection.kind(),
    };
    setting.at(Step(0), 1.0, n_images, Device::Cpu)
}

fn files(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive("\nend\n")
}
