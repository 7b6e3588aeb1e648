//! A table of requests and facts, with the keys that m2t decides for them.

use super::*;
use crate::recipe::Base;
use crate::recipe::facts::Weights;
use crate::recipe::facts::{DataFacts, DeviceFacts, EarlierRun, HeldOut, Pretrained, Processor};
use crate::recipe::gpu_memory::GpuStep;
use crate::recipe::{Framing, OptimizerKind, TeacherCost, TeacherFacts, TeacherView, presets, resume};

/// Each row has a command, the facts, and keys of the result. A command is a preset, `automatic` or `-`, then values of
/// `--set` and `--world=N`. Facts are a number of images, `apart` or `within` for the held-out ones, a machine, `init`,
/// and `teacher`. `wide` gives each image three tiles, `384px` and `518px` are the teacher's size, and `file` makes it a file of features.
const TABLE: &str = "
automatic | 48 apart laptop | pixels=96 batch=16 world=1 epochs=100 warmup_epochs=10 loss=infonce_student lr256=0.012 augment.hue=0.1
automatic loss=distance | 3409 laptop | optimizer=muon lr256=0.06 encoder_lr_share=0.1 projector_lr_share=0.0 augment.hue=0.1
automatic loss=byol | 3409 laptop | optimizer=muon lr256=0.06 encoder_lr_share=0.1 augment.grayscale_p=0.2
automatic loss=distance optimizer=sgd | 3409 laptop | lr256=4.0 encoder_lr_share=0.1
automatic loss=distance arch=resnet50 | 3409 laptop | optimizer=sgd lr256=4.0
automatic loss=distance optimizer=muon steps=40000 | 3409 laptop | lr256=0.004 encoder_lr_share=1.0
automatic | 9469 laptop 20m | pixels=64 views.small_pixels=32
automatic | 9469 laptop 8h | pixels=96
automatic | 9469 laptop 24h | pixels=128
automatic | 9469 laptop 72h | pixels=224
automatic | 9469 server 20m | pixels=96
automatic | 9469 gpus 20m | pixels=224
automatic loss=dino | 9469 laptop | pixels=96
automatic | 3409 laptop | views.small=4 views.small_pixels=48 views.cutout=0 views.blur_p=0.0
automatic arch=vit_tiny pixels=224 | 3409 gpus | views.small=4 views.small_pixels=96 views.blur_p=0.5
automatic loss=distance | 3409 laptop | views.small=0
automatic loss=infonce | 3409 laptop | views.small=0
automatic loss=infonce_student | 3409 laptop init | views.small=0
automatic | 1281167 apart gpus | views.small=0
automatic views.small=0 optimizer=adamw | 3409 laptop | views.small=0 lr256=0.0015 temperature=0.1
automatic augment.crop_area=[0.8,1] | 3409 laptop | views.small=0
automatic views.cutout=1 | 3409 laptop | views.small=0 views.cutout_pixels=96
automatic pixels=224 views.small=1 views.small_crop_area=[0.01,0.1] | 3409 laptop | images.reduce_to=1152
mulan_resnet50 pixels=128 | 3409 | views.small_pixels=48 views.cutout_pixels=128
automatic lr256=0.4 | 3409 laptop | loss=infonce_student optimizer=muon
automatic lr256=0.001 | 3409 laptop | loss=infonce_student optimizer=muon
automatic optimizer=lars parameter_momentum=0.5 | 3409 laptop | loss=infonce_student
automatic optimizer=sgd | 3409 laptop | loss=infonce_student lr256=0.04
automatic teacher_norm=batch | 3409 laptop | loss=byol
automatic | 48 within laptop | run.evaluate=light run.evaluate_on=. run.evaluate_every=5 threads_per_device=2
automatic loss=distance pixels=64 optimizer=sgd | 50000 laptop | epochs=3 warmup_epochs=1 run.evaluate=off augment.crop_area=[0.2,1.0] dtype=float32
automatic steps=40000 | 50000 laptop | loss=infonce_student batch=128 weight_decay=0.05 augment.grayscale_p=0.2
automatic steps=40000 loss=distance | 50000 laptop | lr256=0.15 weight_decay=0.0005 warmup_epochs=5 initial_blocks=random
automatic batch=99 epochs=30 | 3409 server | world=3 pixels=128 dtype=bfloat16 warmup_epochs=3 run.loader_threads=4
automatic optimizer=adamw | 3409 laptop | loss=infonce_student lr256=0.004 projector_lr_share=1.0 parameter_momentum=0.0 augment.hue=0.1
automatic loss=infonce | 3409 laptop | optimizer=adamw weight_decay=0.05 encoder_lr_share=1.0 parameter_momentum=0.918
automatic optimizer=adamw loss=distance | 3409 laptop | loss=momentum2_teacher lr256=0.0015 encoder_lr_share=1.0
automatic | 3409 laptop | optimizer=muon lr256=0.006 projector_lr_share=0.2 momentum=0.9 weight_decay=0.05
automatic steps=100 | 3409 laptop | optimizer=muon lr256=0.004
automatic batch=8 pixels=64 | 3409 laptop | optimizer=adamw projector_lr_share=1.0
automatic pixels=32 | 50000 laptop | optimizer=muon
automatic | 3409 gpus | optimizer=muon
automatic arch=vit_tiny | 3409 laptop | pixels=128 drop_tokens=[0.85,0.75] views.small_pixels=64 augment.blur_p=[0.0,0.0]
automatic arch=vit_tiny | 3409 laptop | optimizer=muon lr256=0.008 projector_lr_share=0.5 initial_filters=cosine temperature=0.1
automatic arch=vit_tiny | 3409 laptop | frozen_share=0.027
automatic arch=vit_small | 3409 laptop | frozen_share=0.014 optimizer=muon
automatic arch=vit_tiny initial_filters=random | 3409 laptop | frozen_share=0.0
automatic arch=vit_tiny drop_tokens=[0,0] | 3409 laptop | pixels=96 optimizer=adamw initial_filters=random temperature=0.2
automatic arch=vit_tiny pixels=128 | 3409 laptop | drop_tokens=[0.0,0.0] optimizer=adamw views.small_pixels=48
automatic arch=vit_tiny loss=infonce | 3409 laptop | pixels=96 drop_tokens=[0.0,0.0]
automatic arch=vit_tiny loss=byol | 3409 laptop | pixels=96 drop_tokens=[0.0,0.0]
automatic arch=vit_tiny | 3409 laptop teacher | pixels=96 drop_tokens=[0.0,0.0]
automatic arch=vit_tiny | 3409 server | drop_tokens=[0.0,0.0] optimizer=adamw
automatic arch=vit_tiny | 3409 gpus | drop_tokens=[0.0,0.0] optimizer=adamw
automatic arch=vit_tiny pixels=64 optimizer=muon | 3409 laptop | loss=infonce_student lr256=0.004
automatic | 3409 laptop teacher | optimizer=sgd
automatic optimizer=muon | 3409 laptop init | lr256=0.003 weight_decay=0.0
automatic optimizer=adamw | 3409 laptop init | lr256=0.003 weight_decay=0.0
automatic | 3409 laptop | initial_blocks=dirac initial_filters=cosine temperature=0.07
automatic initial_blocks=identity | 3409 laptop | initial_filters=random temperature=0.2 lr256=0.003 augment.crop_area=[0.2,1.0]
automatic arch=resnet50 | 3409 laptop | optimizer=adamw initial_blocks=identity initial_filters=random lr256=0.003
automatic arch=mobilenet_v3_small | 3409 laptop | initial_blocks=identity initial_filters=random
automatic loss=distance | 3409 laptop | initial_blocks=dirac initial_filters=cosine
automatic loss=infonce_student | 3409 laptop init | initial_blocks=random initial_filters=random temperature=0.2
automatic steps=30000 | 3409 gpus | initial_blocks=random initial_filters=random
clothing_demo loss=infonce_student | 3409 laptop | initial_blocks=random initial_filters=random
automatic --world=3 | 3409 server | batch=63
automatic | 1281167 apart gpus | loss=momentum2_teacher arch=resnet50 pixels=224 batch=2048 world=32 lr256=0.05 reduction=float epochs=100
automatic run.loader_threads=3 | 3409 gpus | arch=resnet18 batch=1120 world=32 run.loader_threads=3
automatic | 3409 gpus | run.elastic=true
automatic | 3409 server | run.elastic=false
automatic run.deterministic=true | 3409 gpus | run.elastic=false
automatic teacher_statistics=local | 3409 gpus | run.elastic=false
demo | 3409 gpus | run.elastic=false
automatic steps=350 loss=infonce_student | 3409 laptop init | batch=32 optimizer=lars lr256=0.5657 encoder_lr_share=0.2
automatic loss=infonce_student | 3409 laptop init | encoder_statistics=matched parameter_momentum=0.0 augment.hue=0.02 augment.crop_area=[0.3,1.0]
automatic | 3409 apart laptop init | arch=resnet34 low_dim=128 epochs=1 warmup_epochs=0 encoder_lr_share=0.2
automatic steps=70 lr256=0.2 | 3409 laptop init | frozen_steps=10 lr256=0.2 optimizer=lars augment.crop_area=[0.5,1.0]
automatic | 3409 laptop init teacher | pixels=128
automatic arch=mobilenet_v3_large | 3409 laptop init teacher | pixels=160
automatic arch=mobilenet_v3_large | 3409 gpus init teacher | pixels=224 dtype=bfloat16
automatic arch=mobilenet_v3_large | 3409 server init teacher | dtype=float32
automatic arch=resnet50 | 3409 server | dtype=bfloat16
automatic | 3409 laptop | augment.windows=random
automatic | 3409 laptop init teacher | augment.windows=tiles
automatic | 3409 laptop init teacher file | augment.windows=whole
automatic augment.windows=none | 3409 laptop init teacher | augment.windows=none
- --world=2 | teacher | augment.windows=tiles
demo | 3409 teacher | augment.windows=none
demo augment.windows=random | 3409 teacher | augment.windows=tiles
automatic | 9000 apart server init teacher | epochs=6
automatic | 3000 apart wide server init teacher | epochs=18
automatic | 3000 apart wide gpus init teacher | epochs=300
automatic | 16 laptop init teacher 518px | distill.pixels=224
automatic | 3409 gpus init teacher 518px | distill.pixels=224
automatic pixels=448 | 3409 gpus init teacher 518px | distill.pixels=448
automatic distill.pixels=518 | 3409 laptop init teacher 518px | distill.pixels=518
demo | teacher 518px | distill.pixels=224
automatic | 500 laptop init teacher 384px | distill.pixels=384
automatic | 500 wide laptop init teacher 384px | distill.pixels=224
automatic | 500 laptop 5s init teacher 384px | distill.pixels=224
automatic | 3409 gpus init teacher 384px | distill.pixels=384
automatic epochs=3 | | arch=resnet50 batch=1024 warmup_epochs=1
demo | 4000 apart laptop | batch=64 world=4 threads_per_device=1 lr256=4.0
demo | 6 | batch=6 world=3
demo --world=2 | 7 | batch=6 world=2
clothing_demo epochs=3 | 48 within | batch=48 warmup_epochs=1 run.evaluate_on=.
clothing_demo run.evaluate=off | 48 within | run.evaluate_on=../val
8x_v100_100e steps=5 | 48 | batch=48 warmup_epochs=0.5
demo steps=1000 | init | arch=resnet34 frozen_steps=30 encoder_lr_share=0.0894 parameter_momentum=0.998
demo | init | encoder_lr_share=0.0632 parameter_momentum=0.999 warmup_epochs=1
demo | 6 init | batch=6 lr256=1.3064 frozen_steps=1 encoder_lr_share=0.2
demo | 4000 init | encoder_lr_share=0.127 parameter_momentum=0.996
demo optimizer=sgd arch=resnet50 | init | optimizer=sgd arch=resnet50 encoder_statistics=fixed
8x_v100_100e loss=infonce_student | | parameter_momentum=0.0
8x_v100_100e loss=infonce_student parameter_momentum=0.9 | | parameter_momentum=0.9
8x_v100_100e loss=infonce | | parameter_momentum=0.99
- --world=32 | | batch=4096 optimizer=lars
- --world=3 | | batch=384 optimizer=sgd
- --world=4 batch=64 | | batch=64
";

