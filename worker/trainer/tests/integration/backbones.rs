//! Compares the interpreter of backbones with their modules, and fuzzes the reader against libtorch.
//!
//! `M2T_BACKBONES` names other modules of `tests/clients/backbone_modules.py`, such as `published`.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, FromArgMatches};
use m2t_common::recipe::CpuKernels;
use m2t_common::recipe::random::RandomStream;
use m2t_common::{Rank, Recipe};
use m2t_encoder::model::Networks;
use m2t_encoder::model::norm::{BatchNorm, FrozenNorm, PartlyFixedNorm};
use m2t_encoder::state::{State, checkpoint};
use m2t_training::measure_step::{StepBenchOptions, measure};
use m2t_weights::import::{Import, ImportError, import};
use safetensors::SafeTensors;
use serde_json::{Value, json};
use tch::{Device, Kind, Tensor};

use crate::python::workspace;

const KEY: &str = "m2t_backbone";

fn stored() -> PathBuf {
    workspace().join("tests/released/backbone-1")
}

/// Compares the files that `backbone_modules.py` has saved in `folder`.
pub(crate) fn assert_equal_to_modules(folder: &Path) {
    let mut n_compared = 0;
    for entry in fs::read_dir(folder).unwrap() {
        let file = entry.unwrap().path();
        if file.extension().unwrap() == "safetensors" {
            let (recipe, state) = imported(&file).unwrap();
            compare(recipe, &state, &file.with_extension("reference"));
            n_compared += 1;
        }
    }
    assert!(n_compared > 0);
}

#[test]
fn stored_files_and_checkpoints_of_version_1_keep_their_meaning() {
    let (recipe, state) = restored(&stored().join("rare-checkpoint"));
    compare(recipe, &state, &stored().join("rare.reference"));

    for name in ["mixed", "rare"] {
        let file = stored().join(name);
        let (recipe, state) = imported(&file.with_extension("safetensors")).unwrap();
        compare(recipe, &state, &file.with_extension("reference"));
    }
}

#[test]
fn a_stored_file_of_version_2_keeps_its_meaning() {
    let (recipe, state) = imported(&stored().with_file_name("backbone-2/mixed.safetensors")).unwrap();
    let module = recipe.model.module().unwrap();
    assert_eq!([module.n_frozen, module.n_unused], [Some(16), Some(34)]);
    compare(recipe, &state, &stored().join("mixed.reference"));
}

#[test]
fn thousands_of_names_for_one_tensor_are_refused() {
    let bytes = fs::read(stored().join("rare.safetensors")).unwrap();
    let (_, header) = SafeTensors::read_metadata(&bytes).unwrap();
    let mut description: Value = header.metadata().as_ref().unwrap()[KEY].parse().unwrap();
    let zeros = vec![0; 1 << 20];
    let large = safetensors::tensor::TensorView::new(safetensors::Dtype::U8, vec![zeros.len()], &zeros);
    let mut tensors = SafeTensors::deserialize(&bytes).unwrap().tensors();
    tensors.push(("large".to_owned(), large.unwrap()));

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("tied.safetensors");
    for n_names in [100, 8000] {
        description["tied"] = (0..n_names).map(|n| (format!("name{n}"), "large")).collect();
        let about = HashMap::from([(KEY.to_owned(), description.to_string())]);
        safetensors::serialize_to_file(tensors.clone(), Some(about), &file).unwrap();

        match imported(&file) {
            Ok(_) => assert_eq!(n_names, 100),
            Err(error) => assert!(
                n_names == 8000 && format!("{error:?}").contains("tied names"),
                "{error}"
            ),
        }
    }
}

#[test]
fn a_mutated_file_is_refused_or_runs() {
    m2t_torch::set_threads(1);
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let n_cases = number("M2T_MUTATIONS").unwrap_or(300);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("mutated.safetensors");

    let mut n_refused = 0;
    for case in 0..n_cases {
        let mut random = RandomStream::new("mutated backbone", &[case]);
        let bytes =
            fs::read(stored().join(["mixed.safetensors", "rare.safetensors"][case as usize % 2])).unwrap();
        let (_, header) = SafeTensors::read_metadata(&bytes).unwrap();
        let mut description: Value = header.metadata().as_ref().unwrap()[KEY].parse().unwrap();
        let change = mutate(&mut description, &mut random);
        println!("case {case}: {change}");

        let about = HashMap::from([(KEY.to_owned(), description.to_string())]);
        safetensors::serialize_to_file(
            SafeTensors::deserialize(&bytes).unwrap().tensors(),
            Some(about),
            &file,
        )
        .unwrap();
        match imported(&file) {
            Ok((recipe, state)) => run_at_every_size(&recipe, &state),
            Err(_) => n_refused += 1,
        }
    }
    assert!(
        (n_cases / 2..n_cases * 19 / 20).contains(&n_refused),
        "{n_refused}"
    );
}

/// Replaces one value by a similar one of the file, by a neighbour, or by an extreme.
fn mutate(description: &mut Value, random: &mut RandomStream) -> String {
    let mut pick = |n: usize| random.uniform(0.0, n as f64) as usize % n;
    let mut all = Vec::new();
    list_pointers(description, "", &mut all);
    let target = &all[pick(all.len())];
    let similar = Vec::from_iter(
        all.iter()
            .filter(|other| other.rsplit('/').next() == target.rsplit('/').next()),
    );

    let extremes = json!([
        0,
        1,
        -1,
        255,
        65_535,
        u32::MAX,
        i64::MAX,
        i64::MIN,
        1e300,
        null,
        [],
        "from_file"
    ]);
    let new = match (pick(3), description.pointer(target).unwrap().as_i64()) {
        (0, _) => extremes[pick(12)].clone(),
        (1, Some(old)) => json!(old + [-2, -1, 1, 2][pick(4)]),
        _ => description.pointer(similar[pick(similar.len())]).unwrap().clone(),
    };

    let change = format!("{target} = {:.80}", new.to_string());
    *description.pointer_mut(target).unwrap() = new;
    change
}

