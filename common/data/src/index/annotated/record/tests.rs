//! A run's labels after its data have changed, and in packs.

use std::fs;
use std::path::PathBuf;

use m2t_common::recipe::resolve::{RecipeSource, resolve};
use png::{BitDepth, ColorType};

use super::*;
use crate::base::cache::Cache;
use crate::fixtures::archives::put;
use crate::fixtures::{gradient, png};
use crate::index::Opener;
use crate::index::run_lists::{BoundData, annotations_name, inventory, inventory_name};
use crate::tools::check::check;
use crate::tools::pack::unpack::unpack;
use crate::tools::pack::{Choice, Pack, pack_reading};

/// For each split, the content and the class map of each image.
type Labels = [Vec<(Vec<u8>, Vec<u16>)>; 2];

#[derive(Clone, Copy, Debug)]
enum Form {
    Masks,
    Yolo,
}

/// A folder `set` with six training images, of which four have labels, and three held-out ones.
struct Run {
    folder: tempfile::TempDir,
    form: Form,
    recipe: Recipe,
}

impl Run {
    fn new(form: Form) -> Self {
        let run = Self {
            folder: tempfile::tempdir().unwrap(),
            form,
            recipe: resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap(),
        };
        for (split, n_images, n_labels, shade) in [("train", 6u8, 4, 0), ("val", 3, 3, 50)] {
            for number in 0..n_images {
                let image = png(
                    (16, 12),
                    ColorType::Rgb,
                    BitDepth::Eight,
                    &gradient(16, 12, shade + u32::from(number)),
                );
                put(&run.path("set"), &format!("{split}/images/{number}.png"), &image);
            }
            (0..n_labels).for_each(|number| run.label(split, number, 2 + number));
        }
        run
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn file_of(&self, split: &str, number: u8) -> String {
        match self.form {
            Form::Masks => format!("set/{split}/masks/{number}.png"),
            Form::Yolo => format!("set/{split}/labels/{number}.txt"),
        }
    }

    /// Gives the first `n_rows` of an image a class.
    fn label(&self, split: &str, number: u8, n_rows: u8) {
        let height = f64::from(n_rows) / 12.0;
        let cells = Vec::from_iter((0..16 * 12).map(|cell| u8::from(cell / 16 < n_rows)));
        let content = match self.form {
            Form::Masks => png((16, 12), ColorType::Grayscale, BitDepth::Eight, &cells),
            Form::Yolo => format!("0 0.5 {} 1 {height}\n", height / 2.0).into_bytes(),
        };
        put(self.folder.path(), &self.file_of(split, number), &content);
    }

    /// Stores the lists of a run on `data`, and returns its training images.
    fn begin(&self, data: &str) -> Index {
        let train = Index::read(&self.path(data)).unwrap();
        let found = Sampled::of_data(&self.path(data), &self.recipe, &train);
        let name = annotations_name(&train.facts(), &self.recipe);
        fs::write(self.path(&name), found.unwrap().unwrap().record.encode()).unwrap();
        fs::write(
            self.path(&inventory_name(&train.facts())),
            inventory(&train, &train),
        )
        .unwrap();
        train
    }

    fn resume(&self, data: &str, first: &Index) -> Labels {
        let bound = BoundData {
            info: &first.facts(),
            lists: self.folder.path(),
        };
        let train = Opener::new(&Cache::none()).open_for_run(&self.path(data), &self.recipe, Some(bound));
        labels(Sampled::of_run(&self.path(data), &self.recipe, &train.unwrap()))
    }

    fn labels_of(&self, data: &Path) -> Labels {
        labels(Sampled::of_data(data, &self.recipe, &Index::read(data).unwrap()))
    }

    fn pack(&self, from: &Path, choice: Choice<'_>) -> PathBuf {
        let what = Pack {
            from: from.to_owned(),
            to: self.path("pack"),
            shard_size: Some(500),
        };
        pack_reading(&what, choice, &|_, _| {}, &|_, _| {}).unwrap();
        what.to
    }
}

fn labels(found: Result<Option<Sampled>, IndexError>) -> Labels {
    let Sampled { record, images } = found.unwrap().unwrap();
    [0, 1].map(|split| {
        let read = |(sample, label): (u64, &Label)| {
            let mut bytes = Vec::new();
            let index = images[split].as_ref().unwrap();
            index.read_file(Sample(sample), &mut bytes).unwrap();
            (bytes, label.class_map())
        };
        (0..).zip(&record.splits[split]).map(read).collect()
    })
}

fn files(top: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut all = Vec::new();
    let mut pending = vec![top.to_owned()];
    while let Some(path) = pending.pop() {
        match path.read_dir() {
            Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) => all.push((
                path.strip_prefix(top).unwrap().to_owned(),
                fs::read(&path).unwrap(),
            )),
        }
    }
    all.sort();
    all
}