fn request(command: &str) -> Request {
    let mut words = command.split_whitespace();
    let name = words.next().unwrap();
    let world = words
        .clone()
        .find_map(|word| word.strip_prefix("--world=")?.parse().ok());
    let base = match name {
        "automatic" => Base::Automatic,
        "-" => Base::ByWorld(presets::for_world(world.unwrap())),
        preset => Base::Preset(preset.to_owned()),
    };
    let sets = words
        .filter(|word| !word.starts_with("--"))
        .map(str::to_owned)
        .collect();
    Request { base, sets, world }
}

fn facts(words: &str) -> Facts {
    let machine = |n_devices, n_cores, processor| {
        Some(DeviceFacts {
            n_machines: 1,
            n_devices,
            n_cores,
            processor,
            gpu_memory: None,
        })
    };
    let mut facts = Facts::default();
    for word in words.split_whitespace() {
        match word {
            "8h" => facts.time = Some(std::time::Duration::from_hours(8)),
            "24h" => facts.time = Some(std::time::Duration::from_hours(24)),
            "72h" => facts.time = Some(std::time::Duration::from_hours(72)),
            "20m" => facts.time = Some(std::time::Duration::from_mins(20)),
            "5s" => facts.time = Some(std::time::Duration::from_secs(5)),
            "apart" => facts.data.as_mut().unwrap().held_out = HeldOut::Apart(16),
            "within" => facts.data.as_mut().unwrap().held_out = HeldOut::WithinData,
            "wide" => {
                let data = facts.data.as_mut().unwrap();
                data.n_tiles = Some(3 * data.n_samples);
            }
            "file" => facts.teacher.as_mut().unwrap().view = TeacherView::None,
            "384px" | "518px" => {
                let teacher = facts.teacher.as_mut().unwrap();
                teacher.pixels = word[..3].parse().unwrap();
                teacher.cost.a_token = 25e6;
            }
            "laptop" => facts.devices = machine(1, 2, Processor::Cpu),
            "server" => facts.devices = machine(4, 8, Processor::CpuWithBfloat16),
            "gpus" => facts.devices = machine(32, 12, Processor::GpuWithBfloat16),
            "init" => {
                facts.weights = Some(Weights::New(Pretrained {
                    earlier: None,
                    sets: vec!["arch=resnet34".to_owned()],
                    ..Pretrained::default()
                }));
            }
            "teacher" => {
                facts.teacher = Some(TeacherFacts {
                    backbone: None,
                    source: "a/teacher".to_owned(),
                    digest: "0".repeat(64),
                    width: 384,
                    pixels: 224,
                    view: TeacherView::default(),
                    crop: Framing::USUAL.crop,
                    cost: TeacherCost {
                        patch: 14,
                        ..TeacherCost::default()
                    },
                    licence: String::new(),
                    warnings: Vec::new(),
                    reused_rows: None,
                });
            }
            n_samples => {
                facts.data = Some(DataFacts {
                    n_samples: n_samples.parse().unwrap(),
                    n_classes: 0,
                    side: Some(400),
                    n_tiles: None,
                    n_annotated: 0,
                    has_strips: false,
                    held_out: HeldOut::None,
                });
            }
        }
    }
    facts
}

