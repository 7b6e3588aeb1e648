//! Content and metadata of exports, and refusals. `worker/trainer/tests/integration/libraries.rs` loads them in other libraries.

use std::collections::HashMap;
use std::os::unix::fs::symlink;

use m2t_common::Rank;
use m2t_encoder::state::State;
use m2t_torch::collective::SingleDevice;
use m2t_weights::export::ExportFormat;
use safetensors::SafeTensors;
use safetensors::tensor::TensorView;
use tch::Device;

use super::*;

/// Writes a run with one checkpoint, whose statistics differ by rank and network.
fn run(recipe: &Recipe) -> (TempDir, State) {
    let ranks = [Rank(0), Rank(1)];
    let mut state = State::initial(recipe, &m2t_encoder::state::spec(recipe), &ranks, Device::Cpu);
    state.step = Step(7);
    for (i, (_, mut vectors)) in state.statistics.local_vectors().into_iter().enumerate() {
        for (j, vector) in vectors.iter_mut().enumerate() {
            let _ = vector.fill_((10 * (i + 1) + j) as f64);
        }
    }
    let snapshot = state.snapshot(WORLD, &SingleDevice::default()).unwrap();
    (run_with(recipe, &snapshot), state)
}

fn order(run: &Path, to: &Path, side: ExportEncoder) -> Export {
    // The parser would refuse an empty name itself.
    let mut order: Export = parse(run, "any".as_ref(), &format!("--no-card --side {side}"));
    to.clone_into(&mut order.to);
    order
}

fn order_all(run: &Path, to: &Path) -> Export {
    parse(run, to, "--what all")
}

type Read = (BTreeMap<String, (Vec<usize>, Vec<f32>)>, HashMap<String, String>);

fn read(file: &Path) -> Read {
    let bytes = fs::read(file).unwrap();
    let (_, header) = SafeTensors::read_metadata(&bytes).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap().tensors();
    let of = |view: &TensorView<'_>| match view.dtype() {
        Dtype::F32 => view
            .data()
            .as_chunks()
            .0
            .iter()
            .map(|b| f32::from_le_bytes(*b))
            .collect(),
        Dtype::I64 => vec![i64::from_le_bytes(view.data().try_into().unwrap()) as f32],
        other => panic!("{other} in an export"),
    };
    let tensors = tensors
        .iter()
        .map(|(name, view)| (name.clone(), (view.shape().to_vec(), of(view))));
    (tensors.collect(), header.metadata().clone().unwrap())
}

#[test]
fn the_encoder_alone_goes_out_and_says_where_it_is_from() {
    let recipe = recipe("");
    let (output, state) = run(&recipe);
    let file = output.path().join("encoder.safetensors");
    let exported = export(&order(output.path(), &file, ExportEncoder::Teacher)).unwrap();
    let (tensors, about) = read(&file);
    // 20 convolutions, and 20 normalisations with weight, bias, mean, variance and count.
    assert_eq!(tensors.len(), 20 + 20 * 5);
    assert!(!tensors.keys().any(|name| name.starts_with("fc.")));
    assert_eq!(tensors["conv1.weight"].0, [8, 3, 7, 7]);
    let conv1 = Vec::<f32>::try_from(state.teacher.views[0].reshape([-1])).unwrap();
    assert_eq!(tensors["conv1.weight"].1, conv1);
    assert_eq!(tensors["layer1.0.bn1.num_batches_tracked"], (vec![], vec![7.0]));
    for (key, value) in [
        ("format", "pt"),
        ("arch", "resnet18"),
        ("side", "teacher"),
        ("names", "torchvision"),
        ("step", "7"),
        ("recipe", "custom"),
        ("recipe_digest", &recipe.digest().0),
        ("pixels", "32"),
        ("mean", "[0.485, 0.456, 0.406]"),
        ("std", "[0.229, 0.224, 0.225]"),
    ] {
        assert_eq!(about[key], value, "{key}");
    }
    assert_eq!(
        about["state_digest"],
        state.snapshot(WORLD, &SingleDevice::default()).unwrap().digest()
    );
    assert_has(&exported.summary, &["teacher's resnet18 at step 7, 120 tensors"]);
}

