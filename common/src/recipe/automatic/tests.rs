//! Tests of the automatic recipe.

use super::*;
use crate::network::Arch;
use crate::recipe::facts::{DataFacts, DeviceFacts, HeldOut, Pretrained, Processor, Weights};
use crate::recipe::resolve::{RecipeSource, resolve};
use crate::recipe::{
    Base, Dtype, EncoderStatistics, EvaluationMode, Facts, InitialBlocks, Length, Method, Recipe,
    RecipeError, Reduction, Request, decide,
};

/// The facts of a new run, side by side.
#[derive(Debug)]
struct Situation {
    n_samples: u64,
    side: u32,
    held_out: HeldOut,
    n_machines: u32,
    n_devices: u32,
    n_cores: u32,
    processor: Processor,
    pretrained: Option<Vec<String>>,
}

fn choose(situation: &Situation, sets: &[String]) -> Result<ResolvedRecipe, RecipeError> {
    let request = Request {
        base: Base::Automatic,
        sets: sets.to_vec(),
        world: None,
    };
    let weights = |sets| {
        Weights::New(Pretrained {
            earlier: None,
            sets,
            ..Pretrained::default()
        })
    };
    let facts = Facts {
        teacher: None,
        time: None,
        overflows_float16: false,
        data: Some(DataFacts {
            n_samples: situation.n_samples,
            n_classes: 0,
            side: Some(situation.side),
            n_tiles: None,
            n_annotated: 0,
            has_strips: false,
            held_out: situation.held_out,
        }),
        devices: Some(DeviceFacts {
            n_machines: situation.n_machines,
            n_devices: situation.n_devices,
            n_cores: situation.n_cores,
            processor: situation.processor,
            gpu_memory: None,
        }),
        weights: situation.pretrained.clone().map(weights),
    };
    decide(&request, &facts)
}

fn laptop(n_samples: u64) -> Situation {
    Situation {
        n_samples,
        side: 400,
        held_out: HeldOut::None,
        n_machines: 1,
        n_devices: 1,
        n_cores: 2,
        processor: Processor::Cpu,
        pretrained: None,
    }
}

fn chosen(situation: &Situation, sets: &str) -> Recipe {
    let sets: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
    let resolved = choose(situation, &sets).unwrap();
    let toml = &record(&resolved);
    let recorded = resolve(RecipeSource::Experiment { name: NAME, toml }, &[], None).unwrap();
    assert_eq!(recorded, resolved.recipe, "{toml}");
    recorded
}

#[test]
fn every_situation_gets_a_recipe_that_can_train() {
    let machines = [
        (Processor::Cpu, 1, 1),
        (Processor::CpuWithBfloat16, 24, 8),
        (Processor::Gpu, 3, 1),
        (Processor::Gpu, 128, 12),
    ];
    let mut keys = ["", "epochs=1", "steps=3", "batch=2"];
    for n_samples in [2, 3, 7, 50, 3409, 50_000, 1_281_167, 1 << 33] {
        for pretrained in [None, Some(vec!["arch=resnet50".to_owned()])] {
            for ((processor, n_devices, n_cores), sets) in machines.into_iter().zip(keys) {
                let situation = Situation {
                    processor,
                    n_devices,
                    n_cores,
                    pretrained: pretrained.clone(),
                    held_out: HeldOut::WithinData,
                    ..laptop(n_samples)
                };
                let recipe = chosen(&situation, sets);
                let schedule = recipe.plan(n_samples).unwrap().schedule;
                assert!(
                    2 * schedule.warmup_steps < schedule.total_steps,
                    "{situation:?} {sets}"
                );
                assert!(recipe.training.warm_start.frozen_steps < schedule.total_steps);
                assert!(recipe.training.world <= n_devices && recipe.peak_learning_rate() > 0.0);
            }
        }
        // So every machine meets every key, with few images and with many.
        keys.rotate_left(1);
    }
}