#[test]
fn labels_that_are_added_half_written_edited_or_deleted_change_nothing() {
    let events: [fn(&Run); 6] = [
        |_| {},
        |run| run.label("train", 4, 9),
        |run| fs::write(run.path(&run.file_of("val", 0)), "0 0.").unwrap(),
        |run| run.label("val", 1, 9),
        |run| fs::remove_file(run.path(&run.file_of("train", 2))).unwrap(),
        |run| {
            for split in ["train", "val"] {
                let folder = run.path(&run.file_of(split, 0)).with_file_name("");
                fs::remove_dir_all(&folder).unwrap();
                fs::create_dir(folder).unwrap();
            }
        },
    ];
    for (form, data) in [Form::Masks, Form::Yolo]
        .into_iter()
        .cartesian_product(["set", "set/train"])
    {
        for (number, event) in events.iter().enumerate() {
            let run = Run::new(form);
            let train = run.begin(data);
            let expected = run.labels_of(&run.path(data));
            assert_eq!(expected[1].len(), 3);

            event(&run);
            assert!(
                run.resume(data, &train) == expected,
                "{form:?}, {data}, event {number}"
            );
            let name = annotations_name(&train.facts(), &run.recipe);
            assert_eq!(
                run.path(&name).with_extension("noted").exists(),
                number > 0,
                "{form:?} {number}"
            );
        }
    }
}

#[test]
fn a_held_out_image_that_is_replaced_costs_only_its_label() {
    let run = Run::new(Form::Masks);
    let train = run.begin("set");
    let mut expected = run.resume("set", &train);

    let lost = fs::read(run.path("set/val/images/1.png")).unwrap();
    fs::copy(
        run.path("set/train/images/1.png"),
        run.path("set/val/images/1.png"),
    )
    .unwrap();
    expected[1].retain(|(image, _)| *image != lost);
    assert_eq!(expected[1].len(), 2);
    assert!(run.resume("set", &train) == expected);
}

#[test]
fn a_run_with_a_missing_or_damaged_record_ignores_late_labels() {
    for form in [Form::Masks, Form::Yolo] {
        let run = Run::new(form);
        let train = run.begin("set");
        let expected = run.resume("set", &train);

        let file = run.path(&annotations_name(&train.facts(), &run.recipe));
        let mut bytes = fs::read(&file).unwrap();
        *bytes.iter_mut().nth_back(5).unwrap() ^= 1;
        assert!(Record::decode(&bytes).is_none());
        fs::write(file, bytes).unwrap();

        run.label("train", 4, 9);
        assert!(run.resume("set", &train) == expected, "{form:?}");
    }
}

#[test]
fn a_copy_without_annotations_follows_the_record() {
    let run = Run::new(Form::Masks);
    fs::remove_dir_all(run.path("set/val")).unwrap();
    let train = run.begin("set");

    let choice = Choice {
        leaves_out_masks: true,
        ..Choice::default()
    };
    let pack = run.pack(&run.path("set"), choice);
    assert!(!pack.join("annotations.m2t").exists());
    assert!(run.resume("pack", &train) == run.resume("set", &train));
}

