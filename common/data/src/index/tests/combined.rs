//! Which images an evaluation takes from paths, lists and `--val`, and under which classes.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;

use itertools::{Itertools, iproduct};
use m2t_bucket::data_paths::join;
use m2t_common::Recipe;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use proptest::prelude::*;

use super::*;
use crate::fixtures::archives::{named, put, tar};
use crate::index::held_out::{self, HeldOutError};
use crate::index::matching::Matching;
use crate::index::run_lists::{self, BoundData};

const N_CLASSES: usize = 4;

/// The class of each image, by the name of its file.
type Labelled = BTreeMap<String, String>;

/// A path of `--data` or `--val`, with images of one split of one data set.
#[derive(Clone, Debug)]
struct Given {
    set: &'static str,
    split: &'static str,
    /// Two bits per class, one for each of its images.
    chosen: u8,
    form: Form,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Form {
    Folder,
    List,
    /// Gives each image the class after that of its folder.
    ListWithClasses,
    /// Is called `val.txt`.
    HeldOutList,
}

impl Given {
    /// Returns the path of each image below its data set, and its class.
    fn lines(&self) -> Vec<(String, String)> {
        let Self { set, split, .. } = self;
        let shift = usize::from(self.form == Form::ListWithClasses);
        let chosen = (0..2 * N_CLASSES).filter(|n| self.form == Form::Folder || self.chosen >> n & 1 == 1);
        let line = |n: usize| {
            let path = format!("{split}/c{}/{set}-{split}-{n}.jpg", n / 2);
            (path, format!("c{}", (n / 2 + shift) % N_CLASSES))
        };
        chosen.map(line).collect()
    }

    fn images(&self) -> Labelled {
        let by_name = |(path, class): (String, String)| (path.rsplit('/').next().unwrap().to_owned(), class);
        self.lines().into_iter().map(by_name).collect()
    }