#[test]
fn the_choices_follow_data_and_devices() {
    let small = chosen(&laptop(50), "");
    assert_eq!(
        (small.model.arch, small.training.pixels, small.global_batch()),
        (Arch::Resnet18, 96, 16)
    );
    assert_eq!(
        (small.training.threads_per_device, small.run.evaluate),
        (2, EvaluationMode::Off)
    );
    let tiny_images = Situation {
        side: 32,
        processor: Processor::CpuWithBfloat16,
        held_out: HeldOut::Apart(10_000),
        ..laptop(50_000)
    };
    let recipe = chosen(&tiny_images, "");
    assert_eq!(
        (recipe.training.pixels, recipe.training.dtype),
        (32, Dtype::Bfloat16)
    );
    assert!(recipe.run.evaluate == EvaluationMode::Light && !recipe.run.evaluates_within_data());
    let cluster = Situation {
        processor: Processor::Gpu,
        n_devices: 32,
        ..laptop(1_281_167)
    };
    let large = chosen(&cluster, "");
    assert_eq!(
        (large.model.arch, large.training.pixels, large.training.world),
        (Arch::Resnet50, 224, 32)
    );
}

#[test]
fn a_day_on_a_gpu_without_bfloat16_needs_less_than_half_of_the_peak_of_a_t4() {
    // NVIDIA states 8.1 TFLOP/s in float32.
    const PEAK_MULTIPLY_ADDS: f64 = 8.1e12 / 2.0;
    let t4 = Situation {
        processor: Processor::Gpu,
        ..laptop(1_281_167)
    };
    let recipe = chosen(&t4, "loss=distance");
    let n_images = recipe.plan(t4.n_samples).unwrap().schedule.total_steps * recipe.global_batch();
    // torchvision states these multiply-adds for a pass at 224 pixels.
    let at_224 = match recipe.model.arch {
        Arch::Resnet18 => 1.81e9,
        Arch::Resnet50 => 4.09e9,
        other => panic!("{other:?} was chosen"),
    };
    let a_pass = at_224 * (f64::from(recipe.training.pixels) / 224.0).powi(2);
    // Each of two views passes through the teacher, and through the student forward and, at twice that cost, backward.
    let an_image = 2.0 * (1.0 + 1.0 + 2.0) * a_pass;
    let share = n_images as f64 * an_image / (24.0 * 3600.0 * PEAK_MULTIPLY_ADDS);
    assert!((0.25..0.5).contains(&share), "{share}");
}

#[test]
fn a_key_of_the_user_stays_and_the_others_follow_it() {
    let four = Situation {
        n_devices: 4,
        ..laptop(3409)
    };
    let odd = chosen(&four, "batch=99 epochs=30");
    assert_eq!(
        (
            odd.training.world,
            odd.training.batch_per_rank(),
            odd.training.warmup_epochs
        ),
        (3, 33, 3.0)
    );
    assert_eq!(chosen(&four, "world=3").global_batch(), 63);
    let epochs = |sets| match chosen(&laptop(3409), sets).training.length {
        Length::Epochs(epochs) => epochs,
        Length::Steps(_) => panic!("no steps were given"),
    };
    assert!(epochs("pixels=224") * 4 < epochs(""));
    assert_eq!(chosen(&four, "pixels=224").augment.blur_p, [1.0, 0.1]);
    let refusal = choose(&four, &["pixels=0".to_owned()]).unwrap_err().to_string();
    assert!(refusal.contains("--set pixels=0"), "{refusal}");
}

#[test]
fn only_a_short_run_with_small_ranks_weighs_the_batch_less() {
    for (sets, expected) in [
        ("steps=1000 batch=32 world=8", 0.25),
        ("steps=1000 batch=8", 0.25),
        ("steps=1000 batch=18 world=2", 1.0),
        ("steps=30000 batch=32 world=8", 1.0),
        ("steps=1000 batch=32 world=8 teacher_norm=batch", 1.0),
        ("steps=1000 batch=32 world=8 statistics_momentum=0.5", 0.5),
    ] {
        let recipe = chosen(&laptop(50_000), &format!("loss=distance {sets}"));
        let weight = recipe.training.statistics_momentum;
        assert!((weight - expected).abs() < 1e-12, "{sets}: {weight}");
    }
}