#[test]
fn a_pack_has_the_labels_of_its_folder_and_restores_it() {
    let commands = [
        ("set", "true"),
        ("set.tar", "tar cf set.tar set"),
        ("set.tgz", "tar czf set.tgz set"),
    ];
    for (form, (data, command)) in [Form::Masks, Form::Yolo].into_iter().cartesian_product(commands) {
        let run = Run::new(form);
        let mut shell = std::process::Command::new("sh");
        assert!(
            shell
                .args(["-c", command])
                .current_dir(&run.folder)
                .status()
                .unwrap()
                .success()
        );

        let pack = run.pack(&run.path(data), Choice::default());
        assert!(
            run.labels_of(&pack) == run.labels_of(&run.path("set")),
            "{form:?}, {data}"
        );
        unpack(&pack, &run.path("back"), &|_, _| {}).unwrap();
        assert!(
            files(&run.path("back")) == files(&run.path("set")),
            "{form:?}, {data}"
        );

        let before = files(&pack);
        assert!(files(&run.pack(&run.path(data), Choice::default())) == before);
    }
}

#[test]
fn a_pack_of_several_paths_has_their_labels() {
    let run = Run::new(Form::Masks);
    let data = m2t_bucket::data_paths::join(&[run.path("set/train"), run.path("set/val")]);
    let pack = run.pack(&data, Choice::default());
    assert!(run.labels_of(&pack) == run.labels_of(&data));
}

#[test]
fn a_pack_keeps_the_options_and_the_annotations_that_they_name() {
    for named in ["set/train/drawn", "drawn"] {
        let mut run = Run::new(Form::Masks);
        fs::remove_dir_all(run.path("set/val")).unwrap();
        fs::rename(run.path("set/train/masks"), run.path(named)).unwrap();
        let plain = run.recipe.clone();
        run.recipe.run.annotations = vec![run.path(named)];
        run.recipe.run.ignore_classes = vec!["1".to_owned()];

        let data = run.path("set/train");
        let options = run.recipe.run.annotation_options();
        let choice = Choice {
            annotations: Some(&options),
            ..Choice::default()
        };
        let pack = run.pack(&data, choice);
        assert_eq!(Index::read(&pack).unwrap().n_samples(), 6);

        let expected = run.labels_of(&data);
        assert!(expected[0][0].1.contains(&super::super::IGNORE));
        assert!(run.labels_of(&pack) == expected, "{named}");
        run.recipe = plain;
        assert!(run.labels_of(&pack) == expected, "{named}");

        unpack(&pack, &run.path("back"), &|_, _| {}).unwrap();
        assert!(files(&run.path("back/drawn")) == files(&run.path(named)));
    }
}

#[test]
fn a_damaged_annotation_in_a_pack_is_found() {
    let run = Run::new(Form::Yolo);
    let pack = run.pack(&run.path("set"), Choice::default());
    let damaged = || check(&Index::read(&pack).unwrap(), 1, &|| {}).unwrap().damaged;
    assert!(damaged().is_empty());

    let shard = pack.join("annotations.m2t/shard-00000.m2t");
    let mut bytes = fs::read(&shard).unwrap();
    let label = memchr::memmem::find(&bytes, b"0 0.5 ").unwrap();
    bytes[label] = b'1';
    fs::write(shard, bytes).unwrap();
    assert!(damaged()[0].path.ends_with("train/labels/0.txt"));
    assert!(unpack(&pack, &run.path("back"), &|_, _| {}).is_err());
}

#[test]
fn a_stored_record_and_a_stored_pack_of_version_1_have_their_labels() {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released/annotations-1");
    let run = Run::new(Form::Masks);
    let pack = stored.join("pack");
    let name = annotations_name(&Index::read(&pack).unwrap().facts(), &run.recipe);
    fs::copy(stored.join(&name), run.path(&name)).unwrap();

    let expected = run.labels_of(&pack);
    let n_cells = |map: &[u16]| map.iter().filter(|class| **class == 1).count() / SIDE;
    let n_rows = expected.iter().flatten().map(|(_, map)| n_cells(map)).sorted();
    assert_eq!(n_rows.collect_vec(), [37, 37, 56, 56, 75, 75, 93]);

    unpack(&pack, &run.path("back"), &|_, _| {}).unwrap();
    fs::remove_dir_all(run.path("back/val/masks")).unwrap();
    assert!(run.resume("back", &Index::read(&pack).unwrap()) == expected);
}
