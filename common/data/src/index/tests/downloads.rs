//! Data sets as people download them: their parts, labels and held-out images.

use super::*;
use crate::fixtures::archives::{
    Files, ZipKind, gzip, meta_mat, named, put, put_all, tar, tars_of_folders, zip,
};
use crate::index::held_out;
use crate::tools::pack::{Pack, pack};

const VAL: [&str; 3] = [
    "ILSVRC2012_val_00000001.JPEG",
    "ILSVRC2012_val_00000002.JPEG",
    "ILSVRC2012_val_00000003.JPEG",
];
const LABELLED_VAL: &str =
    "n01/ILSVRC2012_val_00000002.JPEG n02/ILSVRC2012_val_00000001.JPEG n02/ILSVRC2012_val_00000003.JPEG";

fn paths(index: &Index) -> String {
    let paths: Vec<String> = index
        .entries()
        .map(|entry| entry.path().display().to_string())
        .collect();
    paths.join(" ")
}

fn held_out_of(data: &Path) -> Index {
    held_out::beside(&Index::read(data).unwrap(), &Cache::none()).unwrap()
}

/// The numbers of the classes are not in the order of their names.
fn devkit() -> Files {
    let data = "ILSVRC2012_devkit_t12/data";
    vec![
        (
            format!("{data}/ILSVRC2012_validation_ground_truth.txt"),
            b"1\n2\n1\n".to_vec(),
        ),
        (format!("{data}/meta.mat"), meta_mat(&["n02", "n01"])),
    ]
}

fn kaggle_table() -> (String, Vec<u8>) {
    let lines = [
        "ImageId,PredictionString",
        "ILSVRC2012_val_00000003,n02 1 2 3 4 n02 5 6 7 8",
        "ILSVRC2012_val_00000001,n02 1 2 3 4",
        "ILSVRC2012_val_00000002,n01 1 2 3 4",
    ];
    ("LOC_val_solution.csv".to_owned(), lines.join("\r\n").into())
}

#[test]
fn imagenet_is_read_as_downloaded_with_each_form_of_its_labels() {
    let compressed = vec![("ILSVRC2012_devkit_t12.tar.gz".to_owned(), gzip(&tar(&devkit())))];
    for labels in [compressed, devkit(), vec![kaggle_table()]] {
        let dir = tempfile::tempdir().unwrap();
        let kept = tempfile::tempdir().unwrap();
        let cache = Cache::exact(kept.path());
        let train = tar(&tars_of_folders(&named(&["n01/1.JPEG", "n02/2.JPEG"])));
        let train = put(dir.path(), "ILSVRC2012_img_train.tar", &train);
        let val = put(dir.path(), "ILSVRC2012_img_val.tar", &tar(&named(&VAL)));
        put(
            dir.path(),
            "ILSVRC2012_img_test_v10102019.tar",
            b"still downloading",
        );
        let unlabelled = Index::open(&val, &cache).unwrap();
        assert!(!unlabelled.has_labels() && notes(&unlabelled).contains("ILSVRC2012_devkit_t12.tar.gz"));

        put_all(dir.path(), &labels);
        assert_eq!(paths(&Index::open(&val, &cache).unwrap()), LABELLED_VAL);
        for data in [dir.path(), &train] {
            assert_eq!(paths(&Index::read(data).unwrap()), "n01/1.JPEG n02/2.JPEG");
            assert_eq!(paths(&held_out_of(data)), LABELLED_VAL);
        }
    }
}

