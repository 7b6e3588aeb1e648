//! Command lines on stored runs: what each decides or refuses. A run here is only the manifest of one checkpoint.

use clap::{Args, FromArgMatches};
use m2t_common::protocol::manifest::{FORMAT, FileEntry, Manifest, STATE_FILE};
use m2t_common::quality::MeasureLog;
use m2t_common::recipe::TeacherFacts;
use m2t_common::recipe::facts::{DataFacts, DeviceFacts, EarlierRun, HeldOut, Pretrained, Processor};
use m2t_common::{Recipe, Step, UsageError};
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::{SEAL, WeightsSource, begun_recipe};
use m2t_trainer_client::{NewImages, WeightsReader};

use crate::{Decided, RunRequest, Sources, StoredRun, Undecided};

/// Three steps per epoch.
const OWN: &str = "arch = 'resnet18'\nchannels = 4\nhidden_dim = 16\nlow_dim = 8\npixels = 16\nworld = 2\nbatch = 16\n\
    epochs = 10\nwarmup_epochs = 1";
const DATA: DataFacts = DataFacts {
    n_samples: 48,
    n_classes: 4,
    side: Some(40),
    n_tiles: None,
    held_out: HeldOut::WithinData,
    n_annotated: 0,
    has_strips: false,
};
const DEVICES: DeviceFacts = DeviceFacts {
    n_machines: 1,
    n_devices: 1,
    n_cores: 1,
    processor: Processor::Cpu,
    gpu_memory: None,
};
const BRANCH: &str = "--init @parent/checkpoints/step-000000012#branch -o @new";

/// A folder with `own.toml` and runs. In a command line, `@` stands for its path.
struct Desk(tempfile::TempDir);

impl Desk {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("own.toml"), OWN).unwrap();
        Self(folder)
    }

    /// Has the run `parent` of `own.toml` and these options.
    fn with_parent(options: &str) -> Self {
        let desk = Self::new();
        desk.store("parent", &format!("-f @own.toml {options}"));
        desk
    }

    /// Takes the steps of `m2t train` up to its decision.
    fn decide(&self, line: &str) -> Result<Decided, UsageError> {
        let line = line.replace('@', &format!("{}/", self.0.path().display()));
        let request = &parse(line.split_whitespace()).completed();
        let output = request.named_output()?.unwrap();
        let stored = StoredRun::read(&output)?.or_parent(request.branch())?;

        let mut undecided = Undecided::of(request, request.keys_on(request.base()?, &stored)?, &stored)?;
        undecided.choose_start(&Sources {
            request,
            reader: self,
            is_listed: true,
            other_data: None,
        })?;
        undecided.decide(Some(DATA), Some(DEVICES))
    }

    fn recipe(&self, line: &str) -> Recipe {
        let decided = self.decide(line);
        decided
            .unwrap_or_else(|error| panic!("{line}: {error}"))
            .resolved
            .recipe
    }

    fn assert_refused(&self, line: &str, words: &str) {
        let said = self.decide(line).err().expect(line).to_string();
        assert!(said.contains(words), "{line}: {said}");
    }

    /// Leaves the run of these options at step 12.
    fn store(&self, run: &str, options: &str) -> Recipe {
        let recipe = self.recipe(&format!("{options} -o @{run}"));
        let output = self.0.path().join(run);
        std::fs::create_dir(&output).unwrap();
        let draft = CheckpointFolder::of(&output).draft("new").unwrap();
        std::fs::write(draft.path().join(STATE_FILE), "").unwrap();

        let state = FileEntry {
            name: STATE_FILE.to_owned(),
            size: 0,
            blake3: String::new(),
        };
        let manifest = Manifest {
            format: FORMAT,
            step: Step(12),
            n_samples: DATA.n_samples,
            recipe_digest: recipe.digest(),
            recipe: recipe.clone(),
            state_digest: run.to_owned(),
            network_digests: None,
            files: vec![state],
            chain: None,
            origin: None,
            measures: MeasureLog::new(),
        };
        draft.commit(&manifest).unwrap();
        recipe
    }
}

impl WeightsReader for Desk {
    fn describe_weights(&self, source: &str) -> Result<Pretrained, UsageError> {
        let recipe = begun_recipe(WeightsSource::parse(source).location()).unwrap();
        let sets = recipe.model.encoder_sets();
        let earlier = EarlierRun {
            recipe,
            teacher: None,
            folder: None,
        };
        Ok(Pretrained {
            sets,
            earlier: source.ends_with("#continue").then(|| Box::new(earlier)),
            ..Pretrained::default()
        })
    }

    fn describe_teacher(&self, _: &str, _: Option<NewImages<'_>>) -> Result<TeacherFacts, UsageError> {
        Ok(super::teacher("0"))
    }
}

fn parse<'a>(words: impl Iterator<Item = &'a str>) -> RunRequest {
    let command = RunRequest::augment_args(clap::Command::new("m2t").no_binary_name(true));
    RunRequest::from_arg_matches(&command.try_get_matches_from(words).unwrap()).unwrap()
}