#[test]
fn warm_starts_tiny_ranks_and_long_runs_on_gpus_keep_the_published_method() {
    let gpu = Situation {
        processor: Processor::Gpu,
        ..laptop(50_000)
    };
    let warm = Situation {
        pretrained: Some(Vec::new()),
        ..laptop(50_000)
    };

    for (situation, sets, expected) in [
        (&gpu, "steps=29999", Method::InfonceStudent),
        (&gpu, "steps=30000", Method::Momentum2Teacher),
        (&laptop(50_000), "steps=30000", Method::InfonceStudent),
        (&laptop(50_000), "batch=32 world=8", Method::InfonceStudent),
        (&laptop(50_000), "batch=24 world=8", Method::Momentum2Teacher),
        (&warm, "steps=100", Method::Momentum2Teacher),
    ] {
        assert_eq!(
            chosen(situation, sets).training.loss,
            expected,
            "{situation:?} {sets}"
        );
    }

    let blocks = |situation, sets| chosen(situation, sets).training.initial_blocks;
    assert_eq!(blocks(&gpu, "steps=29999"), InitialBlocks::Dirac);
    assert_eq!(blocks(&gpu, "steps=30000"), InitialBlocks::Random);
}

#[test]
fn pretrained_weights_bring_their_network_and_keep_their_function() {
    let sets = ["arch=resnet34", "stem=small", "augment.mean=[0.5, 0.5, 0.5]"];
    let situation = Situation {
        pretrained: Some(sets.map(str::to_owned).into()),
        ..laptop(3409)
    };
    let recipe = chosen(&situation, "frozen_steps=7");
    assert_eq!(
        (recipe.model.arch, recipe.augment.mean),
        (Arch::Resnet34, [0.5; 3])
    );
    let warm_start = recipe.training.warm_start;
    assert_eq!(
        (warm_start.encoder_statistics, warm_start.frozen_steps),
        (EncoderStatistics::Fixed, 7)
    );

    let contrastive = chosen(&situation, "loss=infonce_student").training.warm_start;
    assert_eq!(contrastive.encoder_statistics, EncoderStatistics::Matched);
}

#[test]
fn gpus_get_bfloat16_if_they_have_it_and_float_sums_unless_the_run_is_deterministic() {
    for (processor, sets, dtype, reduction) in [
        (Processor::GpuWithBfloat16, "", Dtype::Bfloat16, Reduction::Float),
        (Processor::GpuWithFloat16, "", Dtype::Float16, Reduction::Float),
        (Processor::Gpu, "", Dtype::Float32, Reduction::Float),
        (
            Processor::Gpu,
            "run.deterministic=true",
            Dtype::Float32,
            Reduction::Exact32,
        ),
        (
            Processor::GpuWithBfloat16,
            "dtype=float32 reduction=exact",
            Dtype::Float32,
            Reduction::Exact,
        ),
    ] {
        let situation = Situation {
            processor,
            ..laptop(3409)
        };
        let recipe = chosen(&situation, sets);
        assert_eq!(
            (recipe.training.dtype, recipe.training.reduction),
            (dtype, reduction),
            "{sets}"
        );
        assert_eq!((recipe.run.loader_threads, recipe.faster_on_gpus()), (0, None));
    }
}

#[test]
fn gradients_cross_a_network_in_16_bits_unless_ranks_or_dtype_forbid_it() {
    for (n_machines, sets, reduction) in [
        (1, "", Reduction::Exact32),
        (2, "", Reduction::Exact16),
        (2, "world=256 batch=512", Reduction::Exact32),
        (2, "dtype=float64", Reduction::Exact),
    ] {
        let situation = Situation {
            n_machines,
            n_devices: 2,
            ..laptop(3409)
        };
        assert_eq!(chosen(&situation, sets).training.reduction, reduction, "{sets}");
    }
}

fn with_weights(arch: &str, n_samples: u64, side: u32) -> Situation {
    Situation {
        pretrained: Some(vec![format!("arch={arch}")]),
        side,
        held_out: HeldOut::Apart(n_samples / 2),
        ..laptop(n_samples)
    }
}

#[test]
fn pretrained_weights_get_their_size_before_epochs() {
    for (arch, n_samples, side, pixels, length) in [
        ("resnet18", 2556, 400, 224, Length::Epochs(2)),
        ("resnet18", 50_000, 400, 224, Length::Steps(87)),
        ("resnet18", 10_000, 32, 128, Length::Epochs(1)),
        ("resnet50", 2556, 400, 160, Length::Epochs(1)),
    ] {
        let recipe = chosen(&with_weights(arch, n_samples, side), "");
        let found = (
            recipe.training.pixels,
            recipe.training.length,
            recipe.run.weights_pixels,
        );
        assert_eq!(found, (pixels, length, 224), "{arch} {n_samples} {side}");
    }
}