#[test]
fn kaggles_imagenet_is_read_zipped_and_unpacked() {
    let mut files = named(&[
        "ILSVRC/Annotations/CLS-LOC/train/n01/1.xml",
        "ILSVRC/Annotations/CLS-LOC/val/1.xml",
    ]);
    for name in ["train/n01/1.JPEG", "train/n02/2.JPEG", "test/3.JPEG"]
        .map(String::from)
        .into_iter()
        .chain(VAL.map(|name| format!("val/{name}")))
    {
        files.push((format!("ILSVRC/Data/CLS-LOC/{name}"), name.into()));
    }
    files.push(kaggle_table());
    let dir = tempfile::tempdir().unwrap();
    let unpacked = put_all(&dir.path().join("unpacked"), &files);
    let zipped = put(dir.path(), "kaggle.zip", &zip(&files, ZipKind::Deflated));
    for top in [unpacked, zipped] {
        for data in [
            top.clone(),
            top.join("ILSVRC"),
            top.join("ILSVRC/Data/CLS-LOC/train"),
        ] {
            assert_eq!(paths(&Index::read(&data).unwrap()), "n01/1.JPEG n02/2.JPEG");
            let held_out = held_out_of(&data);
            assert_eq!(paths(&held_out), LABELLED_VAL);
            let mut bytes = Vec::new();
            held_out.read_file(Sample(0), &mut bytes).unwrap();
            assert!(bytes.ends_with(VAL[1].as_bytes()));
        }
    }
}

#[test]
fn tiny_imagenet_is_read_as_it_is() {
    let mut files = named(&[
        "train/a/images/1.JPEG",
        "train/b/images/2.JPEG",
        "val/images/val_0.JPEG",
        "val/images/val_1.JPEG",
        "test/images/test_0.JPEG",
    ]);
    files.push((
        "val/val_annotations.txt".to_owned(),
        b"val_0.JPEG\tb\t1\t2\t3\t4\nval_1.JPEG\ta\t1\t2\t3\t4\n".to_vec(),
    ));
    let dir = tempfile::tempdir().unwrap();
    for data in [
        put_all(&dir.path().join("set"), &files),
        put(dir.path(), "tiny-imagenet-200.zip", &zip(&files, ZipKind::Stored)),
    ] {
        assert_eq!(paths(&held_out_of(&data)), "a/val_1.JPEG b/val_0.JPEG");
        let alone = Index::read(&data.join("val/images")).unwrap();
        assert!(alone.has_labels() && notes(&alone).contains("val_annotations.txt"));
    }
}

#[test]
fn shards_have_the_classes_of_their_labels_and_none_without() {
    let shard = |classes: [&str; 2]| {
        let labels = [("0.cls", classes[0]), ("1.cls", classes[1])]
            .map(|(name, class)| (name.to_owned(), class.into()));
        tar(&[named(&["0.jpg", "0.json", "1.left.jpg"]), labels.to_vec()].concat())
    };
    let dir = tempfile::tempdir().unwrap();
    put(dir.path(), "wds/set-train-0000.tar", &shard(["7", "3"]));
    put(dir.path(), "wds/set-train-0001.tar", &shard(["7\n", "-1"]));
    put(dir.path(), "wds/set-validation-00.tar", &shard(["3", "7"]));
    for data in ["wds", "wds/set-train-{0000..0001}.tar"].map(|name| dir.path().join(name)) {
        let index = Index::read(&data).unwrap();
        assert_eq!(paths(&index), "1.left.jpg 3/1.left.jpg 7/0.jpg 7/0~2.jpg");
        assert_eq!(paths(&index.labelled()), "3/1.left.jpg 7/0.jpg 7/0~2.jpg");
        assert_eq!(paths(&held_out_of(&data)), "3/0.jpg 7/1.left.jpg");
    }
    let missing = Index::read(&dir.path().join("wds/set-train-{0000..0002}.tar")).unwrap_err();
    assert!(
        missing.to_string().contains("set-train-0002.tar does not exist"),
        "{missing}"
    );

    for (stem, image) in [("00000", "1.jpg"), ("00002", "2.jpg")] {
        put(dir.path(), &format!("scraped/{stem}.tar"), &tar(&named(&[image])));
        put(dir.path(), &format!("scraped/{stem}.parquet"), b"PAR1");
    }
    assert_eq!(
        paths(&Index::read(&dir.path().join("scraped")).unwrap()),
        "1.jpg 2.jpg"
    );
}