#[test]
fn statistics_are_those_of_the_side_and_of_rank_0() {
    let sides = [
        (ExportEncoder::Student, 10.0, 11.0),
        (ExportEncoder::Teacher, 12.0, 13.0),
    ];
    for (settings, (side, mean, var)) in itertools::iproduct!(["", "teacher_statistics = 'local'"], sides) {
        let (output, _) = run(&recipe(settings));
        let file = output.path().join("encoder.safetensors");
        export(&order(output.path(), &file, side)).unwrap();
        let (tensors, _) = read(&file);
        let of = |what: &str| tensors[&format!("layer4.1.bn2.{what}")].clone();
        let expected = |value| (vec![64], vec![value; 64]);
        assert_eq!(
            (of("running_mean"), of("running_var")),
            (expected(mean), expected(var)),
            "{settings} {side:?}"
        );
    }
}

#[test]
fn float64_goes_out_as_float32() {
    let (output, state) = run(&recipe("dtype = 'float64'"));
    let file = output.path().join("encoder.safetensors");
    export(&order(output.path(), &file, ExportEncoder::Student)).unwrap();
    let expected = state.student.views[0].to_kind(tch::Kind::Float).reshape([-1]);
    assert_eq!(
        read(&file).0["conv1.weight"].1,
        Vec::<f32>::try_from(expected).unwrap()
    );
}