#[test]
fn a_request_passes_each_of_its_options_on() {
    let line = "--experiment demo --data a --data b --val c --output d --init e#continue --distill f --loss dino --batch-size 8 \
        --epochs 2 --lr 0.5 --seed 7 --set a=1 --set b=2 --extend --world 4 --start-devices 3 --min-devices 2 --elastic --mirror g";
    let mut passed = Vec::new();
    for (name, value) in parse(line.split_whitespace()).options() {
        passed.push(name.to_owned());
        passed.extend(value.map(|value| value.into_string().unwrap()));
    }
    assert_eq!(passed.join(" "), line);

    for option in ["--extend", "--start-devices=2", "--min-devices=2", "--mirror=g"] {
        let refusal = parse([option].into_iter()).refuse_options_of_start("m2t recipe");
        assert!(refusal.unwrap_err().to_string().contains("has no effect"));
    }
}

#[test]
fn an_automatic_run_continues_on_other_images_with_an_automatic_recipe() {
    let desk = Desk::with_parent("");
    desk.store("own", "-f automatic --set channels=4");
    let is_automatic = |options: &str| {
        let line = format!("--data other --init {}/{options}", desk.0.path().display());
        parse(line.split_whitespace()).completed().is_automatic()
    };

    assert!(is_automatic("own#continue"));
    for options in ["own", "own#continue --world 32", "parent#continue"] {
        assert!(!is_automatic(options), "{options}");
    }
}

#[test]
fn a_branch_may_not_change_its_state_or_its_batches() {
    let desk = Desk::with_parent("");
    let of_new_run = "arch=resnet34 channels=8 stem=small hidden_dim=8 low_dim=4 projector_layers=3 world=1 batch=32 kept_out=4 seed=9 \
        teacher_statistics=local frozen_share=0.5 initial_blocks=identity initial_filters=cosine dtype=float64 dtype=float16 \
        images.bands=[1] images.background=[0,0,0] images.reduce_to=64 images.integer_range=[0,9] images.float_range=[0,9]";
    for set in of_new_run.split_whitespace() {
        let (key, _) = set.split_once('=').unwrap();
        desk.assert_refused(
            &format!("{BRANCH} --set {set}"),
            &format!("cannot change `{key}`"),
        );
    }

    for (options, words) in [
        ("--set loss=infonce_student", "momentum teacher"),
        ("--set views.small=1 --set views.small_pixels=8", "kinds of views"),
        ("--loss dino", "cannot change `loss_options.n_prototypes`"),
        ("--epochs 4", "would end at step 12"),
        ("--set frozen_steps=20", "no effect after step 12"),
        ("--set encoder_statistics=matched", "no effect after step 12"),
        ("--distill @parent", "without --distill"),
    ] {
        desk.assert_refused(&format!("{BRANCH} {options}"), words);
    }
    desk.assert_refused("--init @own.toml#branch -o @new", "is no checkpoint");
    desk.assert_refused(&BRANCH.replace("12", "11"), "its run has those of the steps 12");
    desk.assert_refused(
        &BRANCH.replace("#branch", "#branch#random"),
        "without other options",
    );
}

#[test]
fn a_branch_records_each_key_that_it_changes() {
    for (parent, sets) in [
        (
            "",
            "lr256=0.01 epochs=12 lr_schedule=cosine pixels=24 dtype=bfloat16 reduction=float loss=infonce momentum=0.5 weight_decay=0.01 \
             clip_grad_norm=0.1 projector_lr_share=0.5 encoder_lr_share=0.5 parameter_momentum=0.5 final_parameter_momentum=0.5 \
             statistics_momentum=0.5 teacher_norm=batch augment.hue=0.05 augment.windows=random augment.mean=[0,0,0]",
        ),
        ("--set views.cutout=1", "views.cutout=2 views.hole_area=[0.1,0.2]"),
        (
            "--set optimizer=lars --set loss=infonce",
            "trust_coefficient=0.1 temperature=0.5 loss_sees=rank",
        ),
        (
            "--set lr_schedule=multistep --set milestones=[6]",
            "milestones=[8]",
        ),
        (
            "--loss vicreg --set arch=vit_tiny --set channels=64 --set pixels=32",
            "drop_path=0.1 loss_options.variance=1.5",
        ),
    ] {
        let desk = Desk::with_parent(parent);
        for set in sets.split_whitespace() {
            let decided = desk.decide(&format!("{BRANCH} --set {set}"));
            let point = decided
                .unwrap_or_else(|error| panic!("{set}: {error}"))
                .branch
                .unwrap()
                .point;
            let is_recorded = point
                .changed
                .iter()
                .any(|(key, ..)| set.starts_with(&format!("{key}=")));
            assert!(is_recorded && point.step == Step(12), "{set}: {point:?}");
        }
    }
}