#[test]
fn a_time_budget_decides_the_length_for_which_the_rates_are_chosen() {
    let recipe = |words| {
        decide(&request("automatic pixels=64"), &facts(words))
            .unwrap()
            .recipe
    };
    let n_steps = |words| recipe(words).plan(2_000).unwrap().schedule.total_steps;

    assert!(n_steps("2000 laptop 8h") > 3 * n_steps("2000 laptop"));
    assert_eq!(recipe("2000 laptop 5s"), recipe("2000 laptop"));

    let [hurried, usual] = ["9000 apart laptop 5s", "9000 apart laptop"].map(recipe);
    assert_eq!(hurried.training, usual.training);
    assert!(hurried.run.evaluate_every > usual.run.evaluate_every);
    assert!(usual.run.evaluate_student && !hurried.run.evaluate_student);
}

#[test]
fn decides_the_keys_of_the_table_and_a_repeated_command_keeps_them() {
    let mut wrong = Vec::new();
    for row in TABLE.trim().lines() {
        let columns: Vec<&str> = row.split('|').collect();
        let resolved = decide(&request(columns[0]), &facts(columns[1])).unwrap();
        for expected in columns[2].split_whitespace() {
            let (key, _) = expected.split_once('=').unwrap();
            let entry = resolved.entries.iter().find(|entry| entry.key == key).unwrap();
            let found = format!("{key}={}", entry.value).replace(['"', ' '], "");
            if found != expected {
                wrong.push(format!("{found} in {row}"));
            }
        }

        let stored = resolved.recipe;
        for command in [columns[0], "automatic"] {
            assert_eq!(
                resume(&stored, &request(command)).unwrap().recipe,
                stored,
                "{row}"
            );
        }
        let printed = Request {
            base: Base::of_recipe(&stored),
            ..request("automatic")
        };
        let again = decide(&printed, &Facts::default()).unwrap();
        again.refuse_idle_keys().unwrap();
        assert_eq!(again.recipe.keys(), stored.keys(), "{row}");
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn muon_is_left_out_where_it_would_not_fit_beside_the_batch() {
    let mut facts = facts("50000 gpus");
    let with_adamw = decide(&request("automatic optimizer=adamw"), &facts).unwrap();
    let needed = GpuStep::of(&with_adamw.recipe).bytes(64);

    for (memory, optimizer) in [(needed, OptimizerKind::AdamW), (2 * needed, OptimizerKind::Muon)] {
        facts.devices.as_mut().unwrap().gpu_memory = Some(memory);
        let training = decide(&request("automatic"), &facts).unwrap().recipe.training;
        assert_eq!((training.optimizer, training.batch_per_rank()), (optimizer, 64));
    }
}

#[test]
fn a_continued_run_chooses_its_rate_again_for_another_optimizer() {
    let mut facts = facts("3409 laptop");
    let earlier = decide(&request("automatic loss=distance optimizer=sgd"), &facts)
        .unwrap()
        .recipe;
    facts.weights = Some(Weights::New(Pretrained {
        earlier: Some(Box::new(EarlierRun {
            recipe: earlier.clone(),
            teacher: None,
            folder: None,
        })),
        ..Pretrained::default()
    }));

    let [same, other] = ["automatic optimizer=sgd", "automatic optimizer=adamw"]
        .map(|command| decide(&request(command), &facts).unwrap().recipe);
    assert_eq!(same.training.lr256.to_bits(), earlier.training.lr256.to_bits());
    assert!(earlier.peak_learning_rate() > 0.5 && other.peak_learning_rate() < 1e-3);
}

#[test]
fn a_run_keeps_the_keys_that_it_recorded_for_its_weights() {
    let mut facts = facts("4000");
    facts.weights = Some(Weights::Recorded(vec!["encoder_lr_share=0.0632".to_owned()]));
    let training = decide(&request("demo"), &facts).unwrap().recipe.training;
    assert_eq!(training.warm_start.encoder_lr_share.to_string(), "0.0632");
    assert_eq!(training.warm_start.frozen_steps, 0, "no rule adds to the record");

    facts.weights = Some(Weights::Recorded(vec!["nonsense".to_owned()]));
    let refusal = decide(&request("demo"), &facts).unwrap_err().to_string();
    assert!(
        refusal.starts_with("recorded in init.json: \"nonsense\""),
        "{refusal}"
    );
}

#[test]
fn tiles_are_refused_for_a_file_of_features() {
    let refusal = decide(&request("demo augment.windows=tiles"), &facts("teacher file")).unwrap_err();
    assert!(refusal.to_string().contains("a file of features"), "{refusal}");
}

#[test]
fn the_record_of_new_weights_has_the_values_in_use() {
    let resolved = decide(&request("demo lr256=0.3 arch=resnet50"), &facts("4000 init")).unwrap();
    for set in ["lr256=0.3", "arch=\"resnet50\"", "encoder_lr_share=0.127"] {
        assert!(
            resolved.for_weights.contains(&set.to_owned()),
            "{:?}",
            resolved.for_weights
        );
    }
    let mut later = facts("4000");
    later.weights = Some(Weights::Recorded(resolved.for_weights));
    assert_eq!(decide(&request("demo"), &later).unwrap().recipe, resolved.recipe);
}

#[test]
fn a_wrong_value_is_refused_whatever_the_facts() {
    let facts = facts("3409 within server init");
    for base in ["automatic", "clothing_demo"] {
        for set in [
            "batch=0",
            "world=0",
            "pixels=x",
            "channels=4000000000",
            "steps=0",
            "epochs=-1",
            "arch=vit",
        ] {
            let refusal = decide(&request(&format!("{base} {set}")), &facts).unwrap_err();
            assert!(
                refusal.to_string().starts_with(&format!("--set {set}: ")),
                "{refusal}"
            );
        }
    }
}

#[test]
fn sgd_needs_a_rate_for_a_program() {
    let decided = |keys: &str| {
        decide(
            &request(&format!("automatic loss=vicreg {keys}")),
            &facts("3409 laptop"),
        )
    };
    assert!(
        decided("optimizer=sgd")
            .unwrap_err()
            .to_string()
            .ends_with("give one with --lr")
    );
    assert_eq!(
        decided("optimizer=sgd lr256=0.01").unwrap().recipe.training.lr256,
        0.01
    );
}