#[test]
fn a_name_that_comes_again_is_another_sample_in_a_shard_and_is_told_elsewhere() {
    let dir = tempfile::tempdir().unwrap();
    let sample = |key: &str, class: &str| {
        vec![
            (format!("{key}.cls"), class.into()),
            (format!("{key}.jpg"), Vec::new()),
        ]
    };
    let shard = put(
        dir.path(),
        "shard.tar",
        &tar(&[sample("a", "0"), sample("b", "0"), sample("a", "1")].concat()),
    );
    assert_eq!(paths(&Index::read(&shard).unwrap()), "0/a.jpg 0/b.jpg 1/a~2.jpg");
    let updated = Index::read(&put(
        dir.path(),
        "updated.tar",
        &tar(&named(&["a.jpg", "b.jpg", "a.jpg"])),
    ))
    .unwrap();
    assert!(updated.n_samples() == 2 && notes(&updated).contains("leaving out 1 image of updated.tar"));
}

#[test]
fn an_archive_beside_its_unpacked_images_is_named_and_not_read() {
    let names: Vec<String> = (0..9).map(|number| format!("a/{number}.jpg")).collect();
    let files = named(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let dir = tempfile::tempdir().unwrap();
    let archive = put(
        dir.path(),
        "backup.zip",
        &zip(&named(&["b/1.jpg"]), ZipKind::Stored),
    );
    let index = Index::read(&put_all(dir.path(), &files)).unwrap();
    assert!(index.n_samples() == 9 && notes(&index).contains("not read: backup.zip"));
    let twice = [
        dir.path().to_owned(),
        archive.clone(),
        archive,
        dir.path().join("a"),
    ];
    let all = Index::read(&m2t_bucket::data_paths::join(&twice)).unwrap();
    assert!(all.n_samples() == 10 && notes(&all).contains("overlap in 10 images"));
}

#[test]
fn images_that_are_trained_on_are_not_held_out_by_default() {
    let dir = folder(&["train/a/1.jpg", "train/b/2.jpg", "val/a/3.jpg", "val/b/4.jpg"]);
    let both = ["train", "val"].map(|name| dir.path().join(name));
    let train = Index::read(&m2t_bucket::data_paths::join(&both)).unwrap();
    assert_eq!(
        (train.n_samples(), held_out::usual_path(&train).unwrap()),
        (4, None)
    );
    let refused = held_out::beside(&train, &Cache::none()).unwrap_err();
    assert!(
        matches!(refused, held_out::HeldOutError::TrainedOn(_)),
        "{refused}"
    );
}

#[test]
fn an_archive_is_listed_once_until_it_changes() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::exact(&dir.path().join("cache"));
    let archive = put(
        dir.path(),
        "set.tar",
        &tar(&named(&["train/a/1.jpg", "val/a/2.jpg"])),
    );
    let first = Index::open(&archive, &cache).unwrap();
    let again = Opener::new(&cache).anew().open(&archive).unwrap();
    assert_eq!(
        (again.origin(), again.root(), again.notes()),
        (&IndexOrigin::Kept, first.root(), first.notes())
    );
    assert_eq!(held_out::usual_path(&again).unwrap(), Some(archive.join("val")));
    put(
        dir.path(),
        "set.tar",
        &tar(&named(&["train/a/3.jpg", "val/a/2.jpg"])),
    );
    assert_eq!(paths(&Index::open(&archive, &cache).unwrap()), "a/3.jpg");
}

#[test]
fn the_offered_command_converts_both_parts() {
    let dir = tempfile::tempdir().unwrap();
    let from = put(
        dir.path(),
        "it's $HOME/train.tgz",
        &gzip(&tar(&named(&["a/1.jpg", "b/2.jpg"]))),
    );
    put(
        dir.path(),
        "it's $HOME/val.tgz",
        &gzip(&tar(&named(&["a/3.jpg", "b/4.jpg"]))),
    );
    let Err(IndexError::NeedsPack { command, .. }) = Index::read(&from) else {
        panic!("it was not refused")
    };
    assert_eq!(
        shlex::split(&command).unwrap(),
        ["m2t", "data", "pack", from.to_str().unwrap(), "train-pack"]
    );
    let to = dir.path().join("pack");
    pack(
        &Pack {
            from,
            to: to.clone(),
            shard_size: None,
        },
        &|_, _| {},
    )
    .unwrap();
    assert_eq!(paths(&Index::read(&to).unwrap()), "a/1.jpg b/2.jpg");
    assert_eq!(paths(&held_out_of(&to)), "a/3.jpg b/4.jpg");
}
