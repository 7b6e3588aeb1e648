//! Which part of a file is taken, and under which names.

use super::*;

fn head() -> Tensors {
    Tensors::from([("weight".to_owned(), tensor(&[3, 4], 1))])
}

#[test]
fn finds_the_only_prefix_and_lists_what_is_outside_it() {
    for prefix in [
        "_orig_mod.",
        "module.",
        "backbone.",
        "module._orig_mod.model.trunk.",
        "0.",
    ] {
        let tensors = under(&[(prefix, &encoder(1)), ("projector.", &head())]);
        for bytes in [safetensors(&tensors), flat_pth(&tensors, "{}")] {
            let folder = Folder::new();
            let run = imported(&folder.write("file", bytes), &[]);
            run.assert_encoder(&encoder(1));
            run.assert_said(&format!("took the tensors with the prefix {prefix}"));
            run.assert_said("left out, because m2t does not need them: projector.weight [3, 4]");
        }
    }
}

#[test]
fn finds_the_only_key_in_nested_dicts() {
    let folder = Folder::new();
    let tensors = under(&[("module.", &encoder(1))]);
    let file = folder.write("file", nested_pth(&[&["state", "networks", "online"]], &tensors));
    for more in [&[][..], &["--key", "state"], &["--key", "state.networks.online"]] {
        let run = imported(&file, more);
        run.assert_encoder(&encoder(1));
        run.assert_said("under the key state.networks.online with the prefix module.");
    }
    assert_refused(
        &file,
        &["--key", "net"],
        "no state dict under net: it has state.networks.online",
    );
}

#[test]
fn lists_several_encoders_with_the_options_that_select_them() {
    let folder = Folder::new();
    let tensors = under(&[
        ("module.encoder_q.", &encoder(1)),
        ("module.encoder_k.", &encoder(2)),
    ]);
    let file = folder.write("moco", nested_pth(&[&["state_dict"]], &tensors));
    let listed = "--key state_dict --prefix module.encoder_k., --key state_dict --prefix module.encoder_q.";
    for more in [
        &[][..],
        &["--allow-missing", "--allow-extra"],
        &["--prefix", "module."],
    ] {
        assert_refused(&file, more, listed);
    }
    imported(&file, &["--key", "state_dict", "--prefix", "module.encoder_k."]).assert_encoder(&encoder(2));
    imported(&file, &["--prefix", "module.encoder_q"]).assert_encoder(&encoder(1));

    let file = folder.write("dino", nested_pth(&[&["student"], &["teacher"]], &encoder(1)));
    assert_refused(&file, &[], "--key student --prefix '', --key teacher --prefix ''");
    imported(&file, &["--key", "teacher", "--prefix", ""]).assert_encoder(&encoder(1));

    let tensors = under(&[("student.", &encoder(1)), ("teacher.", &encoder(2))]);
    let file = folder.write("pair", safetensors(&tensors));
    assert_refused(&file, &[], "--prefix student., --prefix teacher.");
}

#[test]
fn prefers_the_usual_key_and_names_the_others() {
    let folder = Folder::new();
    let file = folder.write("file", nested_pth(&[&["model_ema"], &["model"]], &encoder(1)));
    let run = imported(&file, &[]);
    run.assert_said("took the tensors under the key model\n");
    run.assert_said("selected by: --key model_ema");
}

#[test]
fn does_not_take_a_decoder_for_a_second_encoder() {
    let mut decoder = encoder(2);
    decoder.remove("conv1.weight");
    let tensors = under(&[("encoder.", &encoder(1)), ("decoder.", &decoder)]);
    let folder = Folder::new();
    imported(&folder.write("file", safetensors(&tensors)), &[]).assert_encoder(&encoder(1));
}

#[test]
fn no_option_imports_a_file_without_an_encoder() {
    let folder = Folder::new();
    let recipe = folder.write("recipe.json", serde_json::to_vec(&narrow(&[])).unwrap());
    let allowed = [
        "--recipe",
        recipe.to_str().unwrap(),
        "--allow-missing",
        "--allow-extra",
    ];
    let only = |keep: fn(&str) -> bool| encoder(1).into_iter().filter(|(name, _)| keep(name)).collect();
    for tensors in [
        Tensors::new(),
        head(),
        renamed(&encoder(1), |name| name.replace('.', "/")),
        only(|name| name.starts_with("conv1") || name.starts_with("layer1")),
        only(|name| !name.contains("conv")),
    ] {
        let file = folder.write("file", safetensors(&tensors));
        assert_refused(&file, &allowed, "of the encoder's 20 convolutions");
    }
    let all_but_stem = only(|name| name != "conv1.weight");
    let file = folder.write("file", safetensors(&under(&[("net.", &all_but_stem)])));
    let run = imported(&file, &allowed);
    run.assert_encoder(&all_but_stem);
    run.assert_said("the file lacks them: conv1.weight");
}

#[test]
fn ignores_wrappers_inside_names_unless_two_tensors_would_get_one_name() {
    let folder = Folder::new();
    let mut tensors = renamed(&encoder(1), |name| name.replace(".0.conv", ".0._orig_mod.conv"));
    imported(&folder.write("file", safetensors(&tensors)), &[]).assert_encoder(&encoder(1));
    tensors.insert("bn1._orig_mod.bias".to_owned(), tensor(&[2], 5));
    assert_refused(
        &folder.write("file", safetensors(&tensors)),
        &[],
        "bn1._orig_mod.bias [2]",
    );
}