#[test]
fn an_older_file_is_replaced_and_nothing_else_is() {
    let (output, _) = run(&recipe(""));
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let file = path("encoder.safetensors");
    export(&order(output.path(), &file, ExportEncoder::Student)).unwrap();
    export(&order(output.path(), &file, ExportEncoder::Teacher)).unwrap();
    assert_eq!(read(&file).0.len(), 120);
    let left: Vec<_> = fs::read_dir(folder.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(left, ["encoder.safetensors"], "nothing is left beside it");

    fs::create_dir(path("folder")).unwrap();
    symlink(&file, path("link")).unwrap();
    let checkpoint = output.path().join("checkpoints/step-000000007");
    for (to, words) in [
        (path("missing/encoder.safetensors"), "make it first"),
        (path("folder"), "is a folder"),
        (path("link"), "not a regular file"),
        (path(".."), "is not a file name"),
        (PathBuf::new(), "is not a file name"),
        (checkpoint.join("state.safetensors"), "write it elsewhere"),
        (PathBuf::from("/proc/encoder.safetensors"), "cannot write /proc/"),
    ] {
        let refused = export(&order(output.path(), &to, ExportEncoder::Teacher)).unwrap_err();
        assert!(refused.to_string().contains(words), "{}: {refused}", to.display());
    }
    checkpoint::read(&checkpoint).expect("the checkpoint is as it was");
}

#[test]
fn what_is_no_sound_checkpoint_is_refused_and_the_older_file_stays() {
    let (output, _) = run(&recipe(""));
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("encoder.safetensors");
    export(&order(output.path(), &file, ExportEncoder::Student)).unwrap();
    let old = fs::read(&file).unwrap();
    for nothing in [folder.path(), Path::new("/nowhere")] {
        let refused = export(&order(nothing, &file, ExportEncoder::Teacher)).unwrap_err();
        assert_has(&refused.to_string(), &["holds no checkpoint; give"]);
    }
    let state = output.path().join("checkpoints/step-000000007/state.safetensors");
    fs::write(&state, "damaged").unwrap();
    let refused =
        anyhow::Error::from(export(&order(output.path(), &file, ExportEncoder::Teacher)).unwrap_err());
    assert_has(
        &format!("{refused:#}"),
        &["step-000000007 is not a valid checkpoint"],
    );
    assert!(fs::read(&file).unwrap() == old);
}

#[test]
fn an_export_verifies_its_own_network_or_without_its_digest_everything() {
    let (output, _) = run(&recipe(""));
    let folder = output.path().join("checkpoints/step-000000007");
    let state = folder.join("state.safetensors");
    let whole = fs::read(&state).unwrap();
    let (header_size, header) = SafeTensors::read_metadata(&whole).unwrap();
    let exports_with_damage = |tensor: &str| {
        let mut bytes = whole.clone();
        if let Some(info) = header.info(tensor) {
            bytes[8 + header_size + info.data_offsets.0] ^= 1;
        }
        fs::write(&state, bytes).unwrap();
        let to = output.path().join("encoder.safetensors");
        [ExportEncoder::Teacher, ExportEncoder::Student]
            .map(|side| export(&order(output.path(), &to, side)).is_ok())
    };

    assert_eq!(exports_with_damage("teacher.conv1.weight"), [false, true]);
    assert_eq!(exports_with_damage("student.conv1.weight"), [true, false]);

    let mut manifest = checkpoint::manifest(&folder).unwrap();
    manifest.network_digests = None;
    fs::write(
        folder.join("manifest.json"),
        serde_json::to_vec(&manifest).unwrap(),
    )
    .unwrap();
    assert_eq!(exports_with_damage("student.conv1.weight"), [false, false]);
    assert_eq!(exports_with_damage("none"), [true, true]);
}

fn read_safetensors(file: &Path) -> BTreeMap<String, NamedBytes> {
    let bytes = fs::read(file).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap().tensors();
    let named = |(name, view): (String, TensorView<'_>)| (name, NamedBytes::from(view));
    tensors.into_iter().map(named).collect()
}

#[test]
fn the_ending_says_the_format_unless_a_word_does_and_both_hold_equal_tensors() {
    let (output, _) = run(&recipe(""));
    let path = |name: &str| output.path().join(name);
    export(&parse(output.path(), &path("a.safetensors"), "--no-card")).unwrap();
    let expected = read_safetensors(&path("a.safetensors"));
    for (name, format) in [
        ("a.pth", None),
        ("a.pt", None),
        ("a.pth.tar", None),
        ("a", Some(ExportFormat::Pth)),
        ("b.safetensors", Some(ExportFormat::Pth)),
    ] {
        let order = order(output.path(), &path(name), ExportEncoder::Teacher);
        export(&Export { format, ..order }).unwrap();
        assert!(read_pth(&path(name)) == expected, "{name}");
    }
    let refused = export(&order(output.path(), &path("a.h5"), ExportEncoder::Teacher)).unwrap_err();
    assert_has(&refused.to_string(), &["a.h5; end it in .safetensors or .pth"]);
}

#[test]
fn the_whole_state_goes_out_under_the_checkpoints_names() {
    for (settings, prefix) in [("", ""), ("teacher_statistics = \"local\"", "rank1.")] {
        let (output, state) = run(&recipe(settings));
        let snapshot = state.snapshot(WORLD, &SingleDevice::default()).unwrap();
        for (name, read) in [
            ("all.pth", read_pth as fn(&Path) -> _),
            ("all.safetensors", read_safetensors),
        ] {
            let file = output.path().join(name);
            let exported = export(&order_all(output.path(), &file)).unwrap();
            let found = read(&file);
            assert!(found == snapshot.tensors, "{name}");
            for part in ["student.fc.7.bias", "teacher.fc.3.bias", "momentum.conv1.weight"] {
                assert!(found.contains_key(part), "{part}");
            }
            assert!(found.contains_key(&format!("{prefix}teacher.bn1.running_var")));
            assert_has(
                &exported.summary,
                &["the whole state of a resnet18's run at step 7"],
            );
        }
        let side = parse(
            output.path(),
            &output.path().join("x.pth"),
            "--what all --side teacher",
        );
        let refused = export(&side).unwrap_err().to_string();
        assert!(refused.contains("leave out --side"), "{refused}");
    }
}

#[test]
fn the_card_tells_what_the_file_is_and_what_the_run_said_of_it() {
    let (output, state) = run(&recipe(""));
    let file = output.path().join("state.pth.tar");
    let card = output.path().join("state.md");
    let exported = export(&order_all(output.path(), &file)).unwrap();
    assert!(exported.summary.ends_with("state.md"), "{exported:?}");
    assert_has(&fs::read_to_string(&card).unwrap(), &["metrics were not beside"]);
    fs::write(
        output.path().join("metrics.jsonl"),
        "{\"step\":6,\"loss\":3.5}\n{\"step\":7,\"loss\":3.25,\"learning_rate\":0.05}\n{\"step\":8,\"loss\":3.0}\n{\"st",
    )
    .unwrap();
    let evaluation = |step: u64, top1: f64| {
        format!(
            r#"{{"step":{step},"epoch":0,"generation":1,"encoder":"teacher","method":"knn","top1":{top1},"top5":0.9,"n_correct":186,"n_correct5":335,"n_images":372,"n_memory":100,"seconds":1.0,"new":[]}}"#
        )
    };
    let evaluations = format!("{}\nnonsense\n{}\n", evaluation(3, 0.25), evaluation(7, 0.5));
    fs::write(output.path().join("evaluations.jsonl"), evaluations).unwrap();
    fs::write(
        output.path().join("recipe.json"),
        serde_json::to_vec(&recipe("")).unwrap(),
    )
    .unwrap();
    export(&order_all(output.path(), &file)).unwrap();
    let text = fs::read_to_string(&card).unwrap();
    let digest = state.snapshot(WORLD, &SingleDevice::default()).unwrap().digest();
    for said in [
        "# state.pth.tar",
        "torch.load(\"state.pth.tar\", weights_only=True)",
        "| loss | 7 | 3.250000 |",
        "| teacher, knn, top-1 | 7 | 50.00 % of 372 images (",
        "| step | 7 of 9 steps |",
        "| epochs | 0.58, of 12 steps each |",
        "| batch | 8 images: 2 ranks of 4 |",
        &digest,
        "\"hidden_dim\": 8",
        "[0.485, 0.456, 0.406]",
    ] {
        assert!(text.contains(said), "{said}: {text}");
    }
    assert!(!text.contains("3.0000"), "of a later step");
}

#[test]
fn each_export_of_a_folder_has_its_own_card() {
    let (output, _) = run(&recipe(""));
    for (name, card) in [
        ("encoder.pth", "encoder.md"),
        ("encoder.safetensors", "encoder.safetensors.md"),
        ("encoder.pth", "encoder.md"),
    ] {
        let with_card = parse(output.path(), &output.path().join(name), "");
        let exported = export(&with_card).unwrap();
        assert!(exported.summary.ends_with(card), "{exported:?}");
        let text = fs::read_to_string(output.path().join(card)).unwrap();
        assert!(text.contains(&format!("# {name}\n")), "{text}");
    }
}

#[test]
fn a_file_that_is_no_card_is_not_replaced_by_one() {
    let (output, _) = run(&recipe(""));
    let notes = output.path().join("encoder.md");
    fs::write(&notes, "my notes").unwrap();
    let file = output.path().join("encoder.pth");
    let with_card = parse(output.path(), &file, "");
    let refused = export(&with_card).unwrap_err().to_string();
    assert_has(&refused, &["encoder.md", "--no-card"]);
    assert!(!file.exists());
    export(&order(output.path(), &file, ExportEncoder::Teacher)).unwrap();
    assert_eq!(fs::read_to_string(&notes).unwrap(), "my notes");
}

#[test]
fn the_bound_on_a_checkpoint_is_tight_with_the_statistics_of_each_rank_in_float64() {
    let (output, _) = run(&recipe("dtype = 'float64'\nteacher_statistics = 'local'"));
    let (manifest, _) = checkpoint::read(&checkpoint::find(output.path())).unwrap();
    let (size, most) = (manifest.n_bytes(), manifest.recipe.most_state_bytes());
    assert!(size <= most && most < size + 200_000, "{size} of {most}");
}
