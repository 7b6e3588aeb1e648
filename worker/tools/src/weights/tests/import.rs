//! Imports, refusals, and round trips of exports. `worker/trainer/tests/integration/import.rs` imports files that other programs wrote.

use std::fs::File;

use m2t_common::Rank;
use m2t_common::protocol::manifest::{MANIFEST_FILE, Manifest};
use m2t_common::recipe::Method;
use m2t_encoder::state::{State, spec};
use m2t_run_files::imported::ImportRecord;
use m2t_torch::collective::SingleDevice;
use m2t_weights::import::{Import, import};
use serde_json::json;

use super::*;

fn initial_snapshot(recipe: &Recipe) -> Snapshot {
    let ranks = Vec::from_iter((0..WORLD).map(Rank));
    let state = State::initial(recipe, &spec(recipe), &ranks, tch::Device::Cpu);
    state.snapshot(WORLD, &SingleDevice::default()).unwrap()
}

/// Writes a run with a checkpoint at step 7, whose tensors all differ.
fn run(recipe: &Recipe) -> (TempDir, Snapshot) {
    let mut snapshot = initial_snapshot(recipe);
    snapshot.step = Step(7);
    for (i, tensor) in snapshot.tensors.values_mut().enumerate() {
        let values = (0..tensor.shape.iter().product()).map(|k: usize| (i * 1000 + k) as f32 / 8192.0);
        tensor.bytes = match tensor.dtype {
            Dtype::F64 => values.flat_map(|v| f64::from(v).to_le_bytes()).collect(),
            _ => values.flat_map(f32::to_le_bytes).collect(),
        };
    }
    (run_with(recipe, &snapshot), snapshot)
}

fn order(file: &Path, to: &Path) -> Import {
    parse(
        file,
        to,
        "--set hidden_dim=8 --set low_dim=4 --set pixels=32 --set world=2 --set batch=8",
    )
}

fn exported(run: &Path, to: &Path, what: &str) {
    export(&parse(run, to, &format!("--no-card --what {what}"))).unwrap();
}

fn summary(order: &Import) -> String {
    import(order).unwrap().summary.join("\n")
}

fn zeros(dtype: Dtype, shape: &[usize]) -> NamedBytes {
    NamedBytes {
        dtype,
        shape: shape.to_vec(),
        bytes: vec![0; dtype.bitsize() / 8 * shape.iter().product::<usize>()],
    }
}

fn state(run: &Path) -> Snapshot {
    checkpoint::read(&checkpoint::find(run)).unwrap().1
}

fn saved(folder: &TempDir, tensors: impl IntoIterator<Item = (String, NamedBytes)>) -> PathBuf {
    let path = folder.path().join("saved.pth");
    let tensors: Vec<_> = tensors.into_iter().collect();
    pth::write(File::create(&path).unwrap(), "archive", &tensors, "{}").unwrap();
    path
}

fn refusal(order: &Import) -> String {
    let said = format!("{:#}", anyhow::Error::from(import(order).unwrap_err()));
    assert!(!order.to.as_ref().unwrap().join("checkpoints").exists(), "{said}");
    assert_eq!(said.lines().count(), 1, "{said}");
    said
}

#[test]
fn what_an_import_lacks_begins_as_in_a_new_run() {
    let others = [
        "dtype = \"float64\"\nteacher_statistics = \"local\"",
        "dtype = \"float16\"\noptimizer = \"adamw\"\nviews.small = 2\nseed = 3",
    ];
    let published = Method::all().filter(|method| method.program().is_some());
    let losses = Vec::from_iter(published.map(|method| format!("loss = {:?}", method.name())));
    for settings in others.into_iter().chain(losses.iter().map(String::as_str)) {
        let recipe = recipe(settings);
        let mut state = Snapshot {
            step: Step(0),
            tensors: BTreeMap::new(),
        };
        m2t_weights::initial::complete(&mut state, &recipe, &spec(&recipe));
        assert_eq!(state.digest(), initial_snapshot(&recipe).digest(), "{settings}");
    }
}