#[test]
fn finds_numbered_parts_under_a_prefix() {
    let parts = [
        ("conv1", 0),
        ("bn1", 1),
        ("layer1", 4),
        ("layer2", 5),
        ("layer3", 6),
        ("layer4", 7),
    ];
    let parts = BTreeMap::from(parts);
    let tensors = renamed(&encoder(1), |name| {
        let (part, rest) = name.split_once('.').unwrap();
        format!("backbone.{}.{rest}", parts[part])
    });
    let folder = Folder::new();
    imported(&folder.write("file", safetensors(&tensors)), &[]).assert_encoder(&encoder(1));
}

fn in_transformers(name: &str) -> String {
    let before = |part: &str| part[part.len() - 1..].parse::<u32>().unwrap() - 1;
    let kind = |part: &str| {
        if part.starts_with(['c', '0']) {
            "convolution"
        } else {
            "normalization"
        }
    };
    let block = |stage, block| format!("encoder.stages.{}.layers.{block}", before(stage));
    match name.split('.').collect::<Vec<_>>()[..] {
        [part, tensor] => format!("embedder.embedder.{}.{tensor}", kind(part)),
        [stage, i, part, tensor] => format!(
            "{}.layer.{}.{}.{tensor}",
            block(stage, i),
            before(part),
            kind(part)
        ),
        [stage, i, _, part, tensor] => format!("{}.shortcut.{}.{tensor}", block(stage, i), kind(part)),
        _ => panic!("{name}"),
    }
}

#[test]
fn puts_each_tensor_of_transformers_in_its_place() {
    for arch in ["arch=resnet18", "arch=resnet101"] {
        let expected = encoder_of(&narrow(&[arch]), 1);
        for prefix in ["", "resnet."] {
            let tensors = under(&[
                (prefix, &renamed(&expected, in_transformers)),
                ("classifier.1.", &head()),
            ]);
            let folder = Folder::new();
            let run = imported(&folder.write("file", safetensors(&tensors)), &[]);
            run.assert_encoder(&expected);
            run.assert_said("does not need them: classifier.1.weight [3, 4]");
            run.assert_said("no config.json came with the weights");
        }
    }
}

#[test]
fn takes_both_published_networks_or_only_the_teachers_encoder() {
    let spec = spec(&narrow(&[]));
    let student = numbered(spec.layout.tensors(spec.layout.prefix()), 1);
    let teacher = numbered(spec.layout.tensors(spec.teacher), 2);
    let tensors = under(&[
        ("_orig_mod.module.student_encoder.", &student),
        ("_orig_mod.module.teacher_encoder.", &teacher),
    ]);
    let folder = Folder::new();
    let file = folder.write("file", nested_pth(&[&["model"]], &tensors));
    let both = imported(&file, &[]).state.tensors;
    for (name, tensor) in under(&[("student.", &student), ("teacher.", &teacher)]) {
        assert!(both[&name] == tensor, "{name}");
    }
    let run = imported(&file, &["--encoder-only"]);
    let mut of_encoder = teacher.clone();
    of_encoder.retain(|name, _| !name.starts_with("fc."));
    run.assert_encoder(&of_encoder);
    assert_ne!(run.state.tensors["teacher.fc.0.bias"], teacher["fc.0.bias"]);
}

#[test]
fn refuses_the_wider_padding_of_solo_learn_and_no_other_small_stem() {
    let folder = Folder::new();
    let small = encoder_of(&narrow(&["stem=small"]), 1);
    let head = numbered([("weight".to_owned(), vec![2, 16])], 1);
    let of_solo_learn = |encoder| {
        safetensors(&under(&[
            ("backbone.", encoder),
            ("classifier.", &head),
            ("projector.0.", &head),
        ]))
    };

    assert_refused(
        &folder.write("cifar", of_solo_learn(&small)),
        &[],
        "pads its first convolution by 2",
    );
    let usual = encoder(1);
    imported(&folder.write("imagenet", of_solo_learn(&usual)), &[]).assert_encoder(&usual);
    let own = under(&[("backbone.", &small), ("classifier.", &head)]);
    imported(&folder.write("own", safetensors(&own)), &[]).assert_encoder(&small);
}

#[test]
fn the_refusal_of_another_transformer_names_its_cause() {
    let folder = Folder::new();
    for (names, cause) in [
        (
            "module.patch_embed.proj.weight module.pos_embed",
            "without a class token",
        ),
        (
            "backbone.patch_embed.projection.weight backbone.cls_token",
            "mmpretrain",
        ),
        (
            "patch_embed.proj.weight cls_token fc_norm.weight",
            "fine-tuned MAE",
        ),
    ] {
        let tensors = numbered(names.split(' ').map(|name| (name.to_owned(), vec![1, 1, 64])), 1);
        assert_refused(&folder.write("file", flat_pth(&tensors, "{}")), &[], cause);
    }
}

#[test]
fn refuses_files_beyond_their_limits_without_reading_them() {
    let folder = Folder::new();
    let many = numbered((0..=100_000).map(|number| (number.to_string(), vec![0])), 1);
    assert_refused(
        &folder.write("many", safetensors(&many)),
        &[],
        "the limit is 100000",
    );

    folder.write("model/model.safetensors", safetensors(&encoder(1)));
    for (source, name, beginning, words) in [
        ("large.pth", "large.pth", "PK\x03\x04", "limit of 32.0 GiB"),
        (
            "film.pth",
            "film.pth",
            "RIFF",
            "is neither a file of torch.save nor safetensors",
        ),
        ("model", "model/config.json", "{", "limit of 16.0 MiB"),
    ] {
        let file = std::fs::File::options()
            .write(true)
            .open(folder.write(name, beginning));
        file.unwrap().set_len(33 << 30).unwrap();
        assert_refused(&folder.path(source), &[], words);
    }
}