#[test]
fn start_and_end_are_judged_on_all_images_and_others_only_within_15_percent() {
    for n_samples in [300, 2556, 10_000, 50_000, 1_281_167] {
        for (arch, side, sets) in [
            ("resnet18", 400, ""),
            ("resnet18", 400, "pixels=64"),
            ("resnet18", 32, ""),
            ("resnet50", 400, ""),
        ] {
            let warm = with_weights(arch, n_samples, side);
            let cold = Situation {
                pretrained: None,
                ..with_weights(arch, n_samples, side)
            };
            for situation in [warm, cold] {
                let recipe = chosen(&situation, sets);
                let plan = recipe.plan(n_samples).unwrap();
                let judging = recipe.judging_cost(&plan, [n_samples, n_samples / 2], side);
                let training = (plan.schedule.total_steps * recipe.global_batch()) as f64;
                let share = judging / (judging + training);
                let (run, n_steps) = (&recipe.run, plan.schedule.total_steps);
                let has_others = run.evaluate_every * plan.sampler.steps_per_epoch() < n_steps;
                assert!(share <= 0.15 || !has_others, "{share} for {situation:?} {sets}");
                assert_eq!(
                    [run.light_training_images, run.light_held_out_images],
                    [10_000, 2000]
                );
            }
        }
    }
}

#[test]
fn a_pretrained_vit_warms_up_at_a_large_batch_and_keeps_its_rate() {
    let situation = Situation {
        n_devices: 32,
        processor: Processor::GpuWithBfloat16,
        pretrained: Some(vec!["arch=vit_small".to_owned()]),
        ..laptop(200_000)
    };
    let chosen = |batch: u32| {
        choose(&situation, &[format!("batch={batch}"), "epochs=20".to_owned()])
            .unwrap()
            .recipe
            .training
    };

    assert_eq!([chosen(64).warmup_epochs, chosen(2048).warmup_epochs], [0.0, 2.0]);
    assert!((8.0 * chosen(2048).lr256 / 2.828e-3 - 1.0).abs() < 0.02);
}

#[test]
fn a_method_by_name_is_scaled_to_the_data_and_keeps_the_users_sizes() {
    let mut situation = laptop(5000);
    let small = chosen(&situation, "loss_function=dino").keys();
    assert_eq!(small["loss_options.n_prototypes"], 256);
    assert_eq!(small["loss_options.frozen_share"], 0.01);
    assert_eq!(small["loss_options.teacher_temperature"], 0.01);
    assert_eq!([&small["hidden_dim"], &small["views.small"]], [1024, 4]);
    assert_eq!(small["student_norm"], "synchronised");

    let given = chosen(&situation, "loss_function=dino loss_options.n_prototypes=4096");
    assert_eq!(given.keys()["loss_options.n_prototypes"], 4096);

    situation = laptop(1_281_167);
    situation.processor = Processor::Gpu;
    let large = chosen(&situation, "loss_function=dino steps=250000").keys();
    assert_eq!(large["loss_options.n_prototypes"], 65_536);
    assert_eq!([&large["hidden_dim"], &large["views.small"]], [2048, 6]);
    assert_eq!(large["parameter_momentum"], 0.996);
    assert_eq!(large["loss_options.teacher_temperature"], 0.04);
}

#[test]
fn published_methods_share_their_colours_and_first_weights() {
    let shared = |name: &str| {
        let mut keys = chosen(&laptop(5000), &format!("loss={name}")).keys();
        keys.retain(|key, _| key.starts_with("augment.") || key.starts_with("initial_"));
        keys
    };
    for method in Method::all().filter(|method| method.program().is_some()) {
        assert_eq!(shared(&method.name()), shared("infonce_student"), "{method}");
    }
}

#[test]
fn a_run_of_one_epoch_warms_up_for_a_tenth_of_its_steps() {
    for (length, n_steps) in [("epochs=1", 100), ("epochs=2", 200), ("steps=300", 30)] {
        let recipe = chosen(&laptop(64_000), &format!("batch=64 kept_out=0 {length}"));
        assert_eq!(
            recipe.plan(64_000).unwrap().schedule.warmup_steps,
            n_steps,
            "{length}"
        );
    }
}
