//! A teacher's features: in a file, for each tile, and in the caches that later runs use.

use m2t_common::recipe::TeacherView;

use super::*;

/// Writes `NAME.npy` with a row of two numbers for each of the `names`.
fn write_npy(fixture: &CommandFixture, name: &str, names: &[String], value: impl Fn(usize) -> f32) {
    let header = format!(
        "{{'descr': '<f4', 'fortran_order': False, 'shape': ({}, 2), }}\n",
        names.len()
    );
    let mut file = [
        &b"\x93NUMPY\x01\x00"[..],
        &(header.len() as u16).to_le_bytes(),
        header.as_bytes(),
    ]
    .concat();
    file.extend(
        (0..names.len())
            .flat_map(|row| [value(row), 1.0])
            .flat_map(f32::to_le_bytes),
    );
    fs::write(fixture.path(&format!("{name}.npy")), file).unwrap();
    fixture.write(&format!("{name}.files.txt"), &names.join("\r\n"));
}

fn of_teacher(fixture: &CommandFixture, run: &str) -> Vec<Value> {
    let lines = fixture.json(&format!("{run}/evaluations.jsonl"));
    let own = lines.iter().filter(|line| line["encoder"] == "frozen");
    own.map(|line| line["n_correct"].clone()).collect()
}

#[test]
fn a_file_of_features_and_the_cache_of_an_earlier_run_give_the_losses_of_the_model() {
    let fixture = with_teacher();
    fixture.write("set/train/grass/0.png", "no image");
    // The run's threads, because another number rounds differently.
    fixture.run(
        "m2t features vit --data set --all-images --threads 1 --to rows.safetensors",
        0,
    );
    let train =
        format!("M2T_CACHE=cache {TRAIN} --set steps=9 --set run.evaluate=full --set run.evaluate_every=9");
    let all = format!("{PASS} 141 images");
    fixture.expect(&format!("{train} --distill vit -o model"), 0, &all);

    let of_file = format!("{train} --distill rows.safetensors -o file");
    fixture.expect(&of_file, 0, " % by its file of features");
    assert_eq!(fixture.column("file", "loss"), fixture.column("model", "loss"));
    assert_eq!(of_teacher(&fixture, "file").len(), 2);
    assert_eq!(of_teacher(&fixture, "file"), of_teacher(&fixture, "model"));
    assert!(teachers_file(&fixture, "file").exists() && !fixture.path("file/features").exists());

    // A run stores whatever it computes, also of the held-out images.
    let said = fixture.run(&format!("{train} --distill vit -o cached"), 0);
    assert!(
        !said.contains(&all) && !fixture.path("cached/features").exists(),
        "{said}"
    );
    assert_eq!(fixture.digest("cached"), fixture.digest("model"));

    a_run_keeps_the_teacher_that_it_began_with(&fixture, &format!("{train} -o model"));
}

/// `train` repeats the finished run `model` without naming its teacher `vit`.
fn a_run_keeps_the_teacher_that_it_began_with(fixture: &CommandFixture, train: &str) {
    // A teacher's digest is a stored format.
    let distill = fixture.newest("model").recipe.training.distill.unwrap();
    assert_eq!(
        distill.digest,
        "f3c9082b9918ffba8f07c4f00cb3b508f7e15f12cdde4406576a83cfc6186d2f"
    );
    assert_eq!((distill.view, distill.crop), (TeacherView::Squeezed, 1.0));

    let copy = teachers_file(fixture, "model");
    fs::remove_file(&copy).unwrap();
    fixture.run(train, 0);
    assert!(copy.exists());

    write_vit(fixture, "other", 1);
    fixture.expect(&format!("{train} --distill other"), 2, "began with --distill");
    write_vit(fixture, "vit", 1);
    fixture.expect(train, 0, "that run keeps the old teacher");
    fs::write(copy, "damaged").unwrap();
    fixture.expect(train, 2, "is no longer the teacher that the recipe names");
}

#[test]
fn a_run_and_its_export_are_the_same_teacher() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    fixture.write("small.toml", &TINY.replace("low_dim = 8\n", ""));
    fixture.run("m2t export run --to run.safetensors", 0);

    let [of_run, of_export] = ["run", "run.safetensors"].map(|teacher| {
        let recipe = fixture.run(&format!("m2t recipe -f small.toml --distill {teacher}"), 0);
        assert!(recipe.contains("\nlow_dim = 64 "), "{recipe}");
        let line = recipe.lines().find(|line| line.starts_with("digest = "));
        line.expect(&recipe).to_owned()
    });
    assert_eq!(of_run, of_export);
}