    /// Lists reach their images through a link.
    fn write(&self, top: &Path, number: usize) -> PathBuf {
        let line = |(path, class): (String, String)| {
            let class = if self.form == Form::ListWithClasses {
                &class[..]
            } else {
                ""
            };
            format!("{}/link-{}/{path} {class}\n", top.display(), self.set)
        };
        let name = match self.form {
            Form::Folder if self.split == "train" && number.is_multiple_of(2) => return top.join(self.set),
            Form::Folder => return top.join(self.set).join(self.split),
            Form::HeldOutList => "val",
            Form::List | Form::ListWithClasses => "some",
        };
        let text = String::from_iter(self.lines().into_iter().map(line));
        put(top, &format!("lists/{number}/{name}.txt"), text.as_bytes())
    }
}

fn any_given(forms: Vec<Form>, splits: Vec<&'static str>) -> impl Strategy<Value = Given> {
    // The folder of a single class would be no class. Nested choices are to be frequent.
    let has_classes = |chosen: &u8| {
        (0..N_CLASSES)
            .filter(|class| chosen >> (2 * class) & 3 > 0)
            .count()
            > 1
    };
    let chosen = prop_oneof![any::<u8>(), prop::sample::select(vec![0x05u8, 0x55, 0x5f, 0xff])];
    let parts = (
        prop::sample::select(vec!["a", "a", "b"]),
        prop::sample::select(splits),
        chosen.prop_filter("one class", has_classes),
        prop::sample::select(forms),
    );
    parts.prop_map(|(set, split, chosen, form)| Given {
        set,
        split,
        chosen,
        form,
    })
}

/// The plain model of paths that add and select.
fn combined(paths: &[&Given]) -> Labelled {
    let (folders, lists): (Vec<&Given>, Vec<&Given>) =
        paths.iter().copied().partition(|path| path.form == Form::Folder);
    let lies_in = |list: &Given, path: &Given| {
        list.images()
            .keys()
            .all(|image| path.images().contains_key(image))
    };
    let is_narrowed = |path: &Given| {
        let is_larger = |list: &Given| path.form == Form::Folder || list.images().len() < path.images().len();
        lists.iter().any(|list| lies_in(list, path) && is_larger(list))
    };

    let mut images = Labelled::new();
    for path in paths.iter().rev().filter(|path| !is_narrowed(path)) {
        images.extend(path.images());
    }
    if paths.iter().any(|path| is_narrowed(path)) {
        let stating = lists.iter().filter(|list| list.form == Form::ListWithClasses);
        for (image, class) in folders.iter().chain(stating).flat_map(|path| path.images()) {
            images.entry(image).and_modify(|own| *own = class);
        }
    }
    images
}

fn labelled(index: &Index) -> Labelled {
    let named = |sample: Sample| {
        let name = index.locate(sample).file_name().unwrap().display().to_string();
        (name, index.entry(sample).class_name.to_owned())
    };
    let images = Labelled::from_iter((0..index.n_samples()).map(Sample).map(named));
    assert_eq!(images.len() as u64, index.n_samples(), "an image counts twice");
    images
}

fn recipe(val: Option<&Path>) -> Recipe {
    let mut sets = vec!["run.evaluate=full".to_owned()];
    sets.extend(val.map(|val| format!("run.evaluate_on={val:?}")));
    resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap()
}

/// Returns the images that a run classifies.
fn tested(train: &Index, recipe: &Recipe) -> Result<Index, HeldOutError> {
    let held_out = held_out::of_run(recipe, train, &Cache::none())?;
    Matching::new(train, &held_out.ok_or(HeldOutError::NoLabels(PathBuf::new()))?).renumbered()
}

/// Creates the data sets `a` and `b`.
fn two_sets() -> tempfile::TempDir {
    let top = tempfile::tempdir().unwrap();
    for (set, split) in iproduct!(["a", "b"], ["train", "val"]) {
        for (path, _) in whole(set, split).lines() {
            put(&top.path().join(set), &path, b"7");
        }
    }
    for set in ["a", "b"] {
        symlink(set, top.path().join(format!("link-{set}"))).unwrap();
    }
    top
}

fn whole(set: &'static str, split: &'static str) -> Given {
    Given {
        set,
        split,
        chosen: u8::MAX,
        form: Form::Folder,
    }
}

/// The options of a command. The bits of `names` and `classes` choose the lines of such lists among what the paths have.
#[derive(Debug)]
struct Command {
    data: Vec<Given>,
    val: Option<Given>,
    names: Option<u16>,
    classes: Option<u8>,
}

impl Command {
    fn check(&self, top: &Path) {
        let is_held_out = |path: &&Given| path.form == Form::HeldOutList && self.val.is_none();
        let (held_out, trained): (Vec<&Given>, Vec<&Given>) = self.data.iter().partition(is_held_out);
        let mut paths = Vec::from_iter(self.data.iter().zip(0..).map(|(path, n)| path.write(top, n)));

        let mut train = combined(&trained);
        if let Some(bits) = self.names {
            let chosen = train
                .into_iter()
                .enumerate()
                .filter(|(n, _)| (bits | 1) >> (n % 16) & 1 == 1);
            train = chosen.map(|(_, image)| image).collect();
            paths.push(put(top, "names.txt", train.keys().join("\n").as_bytes()));
        }
        if let Some(bits) = self.classes {
            let classes = train.values().cloned().unique().enumerate();
            let classes =
                Vec::from_iter(classes.filter_map(|(n, class)| ((bits | 1) >> n & 1 == 1).then_some(class)));
            train.retain(|_, class| classes.contains(class));
            paths.insert(0, put(top, "test_classes.txt", classes.join("\n").as_bytes()));
        }
        train.retain(|image, _| !held_out.iter().any(|list| list.images().contains_key(image)));

        let recipe = recipe(self.val.as_ref().map(|val| val.write(top, 9)).as_deref());
        let opened = Opener::new(&Cache::none()).open_for_run(&join(&paths), &recipe, None);
        if train.is_empty() {
            return assert!(opened.unwrap_err().to_string().contains("none is left"));
        }
        let opened = opened.unwrap();
        assert_eq!(labelled(&opened), train);

        let is_known = |class: &String| train.values().contains(class);
        let mut val = match &self.val {
            Some(val) => val.images(),
            None if !held_out.is_empty() => combined(&held_out),
            // Without these conditions, the search for held-out images skips some with a warning.
            None if trained.iter().all(|path| path.split == "train")
                && (self.classes.is_some() || train.values().unique().count() == N_CLASSES) =>
            {
                trained
                    .iter()
                    .flat_map(|path| whole(path.set, "val").images())
                    .collect()
            }
            None => return,
        };
        let lacks_class = self.classes.is_none() && !val.values().all(is_known);
        val.retain(|_, class| is_known(class));
        let is_usable = !lacks_class && val.values().unique().count() > 1;

        match tested(&opened, &recipe) {
            Err(HeldOutError::Shifted { .. }) => assert!(
                !train.values().contains(&"c0".to_owned()) || !val.values().contains(&"c0".to_owned())
            ),
            found => assert_eq!(found.ok().as_ref().map(labelled), is_usable.then_some(val)),
        }
    }
}

#[test]
fn each_part_has_the_images_and_classes_of_a_plain_model_of_the_rule() {
    let top = two_sets();
    let adding = vec![Form::Folder, Form::List, Form::ListWithClasses];
    let all = [&adding[..], &[Form::HeldOutList]].concat();
    let parts = (
        any_given(adding.clone(), vec!["train"]),
        prop::collection::vec(any_given(all, vec!["train", "train", "val"]), 0..4),
        prop::option::of(any_given(adding, vec!["val"])),
        prop::option::weighted(0.3, any::<u16>()),
        prop::option::weighted(0.3, any::<u8>()),
    );
    let commands = parts.prop_map(|(first, mut data, val, names, classes)| {
        data.insert(data.len() / 2, first);
        Command {
            data,
            val,
            names,
            classes,
        }
    });
    proptest!(|(command in commands)| command.check(top.path()));
}

/// Writes a list of every `step`-th image in a split of the set `a`, with the number of its class.
fn numbered(top: &Path, split: &'static str, step: usize) -> PathBuf {
    let lines = whole("a", split).lines().into_iter().step_by(step);
    let text = String::from_iter(
        lines.map(|(path, class)| format!("{} {}\n", &path[split.len() + 1..], &class[1..])),
    );
    put(top, &format!("a/meta/{split}.txt"), text.as_bytes())
}

#[test]
fn numbered_lists_in_a_data_set_count_each_image_once() {
    let top = two_sets();
    let top = top.path();
    let val = numbered(top, "val", 1);
    let train = Index::read(&join(&[top.join("a"), numbered(top, "train", 2)])).unwrap();
    assert!(train.n_samples() == 4 && train.classes().eq(["0", "1", "2", "3"]));
    assert_eq!(labelled(&tested(&train, &recipe(None)).unwrap()).len(), 8);

    // The list reaches beyond the folder, so it adds to it.
    let more = format!(
        "{}{}/b/val/c0/b-val-0.jpg 0",
        fs::read_to_string(&val).unwrap(),
        top.display()
    );
    fs::write(&val, more).unwrap();
    let both = join(&[top.join("a/val"), val]);
    assert_eq!(labelled(&tested(&train, &recipe(Some(&both))).unwrap()).len(), 9);
}

#[test]
fn a_list_that_val_names_is_held_out() {
    let top = two_sets();
    let lists = ["train", "val"].map(|split| numbered(top.path(), split, 1));
    for val in [lists[1].as_path(), "val.txt".as_ref()] {
        let train = Opener::new(&Cache::none()).open_for_run(&join(&lists), &recipe(Some(val)), None);
        assert_eq!(train.unwrap().n_samples(), 8);
    }
}

#[test]
fn a_run_whose_lists_only_added_images_keeps_its_images() {
    let top = two_sets();
    let top = top.path();
    let [train, val] = ["train", "val"].map(|split| numbered(top, split, 2));
    let test = top.join("b/val");
    let cache = Cache::none();
    for (paths, named, n_images) in [
        (vec![top.join("a"), train.clone()], None, 8),
        (vec![val.clone(), top.join("a"), train.clone()], None, 8),
        (vec![val.clone(), train.clone()], Some(test.as_path()), 4),
        (vec![train, val], Some(test.as_path()), 4),
    ] {
        let data = join(&paths);
        let recipe = recipe(named);
        let adding = Opener::new(&cache).only_adding();
        let begun = adding.open_for_run(&data, &recipe, None).unwrap();
        let info = &begun.facts();
        let lists = tempfile::tempdir().unwrap();
        let lists = lists.path();
        put(lists, &run_lists::listing_name(info), &listing::encode(&begun));
        put(
            lists,
            &run_lists::inventory_name(info),
            &run_lists::inventory(&begun, &begun),
        );

        let open = |bound| Opener::new(&cache).open_for_run(&data, &recipe, bound).unwrap();
        let resumed = open(Some(BoundData { info, lists }));
        assert_eq!((resumed.facts(), resumed.n_samples()), (info.clone(), n_images));
        assert!(resumed.ignores_lists() || resumed.notes_on_late_files().next().is_some());
        assert_ne!(open(None).facts(), *info);
    }
}

/// Writes a shard with one image for each of the `labels`, and their `names`.
fn shard(folder: &Path, labels: std::ops::Range<u32>, names: &str) -> PathBuf {
    let sample = |n: u32| {
        [
            (format!("{n}.cls"), n.to_string().into_bytes()),
            (format!("{n}.jpg"), Vec::new()),
        ]
    };
    put(folder, "shard-000.tar", &tar(&labels.flat_map(sample).collect()));
    if !names.is_empty() {
        put(folder, "classnames.txt", names.replace(' ', "\n").as_bytes());
    }
    folder.to_owned()
}

#[test]
fn a_list_selects_classes_by_name_number_or_wordnet_id() {
    let top = tempfile::tempdir().unwrap();
    let top = top.path();
    let words = shard(&top.join("words/all"), 0..4, "ant bee cat dog");
    let numbers = shard(&top.join("numbers/all"), 0..1000, "");
    let select = |data: &Path, text: &str| {
        Index::read(&join(&[data.to_owned(), put(top, "list.txt", text.as_bytes())]))
    };

    for (data, text) in [
        (&words, "cat\nbee"),
        (&words, "\u{feff}\"bee\"\r\n\r\ncat,\r\n"),
        (&words, "1\n2\n1"),
        (&numbers, "n01443537 goldfish, Carassius auratus\nn01484850"),
    ] {
        let train = select(data, text).unwrap();
        let val = held_out::test_set(data, &train, &Cache::none()).unwrap();
        for part in [Matching::new(&train, &val).renumbered().unwrap(), train] {
            assert_eq!(
                labelled(&part)
                    .iter()
                    .map(|(image, class)| format!("{class}/{image}"))
                    .join(" "),
                "1/1.jpg 2/2.jpg"
            );
        }
    }
    let refusal = select(&words, "class\ncat\nbee").unwrap_err().to_string();
    assert!(refusal.contains("names \"class\", which"), "{refusal}");
}

#[test]
fn classes_that_are_shifted_by_one_are_refused_and_those_that_a_split_lacks_are_not() {
    let names = "ant bee cat dog eel fox";
    let titled = format!("Animals {names}");
    for (train, val, is_refused) in [
        ((0..6, ""), (1..7, ""), true),
        ((1..7, ""), (0..6, ""), true),
        ((0..6, &titled[..]), (0..6, names), true),
        ((0..6, names), (0..6, &titled[..]), true),
        ((1..7, ""), (1..7, ""), false),
        ((0..6, ""), (1..6, ""), false),
        ((0..5, names), (0..6, names), false),
        ((1..7, &titled[..]), (0..6, names), false),
    ] {
        let top = tempfile::tempdir().unwrap();
        let case = format!("{train:?} {val:?}");
        let train = Index::read(&shard(&top.path().join("train"), train.0, train.1)).unwrap();
        shard(&top.path().join("test"), val.0, val.1);
        match tested(&train, &recipe(None)) {
            Err(error) => assert!(
                is_refused && matches!(error, HeldOutError::Shifted { .. }),
                "{case}: {error}"
            ),
            Ok(_) => assert!(!is_refused, "{case}"),
        }
    }

    let top = tempfile::tempdir().unwrap();
    let read = |names| Index::read(&shard(&top.path().join("all"), 0..2, names));
    assert!(
        read("name ant bee")
            .unwrap_err()
            .to_string()
            .contains("begins with the title")
    );
    assert_eq!(read("label sticker").unwrap().n_classes(), 2);
}

#[test]
fn a_class_keeps_an_image_to_train_on_whichever_places_are_kept_out() {
    let files = [
        "a/1.jpg", "b/1.jpg", "b/2.jpg", "c/1.jpg", "c/2.jpg", "c/3.jpg", "d/1.jpg",
    ];
    let top = tempfile::tempdir().unwrap();
    let index = Index::read(&put(top.path(), "set.tar", &tar(&named(&files)))).unwrap();
    let n_trained_classes = |index: &Index, kept_out: &BTreeSet<Sample>| {
        let trained = (0..7).map(Sample).filter(|sample| !kept_out.contains(sample));
        trained.map(|sample| index.entry(sample).class).unique().count()
    };

    for places in (0..7).map(Sample).powerset().filter(|places| places.len() <= 3) {
        let kept_out = BTreeSet::from_iter(places);
        let spared = index.sparing_classes(&kept_out);
        let order = (0..7).map(|place| spared.unpicked(Sample(place)).0).collect_vec();
        assert_eq!(n_trained_classes(&spared, &kept_out), 4);
        assert!(order.iter().copied().sorted().eq(0..7));
        assert_eq!(order.is_sorted(), n_trained_classes(&index, &kept_out) == 4);
    }
}