#[test]
fn only_adamw_and_muon_can_take_over_each_others_buffers() {
    const OPTIMIZERS: [&str; 4] = ["sgd", "lars", "adamw", "muon"];
    let mut accepted = Vec::new();
    for from in OPTIMIZERS {
        let desk = Desk::with_parent(&format!("--set optimizer={from}"));
        for to in OPTIMIZERS.into_iter().filter(|to| *to != from) {
            match desk.decide(&format!("{BRANCH} --set optimizer={to}")) {
                Ok(_) => accepted.push((from, to)),
                Err(refusal) => assert!(refusal.to_string().contains("`optimizer`"), "{refusal}"),
            }
        }
    }
    assert_eq!(accepted, [("adamw", "muon"), ("muon", "adamw")]);
}

#[test]
fn a_shorter_branch_cools_down_from_the_rate_of_its_parent() {
    let desk = Desk::new();
    let long = desk.store("parent", "-f @own.toml").plan(48).unwrap().schedule;
    let branch = desk.decide(&format!("{BRANCH} --epochs 6")).unwrap();
    let short = branch.resolved.recipe.plan(48).unwrap().schedule;
    let short = short.stretched(&branch.branch.unwrap().point.inherited.stretches);

    assert_eq!(short.total_steps, 18);
    for (own, parents) in [(12, 12), (13, 15), (17, 27)] {
        assert_eq!(short.at(Step(own)), long.at(Step(parents)), "step {own}");
    }
}

#[test]
fn a_command_that_has_lost_a_key_does_not_return_the_run_with_it() {
    let desk = Desk::new();
    for (run, options) in [
        ("named", "-f @own.toml"),
        ("automatic", "-f automatic --data @ --epochs 9"),
    ] {
        let whole = format!("{options} --set weight_decay=0.03");
        let recipe = desk.store(run, &format!("{whole} --set run.loader_ahead=3"));
        std::fs::write(desk.0.path().join(run).join(SEAL), "").unwrap();

        desk.assert_refused(
            &format!("{options} -o @{run}"),
            "began with weight_decay = 0.03, which",
        );
        for repeated in [whole.as_str(), ""] {
            assert_eq!(
                desk.recipe(&format!("{repeated} -o @{run}")).keys(),
                recipe.keys()
            );
        }
    }

    // A key at its default need not be repeated.
    let recipe = desk.store("usual", "-f @own.toml --set momentum=0.9 --seed 0");
    assert_eq!(desk.recipe("-f @own.toml -o @usual").digest(), recipe.digest());
}

#[test]
fn a_continued_run_keeps_method_views_and_optimizer() {
    for sets in [
        "temperature=0.3 augment.hue=0.03",
        "loss=distance views.small=2 views.cutout=1 weight_decay=0.02",
    ] {
        let desk = Desk::new();
        let sets = sets.replace(' ', " --set ");
        let first = desk
            .store("first", &format!("-f automatic -b 8 --set {sets}"))
            .keys();
        let second = desk
            .recipe("-f automatic -b 8 --init @first#continue -o @new")
            .keys();

        let kept = [
            "loss",
            "temperature",
            "optimizer",
            "lr256",
            "weight_decay",
            "encoder_statistics",
            "pixels",
            "views.",
            "augment.",
        ];
        for (key, value) in first
            .iter()
            .filter(|(key, _)| kept.iter().any(|start| key.starts_with(start)))
        {
            assert_eq!(&second[key], value, "{key} after {sets}");
        }
        assert_ne!(first["seed"], second["seed"]);
        desk.assert_refused(
            "-f automatic --init @first#continue --loss vicreg -o @new",
            "select another method",
        );
    }
}

#[test]
fn keys_that_would_waste_a_new_run_are_refused() {
    let desk = Desk::with_parent("");
    std::fs::write(desk.0.path().join("warm.toml"), "encoder_statistics = 'fixed'").unwrap();
    for (options, words) in [
        ("-f @own.toml --set frozen_steps=30", "the run has only 30"),
        (
            "-f @own.toml --set adam_beta2=0.9",
            "adam_beta2 = 0.9 has no effect",
        ),
        ("-f @warm.toml", "give them with --init"),
    ] {
        desk.assert_refused(&format!("{options} -o @new"), words);
    }
    for options in [
        "-f @own.toml --set frozen_steps=29",
        "-f @own.toml --set encoder_statistics=fixed",
        "-f @warm.toml --init @parent",
    ] {
        desk.recipe(&format!("{options} -o @new"));
    }
}

#[test]
fn a_preset_reports_the_keys_that_gave_way_unless_it_is_resumed() {
    let desk = Desk::new();
    let options = "-f clothing_demo --epochs 3";
    let said = desk
        .decide(&format!("{options} -o @run"))
        .unwrap()
        .adjustments()
        .join("\n");
    for line in [
        "batch = 48 (follows the 48 images)",
        "warmup_epochs = 1 (follows epochs = 3)",
        "run.evaluate_on = \".\" (there are no held-out images",
    ] {
        assert!(said.contains(line), "{line:?} is not in {said}");
    }

    desk.store("run", options);
    assert!(
        desk.decide(&format!("{options} -o @run"))
            .unwrap()
            .adjustments()
            .is_empty()
    );
}