fn list_pointers(value: &Value, at: &str, all: &mut Vec<String>) {
    all.push(at.to_owned());
    for (key, child) in value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| *key != "layer")
    {
        list_pointers(child, &format!("{at}/{key}"), all);
    }
    for (place, child) in value.as_array().into_iter().flatten().enumerate() {
        list_pointers(child, &format!("{at}/{place}"), all);
    }
}

fn run_at_every_size(recipe: &Recipe, state: &State) {
    let network = Networks::new(recipe, &state.spec);
    for &pixels in &recipe.model.backbone.as_ref().unwrap().pixels {
        let images = Tensor::randn([3, 3, pixels.into(), pixels.into()], (Kind::Double, Device::Cpu));
        let (features, weights) = forward(&network, state, &images, 0);
        assert_eq!(features.size(), [3, recipe.model.feature_width()]);

        features.sum(None).backward();
        assert!(weights.iter().all(|weight| weight.grad().defined()));
    }
}

fn imported(file: &Path) -> Result<(Recipe, State), ImportError> {
    let folder = tempfile::tempdir().unwrap();
    let imported = import(&Import {
        file: file.to_owned(),
        to: Some(folder.path().to_owned()),
        sets: ["dtype=float64", "hidden_dim=2", "low_dim=2", "cpu_kernels=m2t2"]
            .map(str::to_owned)
            .into(),
        ..Import::default()
    })?;
    Ok(restored(&imported.checkpoint))
}

fn restored(folder: &Path) -> (Recipe, State) {
    let (manifest, snapshot) = checkpoint::read(folder).unwrap();
    let state = State::restored(&manifest.recipe, &snapshot).unwrap();
    (manifest.recipe, state)
}

/// Returns the student's features, and the encoder's weights as the leaves of their graph.
fn forward(network: &Networks, state: &State, images: &Tensor, n_fixed: usize) -> (Tensor, Vec<Tensor>) {
    let views = &state.student.views[..network.heads.encoder.n_parameters];
    let weights = Vec::from_iter(views.iter().map(|view| view.detach().set_requires_grad(true)));
    let fixed = &state.statistics.for_rank(Rank(0)).student;

    let mut norm = PartlyFixedNorm {
        n_fixed,
        fixed,
        rest: BatchNorm::new(fixed),
    };
    (network.features(images, &weights, &mut norm), weights)
}

fn compare(mut recipe: Recipe, state: &State, file: &Path) {
    m2t_torch::set_threads(1);
    let reference = BTreeMap::from_iter(Tensor::read_safetensors(file).unwrap());
    let norm = |x: &Tensor| x.norm().double_value(&[]);
    let mut worst = 0.0;
    let mut require = |error: f64, what: &str| {
        assert!(error < 1e-9, "{}, {what}: {error:e}", file.display());
        worst = error.max(worst);
    };

    for (case, n_fixed, kernels) in [
        ("fixed", usize::MAX, CpuKernels::M2t2),
        ("few", 0, CpuKernels::Libtorch),
        ("more", 0, CpuKernels::M2t2),
    ] {
        recipe.training.cpu_kernels = kernels;
        let network = Networks::new(&recipe, &state.spec);
        let expected = |name: &str| &reference[&format!("{case}.{name}")];
        let images = expected("images")
            .permute([0, 2, 3, 1])
            .contiguous()
            .permute([0, 3, 1, 2]);
        let error_of =
            |features: &Tensor| norm(&(features - expected("features"))) / norm(expected("features"));

        if n_fixed > 0 {
            let statistics = &state.statistics.for_rank(Rank(0)).teacher;
            require(
                error_of(&network.features(&images, &state.teacher.views, &mut FrozenNorm { statistics })),
                "evaluation",
            );
        }
        let (features, weights) = forward(&network, state, &images, n_fixed);
        require(error_of(&features), case);

        (features * expected("direction")).sum(None).backward();
        let prefix = format!("{case}.module.");
        assert_eq!(
            weights.len(),
            reference.keys().filter(|name| name.starts_with(&prefix)).count()
        );
        // A gradient that is 0 in theory, such as that of a bias before a norm, consists of rounding errors.
        let floor = 1e-4
            * weights
                .iter()
                .map(|weight| norm(&weight.grad()))
                .fold(0.0, f64::max);
        for (weight, parameter) in weights.iter().zip(&network.heads.layout.parameters) {
            let theirs = expected(&parameter.name);
            require(
                norm(&(weight.grad() - theirs)) / (norm(theirs) + floor),
                &parameter.name,
            );
        }
    }
    println!("{}: worst difference {worst:.1e}", file.display());
}

#[test]
fn every_family_takes_a_step_with_all_kinds_of_views() {
    for keys in [
        "arch=vit_tiny drop_path=0.1 drop_tokens=[0.5,0] loss=infonce_student",
        "arch=mobilenet_v3_small loss=infonce",
        "arch=convnext_atto",
    ] {
        let keys =
            format!("{keys} pixels=64 hidden_dim=16 views.small=2 views.small_pixels=32 views.cutout=1");
        let sets = keys.replace(' ', " --set ");
        let line = format!("measure --steps 1 --world 1 -b 4 --set {sets}");
        let words =
            StepBenchOptions::augment_args(clap::Command::new("measure")).get_matches_from(line.split(' '));
        let measured = measure(&StepBenchOptions::from_arg_matches(&words).unwrap(), drop).unwrap();
        assert!(measured.losses[0] > 0.0, "{keys}");
    }
}