#[test]
fn an_encoder_comes_back_bit_for_bit_in_student_and_teacher_and_what_it_has_not_is_said() {
    for settings in ["", "teacher_statistics = \"local\"\n"] {
        let (output, before) = run(&recipe(settings));
        let path = |name: &str| output.path().join(name);
        for ending in ["pth", "safetensors"] {
            let first = path(&format!("first.{ending}"));
            exported(output.path(), &first, "encoder");
            let to = path(&format!("imported-{ending}"));
            let said = summary(&order(&first, &to));
            let (after, fresh) = (state(&to), initial_snapshot(&recipe("")));
            assert_eq!(after.step, Step(0));
            let history = if settings.is_empty() { "" } else { "rank0." };
            for (name, tensor) in &after.tensors {
                let (side, name) = name.split_once('.').unwrap();
                let of_teacher = match name {
                    _ if side == "momentum" || name.starts_with("fc.") => None,
                    _ if name.contains(".running_") => {
                        before.tensors.get(&format!("{history}teacher.{name}"))
                    }
                    _ => before.tensors.get(&format!("teacher.{name}")),
                };
                let expected = of_teacher.unwrap_or_else(|| &fresh.tensors[&format!("{side}.{name}")]);
                assert!(tensor == expected, "{side}.{name}");
            }
            for words in [
                "heads are initialised from seed 0",
                "momentum is zero",
                "20 num_batches_tracked",
            ] {
                assert!(said.contains(words), "{words}: {said}");
            }
            assert!(
                !said.contains("replaces the encoder's BatchNorm statistics"),
                "{said}"
            );
            // A second round trip changes nothing, not even the metadata.
            let second = path(&format!("second.{ending}"));
            exported(&to, &second, "encoder");
            let again = path(&format!("again-{ending}"));
            import(&order(&second, &again)).unwrap();
            let third = path(&format!("third.{ending}"));
            exported(&again, &third, "encoder");
            assert!(fs::read(&second).unwrap() == fs::read(&third).unwrap());
            assert_eq!(state(&to).digest(), state(&again).digest());
        }
    }
}

#[test]
fn a_whole_state_comes_back_with_its_recipe_step_and_size_of_the_data_set() {
    for settings in ["", "dtype = \"float64\"\n", "teacher_statistics = \"local\"\n"] {
        let (output, before) = run(&recipe(settings));
        for ending in ["pth", "safetensors"] {
            let file = output.path().join(format!("all.{ending}"));
            exported(output.path(), &file, "all");
            let to = output.path().join(format!("moved-{ending}"));
            let imported = import(&parse(&file, &to, "")).unwrap();
            assert!(imported.checkpoint.ends_with("step-000000007"), "{imported:?}");
            let (manifest, after) = checkpoint::read(&imported.checkpoint).unwrap();
            assert_eq!((after.digest(), manifest.n_samples), (before.digest(), 100));
            assert_eq!(manifest.recipe, recipe(settings).public());
            let said = imported.summary.join("\n");
            assert_has(&said, &["with the recipe of the exported run", "from step 7"]);
        }
    }
}

#[test]
fn a_whole_state_brings_the_file_of_its_loss_and_a_mask_of_infinities() {
    let text = "m2t-loss 2 masked\nstored 0 1\nbuffer mask %0 1\nforward\nviews\nprojections\nmean %1 0 1 2\nterm own %2\nend\n";
    let mask = f32::NEG_INFINITY.to_le_bytes();
    let content = [text.as_bytes(), &mask].concat();
    let loss = m2t_common::recipe::LossFunction::text_of_file(&content).unwrap();
    let recipe = recipe(&format!("loss_function = '{loss}'"));
    let (_, mut before) = run(&recipe);
    let mut tensors = before.tensors.iter_mut();
    tensors.find(|(name, _)| name.ends_with("mask")).unwrap().1.bytes = mask.into();

    let output = run_with(&recipe, &before);
    let name = recipe.input_file().unwrap().name;
    fs::write(output.path().join(&name), &content).unwrap();
    for ending in ["pth", "safetensors"] {
        let file = output.path().join(format!("all.{ending}"));
        exported(output.path(), &file, "all");
        let to = output.path().join(ending);
        import(&parse(&file, &to, "")).unwrap();
        assert_eq!(state(&to).digest(), before.digest());
        assert_eq!(fs::read(to.join(&name)).unwrap(), content);
    }
}

#[test]
fn a_whole_state_under_another_recipe_begins_at_step_0_and_it_says_so() {
    let (output, before) = run(&recipe(""));
    let file = output.path().join("all.pth");
    exported(output.path(), &file, "all");
    let to = output.path().join("new");
    let imported = import(&order(&file, &to)).unwrap();
    let said = imported.summary.join("\n");
    assert_has(
        &said,
        &["with a recipe other than that of the exported run", "from step 0"],
    );
    let after = state(&to);
    assert_eq!((after.step, &after.tensors), (Step(0), &before.tensors));
}