#[test]
fn rows_that_are_missing_doubled_or_not_finite_are_refused_by_name() {
    let fixture = with_teacher();
    let found = fixture.run("find ./set/train -name *.jpg", 0);
    let names = Vec::from_iter(found.lines().map(str::to_owned));
    let seventh = names[7].trim_start_matches("./set/train/");
    let number = |row| row as f32;
    write_npy(&fixture, "lacking", &[&names[..7], &names[8..]].concat(), number);
    write_npy(&fixture, "doubled", &[&names[..], &names[7..8]].concat(), number);
    write_npy(&fixture, "nan", &names, |row| {
        if row == 7 { f32::NAN } else { number(row) }
    });
    write_npy(&fixture, "equal", &names, |_| 1.0);
    write_npy(&fixture, "cut", &names, number);
    let whole = fs::read(fixture.path("cut.npy")).unwrap();
    fs::write(fixture.path("cut.npy"), &whole[..whole.len() - 1]).unwrap();
    fs::write(fixture.path("nameless.npy"), whole).unwrap();
    for (file, reason) in [
        ("lacking", &*format!("such as {seventh}; add their features")),
        ("doubled", &format!("several rows for set/train/{seventh};")),
        ("nan", &format!("not finite for set/train/{seventh};")),
        ("equal", "the same features for all images"),
        ("cut", "ends too early"),
        ("nameless", "nameless.files.txt"),
    ] {
        let line =
            format!("m2t train set -d cpu:1 --listen 127.0.0.1:0 --output refused --distill {file}.npy");
        let said = fixture.run(&line, 2);
        assert!(said.contains(reason) && said.lines().count() == 1, "{said}");
        assert!(!fixture.path("refused").exists());
    }

    write_npy(&fixture, "all", &names, number);
    let train = format!("{TRAIN} --distill all.npy --set steps=1 --set run.evaluate=full -o part");
    let line = format!("{train} --set distill.patch_share=0.5");
    fixture.expect(&line, 2, "needs a teacher with a feature map");

    // Without the held-out images, only the teacher's accuracy is missing.
    fixture.run(&train, 0);
    assert_eq!(fixture.newest("part").recipe.model.low_dim, 2);
    assert!(of_teacher(&fixture, "part").is_empty() && !fixture.json("part/evaluations.jsonl").is_empty());
}

/// Replaces the training images by 48 rows and columns of one to four squares in unrelated colours, which are 120 squares.
fn write_strips(fixture: &CommandFixture) {
    const SIDE: usize = 24;
    fs::remove_dir_all(fixture.path("set")).unwrap();
    fs::create_dir_all(fixture.path("set/train")).unwrap();

    let mut random = RandomStream::new("strips", &[]);
    for number in 0..48 {
        let colours = Vec::from_iter((0..=number % 4).map(|_| random.bits().to_le_bytes()));
        let length = SIDE * colours.len();
        let [width, height] = if number < 24 {
            [length, SIDE]
        } else {
            [SIDE, length]
        };

        let mut bytes = format!("P6 {width} {height} 255\n").into_bytes();
        for pixel in 0..width * height {
            bytes.extend(&colours[pixel % width / SIDE + pixel / width / SIDE][..3]);
        }
        fs::write(fixture.path(&format!("set/train/{number}.ppm")), bytes).unwrap();
    }
}

#[test]
fn a_target_describes_the_tile_that_its_view_shows() {
    let fixture = with_teacher();
    write_strips(&fixture);
    let keys = "--distill vit --set steps=40 --set world=1 --set batch=32 --set optimizer=adamw --set lr256=0.1 \
                --set augment.windows=random --set images.reduce_to=12 --set run.checkpoint_every=0 --set run.measured_images=0 \
                --set augment.jitter_p=0 --set augment.grayscale_p=0 --set augment.solarize_p=[0,0]";
    fixture.run(&format!("{TRAIN} {keys} -o run"), 0);

    // Chance is 2.
    let loss = fixture.column("run", "loss")[30..].iter().sum::<f64>() / 10.0;
    assert!(loss < 0.8, "{loss}");
}