#[test]
fn another_optimizer_starts_with_empty_buffers() {
    for (from, to, has_metadata) in [
        ("sgd", "adamw", true),
        ("sgd", "lars", true),
        ("sgd", "adamw", false),
        ("adamw", "sgd", false),
    ] {
        let (output, before) = run(&recipe(&format!("optimizer = \"{from}\"\n")));
        let mut file = output.path().join("all.pth");
        if has_metadata {
            exported(output.path(), &file, "all");
        } else {
            file = saved(&output, before.tensors.clone());
        }

        let new = output.path().join("new");
        let mut order = order(&file, &new);
        order.sets.push(format!("optimizer={to}"));
        let said = summary(&order);
        assert!(said.contains("starts with empty buffers"), "{said}");

        for (name, tensor) in state(&new).tensors {
            if name.starts_with("momentum.") {
                assert!(
                    tensor.bytes.iter().all(|byte| *byte == 0),
                    "{from} to {to}: {name}"
                );
            } else {
                assert_eq!(tensor, before.tensors[&name]);
            }
        }
    }
}

#[test]
fn the_published_implementations_networks_are_each_taken_with_their_heads_and_statistics() {
    let (_output, before) = run(&recipe(""));
    let folder = tempfile::tempdir().unwrap();
    for wrapped in ["module.", ""] {
        let published = |(name, tensor): (&String, &NamedBytes)| {
            let (side, name) = name.split_once('.').unwrap();
            (side != "momentum").then(|| (format!("{wrapped}{side}_encoder.{name}"), tensor.clone()))
        };
        let count = zeros(Dtype::I64, &[]);
        let counts = [(format!("{wrapped}teacher_encoder.bn1.num_batches_tracked"), count)];
        let file = saved(&folder, before.tensors.iter().filter_map(published).chain(counts));
        let to = folder.path().join(format!("imported{wrapped}"));
        // The import recognises the sizes of network and heads by the shapes.
        let said = summary(&parse(&file, &to, "--set pixels=32 --set world=2 --set batch=8"));
        for (name, tensor) in state(&to).tensors {
            if name.starts_with("momentum.") {
                assert!(tensor.bytes.iter().all(|&byte| byte == 0), "{name}");
            } else {
                assert!(tensor == before.tensors[&name], "{name}");
            }
        }
        assert_has(&said, &["student and teacher of the published implementation"]);
        assert!(said.contains("1 num_batches_tracked"), "{said}");
    }
}

/// Returns the teacher's encoder with torchvision's names.
fn encoder(recipe: &Recipe) -> Vec<(String, NamedBytes)> {
    let (output, _) = run(recipe);
    let file = output.path().join("encoder.pth");
    exported(output.path(), &file, "encoder");
    read_pth(&file).into_iter().collect()
}

#[test]
fn what_is_missing_unknown_or_of_another_shape_is_named_with_its_shape() {
    let folder = tempfile::tempdir().unwrap();
    let to = folder.path().join("new");
    let whole = encoder(&recipe(""));
    let one = |shape: &[usize]| zeros(Dtype::F32, shape);
    let without = |name: &'static str| whole.iter().filter(move |(found, _)| found != name).cloned();
    let with = |name, tensor| Vec::from_iter(without(name).chain([(name.to_owned(), tensor)]));
    let refuses =
        |tensors: Vec<_>, words| assert_has(&refusal(&order(&saved(&folder, tensors), &to)), &[words]);

    let lacking = without("bn1.bias").collect();
    refuses(
        lacking,
        "it lacks 1 tensors of the network: bn1.bias [8]; --allow-missing",
    );
    let extra = with("projector.0.weight", one(&[3, 4]));
    refuses(extra, "projector.0.weight [3, 4]; --allow-extra");
    let other = with("layer1.0.conv1.weight", one(&[8, 5, 3, 3]));
    refuses(
        other,
        "layer1.0.conv1.weight [8, 5, 3, 3] instead of [8, 8, 3, 3]",
    );
    refuses(with("bn1.bias", zeros(Dtype::I64, &[8])), "bn1.bias holds I64");
    let mut nan = one(&[8]);
    nan.bytes[..4].copy_from_slice(&f32::NAN.to_le_bytes());
    refuses(with("bn1.bias", nan), "bn1.bias holds values that are not finite");
    for words in ["no conv1.weight", "blocks.0.weight"] {
        refuses(vec![("blocks.0.weight".to_owned(), one(&[2]))], words);
    }

    let both = saved(
        &folder,
        without("bn1.bias").chain([("more".to_owned(), one(&[2]))]),
    );
    let allowed = Import {
        allow_missing: true,
        allow_extra: true,
        ..order(&both, &to)
    };
    let said = summary(&allowed);
    assert_has(&said, &["the file lacks them: bn1.bias [8]", "more [2]"]);
    assert_eq!(state(&to).tensors["teacher.bn1.bias"], one(&[8]));
}

#[test]
fn a_classifier_is_left_aside_by_name_and_a_part_of_a_file_is_taken_by_its_prefix() {
    let folder = tempfile::tempdir().unwrap();
    let whole = encoder(&recipe(""));
    let classifier = zeros(Dtype::F32, &[2, 32]);
    let with = whole
        .iter()
        .cloned()
        .chain([("fc.weight".to_owned(), classifier.clone())]);
    let said = summary(&order(&saved(&folder, with), &folder.path().join("a")));
    assert_has(&said, &["m2t does not need them: fc.weight [2, 32]"]);

    let queue = [("module.queue".to_owned(), classifier)];
    let parts = whole
        .iter()
        .map(|(name, tensor)| (format!("module.encoder_q.{name}"), tensor.clone()));
    let file = saved(&folder, parts.chain(queue));
    let part = |prefix: &str, to: &str| Import {
        prefix: Some(prefix.to_owned()),
        ..order(&file, &folder.path().join(to))
    };
    let said = summary(&part("module.encoder_q.", "b"));
    assert!(said.contains("1 tensors without module.encoder_q."), "{said}");
    assert_eq!(
        state(&folder.path().join("a")).digest(),
        state(&folder.path().join("b")).digest()
    );
    let said = refusal(&part("encoder_k.", "c"));
    assert_has(&said, &["begins with encoder_k.; the first is module.encoder_q."]);
}

#[test]
fn an_encoder_whose_parts_have_numbers_is_recognised() {
    let folder = tempfile::tempdir().unwrap();
    let whole = encoder(&recipe(""));
    import(&order(
        &saved(&folder, whole.clone()),
        &folder.path().join("named"),
    ))
    .unwrap();
    let expected = state(&folder.path().join("named")).digest();
    // The children of a ResNet, and those without the pooling after the stem.
    for (to, numbers) in [("all", [0, 1, 4, 5, 6, 7]), ("small", [0, 1, 3, 4, 5, 6])] {
        let numbered = whole.iter().map(|(name, tensor)| {
            let (part, rest) = name.split_once('.').unwrap();
            let i = ["conv1", "bn1", "layer1", "layer2", "layer3", "layer4"]
                .iter()
                .position(|name| *name == part);
            (format!("{}.{rest}", numbers[i.unwrap()]), tensor.clone())
        });
        let file = saved(&folder, numbered);
        let to = folder.path().join(to);
        import(&order(&file, &to)).unwrap();
        assert_eq!(state(&to).digest(), expected);
    }
}

#[test]
fn a_folder_that_holds_a_run_or_is_none_stays_as_it_is_and_other_files_are_refused() {
    let (output, _) = run(&recipe(""));
    let path = |name: &str| output.path().join(name);
    exported(output.path(), &path("encoder.pth"), "encoder");
    let before = state(output.path()).digest();
    fs::write(path("a-file"), "mine").unwrap();
    for to in [output.path(), &path("a-file")] {
        let said = import(&order(&path("encoder.pth"), to)).unwrap_err().to_string();
        assert!(said.contains("holds a run already; name a new folder"), "{said}");
    }
    assert_eq!(state(output.path()).digest(), before);
    for (file, words) in [
        ("a-file", "a-file is neither a file of torch.save nor safetensors"),
        ("missing", "cannot read"),
    ] {
        let said = refusal(&order(&path(file), &path("new")));
        assert!(said.contains(words), "{said}");
    }
    let key = Import {
        key: Some("net".to_owned()),
        ..order(&path("encoder.pth"), &path("new"))
    };
    let said = refusal(&key);
    assert_has(&said, &["no state dict under net", "conv1.weight"]);
}

#[test]
fn a_card_says_from_which_file_the_weights_were_imported() {
    let folder = tempfile::tempdir().unwrap();
    let to = folder.path().join("run");
    let file = saved(&folder, encoder(&recipe("")));
    import(&order(&file, &to)).unwrap();
    let digest = blake3::hash(&fs::read(&file).unwrap()).to_hex();
    export(&parse(&to, &folder.path().join("out.pth"), "")).unwrap();
    let text = fs::read_to_string(folder.path().join("out.md")).unwrap();
    let said = format!("from imported weights: an encoder alone, from a local file (BLAKE3 `{digest}`)");
    assert!(
        text.contains(&said) && !text.contains("pretrained without labels"),
        "{text}"
    );
    let record = ImportRecord::of(&to).unwrap();
    assert!(record.summary[0].contains("heads are initialised"), "{record:?}");
}

#[test]
fn safetensors_whose_first_byte_is_that_of_a_pickle_are_imported() {
    let (output, _) = run(&recipe(""));
    let file = output.path().join("encoder.safetensors");
    exported(output.path(), &file, "encoder");
    let bytes = fs::read(&file).unwrap();
    let (length, rest) = bytes.split_first_chunk().unwrap();
    let (header, data) = rest.split_at(usize::from_le_bytes(*length));
    let mut header = header.to_vec();
    header.resize(header.len().next_multiple_of(256) + 0x80, b' ');
    fs::write(&file, [&header.len().to_le_bytes()[..], &header, data].concat()).unwrap();
    import(&order(&file, &output.path().join("imported"))).unwrap();
}

#[test]
fn a_safetensors_header_whose_sizes_overflow_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let size = u64::MAX / 8;
    let tensor =
        |i: u64| json!({ "dtype": "U8", "shape": [size], "data_offsets": [i * size, (i + 1) * size] });
    let header = serde_json::Value::from_iter((0..8).map(|i| (i.to_string(), tensor(i)))).to_string();
    let file = folder.path().join("huge.safetensors");
    fs::write(&file, [&header.len().to_le_bytes(), header.as_bytes()].concat()).unwrap();
    let said = refusal(&order(&file, &folder.path().join("run")));
    assert_has(&said, &["neither a file of torch.save nor safetensors"]);
}

#[test]
fn a_recipe_that_was_edited_in_an_export_or_a_manifest_is_refused() {
    let (output, snapshot) = run(&recipe(""));
    let tensors: Vec<_> = snapshot.tensors.into_iter().collect();
    let (folder, file) = (checkpoint::find(output.path()), output.path().join("edited.pth"));
    let original = checkpoint::manifest(&folder).unwrap();
    let damage = |manifest: &Manifest| {
        fs::write(folder.join(MANIFEST_FILE), json!(manifest).to_string()).unwrap();
        checkpoint::read(&folder).unwrap_err().to_string()
    };
    for (place, value, problem) in [
        ("/channels", json!(u32::MAX), "channels = 4294967295 must lie"),
        ("/world", json!(0), "world = 0 must lie"),
        ("/pixels", json!(0), "pixels = 0 must lie"),
        ("/steps", json!(0), "steps = 0 must lie"),
        ("/batch", json!(2), "batch = 2 must be a multiple"),
        ("/batch", json!(u32::MAX), "batch = 4294967295 must be a multiple"),
        ("/augment/crop_area", json!([0.5, 0.2]), "runs backwards"),
    ] {
        let mut recipe = json!(original.recipe);
        *recipe.pointer_mut(place).unwrap() = value;
        let about = json!({ "recipe_json": recipe.to_string(), "step": "7", "n_samples": "100" });
        pth::write(
            File::create(&file).unwrap(),
            "archive",
            &tensors,
            &about.to_string(),
        )
        .unwrap();
        let mut order = order(&file, &output.path().join("imported"));
        order.sets.clear();
        let said = refusal(&order);
        assert!(said.contains(problem), "{said}");

        let mut manifest = original.clone();
        manifest.recipe = serde_json::from_value(recipe).unwrap();
        assert!(damage(&manifest).contains("its recipe was changed"), "{place}");
        manifest.recipe_digest = manifest.recipe.digest();
        assert!(damage(&manifest).contains(problem), "{place}");
    }
}
