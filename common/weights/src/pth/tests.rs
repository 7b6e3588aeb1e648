//! PyTorch files: round trips, both formats, and refusals that neither panic nor take much memory.
//! `tests/export.rs` and `tests/import.rs` exchange files with PyTorch itself.

mod damaged;
mod made;

use std::io::Cursor;

use safetensors::Dtype;

use super::*;
use crate::snapshot::NamedBytes;
use made::Made;

/// Returns a tensor whose bytes count up, so that misplaced bytes show.
fn tensor(dtype: Dtype, shape: &[usize]) -> NamedBytes {
    let n = shape.iter().product::<usize>() * dtype.bitsize() / 8;
    NamedBytes {
        dtype,
        shape: shape.to_vec(),
        bytes: (0..n).map(|i| (i % 251) as u8).collect(),
    }
}

fn tensors() -> Vec<(String, NamedBytes)> {
    [
        ("conv1.weight", tensor(Dtype::F32, &[4, 3, 2, 2])),
        ("bn1.running_var", tensor(Dtype::F64, &[5])),
        ("bn1.num_batches_tracked", tensor(Dtype::I64, &[])),
        ("empty", tensor(Dtype::F32, &[0, 3])),
        ("größe", tensor(Dtype::F32, &[1])),
    ]
    .map(|(name, tensor)| (name.to_owned(), tensor))
    .into()
}

fn written() -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    write(&mut file, "encoder", &tensors(), "{}").unwrap();
    file.into_inner()
}

fn read(archive: &Archive) -> Vec<(String, NamedBytes)> {
    let entries = archive.root().entries().unwrap();
    entries
        .map(|(name, value)| (name.text().unwrap().to_owned(), value.tensor().unwrap()))
        .collect()
}

fn problem(bytes: Vec<u8>) -> PthProblem {
    Archive::parse(bytes).expect_err("it is refused")
}

#[test]
fn a_written_file_does_not_claim_the_layout_from_which_pytorch_calculates_offsets() {
    let zip = zip::ZipArchive::new(Cursor::new(written())).unwrap();
    assert!(zip.index_for_name("encoder/data.pkl").is_some());
    assert_eq!(zip.index_for_name("encoder/.format_version"), None);
}

#[test]
fn what_is_written_is_read_and_equal_tensors_make_equal_files() {
    let file = written();
    assert_eq!(file, written());
    assert_eq!(read(&Archive::parse(file).unwrap()), tensors());
}

#[test]
fn the_bytes_of_each_tensor_begin_at_a_multiple_of_64() {
    let archive = Archive::parse(written()).unwrap();
    let begins: Vec<usize> = archive
        .graph
        .storages
        .iter()
        .map(|storage| storage.range.start % 64)
        .collect();
    assert_eq!(begins, vec![0; tensors().len()]);
}

#[test]
fn the_stream_of_before_torch_1_6_is_read_with_strides_and_what_is_beside_the_tensors() {
    let archive = Archive::parse(Made::default().stream()).unwrap();
    let root = archive.root();
    assert_eq!(root.get("start_epoch").and_then(Node::number), Some(300));
    let model = root.get("model").unwrap();
    let expected = |values: &[f32]| values.iter().flat_map(|v| v.to_le_bytes()).collect::<Vec<u8>>();
    let plain = model.get("plain").unwrap().tensor().unwrap();
    assert_eq!(
        (plain.shape, plain.bytes),
        (vec![2, 3], expected(&[0.0, 1.0, 2.0, 3.0, 4.0, 5.0]))
    );
    // A transposed view, and a part of the same storage.
    let turned = model.get("turned").unwrap().tensor().unwrap();
    assert_eq!(
        (turned.shape, turned.bytes),
        (vec![3, 2], expected(&[0.0, 3.0, 1.0, 4.0, 2.0, 5.0]))
    );
    let part = model.get("part").unwrap().tensor().unwrap();
    assert_eq!((part.shape, part.bytes), (vec![2], expected(&[2.0, 5.0])));
    assert!(model.get("none").is_none());
    let (_, buffer) = root
        .get("optimizer")
        .unwrap()
        .get("state")
        .unwrap()
        .entries()
        .unwrap()
        .find(|(key, _)| key.number() == Some(0))
        .unwrap();
    assert!(buffer.get("momentum_buffer").unwrap().shape().is_some());
    assert_eq!(buffer.get("momentum_buffer").unwrap().shape(), Some(vec![2, 3]));
}

#[test]
fn other_objects_beside_the_weights_only_have_a_name_and_are_never_run() {
    let mark = std::env::temp_dir().join(format!("m2t-pth-{}", std::process::id()));
    let command = format!("touch {}", mark.display());
    for (module, name) in [
        ("os", "system"),
        ("posix", "system"),
        ("__builtin__", "eval"),
        ("torch", "load"),
        ("argparse", "Namespace"),
        ("numpy.core.multiarray", "scalar"),
    ] {
        let other = Made {
            call: Some((module, name, command.clone())),
            ..Made::default()
        };
        let archive = Archive::parse(other.stream()).unwrap();
        assert_eq!(
            archive.root().get("args").unwrap().kind(),
            format!("{module}.{name}")
        );
        assert!(
            archive
                .root()
                .get("model")
                .unwrap()
                .get("plain")
                .unwrap()
                .shape()
                .is_some()
        );
    }
    assert!(!mark.exists());
}

#[test]
fn later_protocols_are_read() {
    // pickle.dumps({"a": {1, 2}, "b": b"\xff", "c": 2 ** 70, "d": datetime.date(2026, 1, 2)}, protocol=4)
    let pickle = b"\x80\x04\x95K\0\0\0\0\0\0\0}\x94(\x8c\x01a\x94\x8f\x94(K\x01K\x02\x90\x8c\x01b\x94C\x01\xff\x94\x8c\x01c\x94\x8a\x09\0\0\0\0\0\0\0\0\x40\x8c\x01d\x94\x8c\x08datetime\x94\x8c\x04date\x94\x93\x94C\x04\x07\xea\x01\x02\x94\x85\x94R\x94u.";
    let archive = Archive::parse(zip(&[("a/data.pkl", pickle)])).unwrap();
    let kinds = ["a", "b", "c", "d"].map(|key| archive.root().get(key).unwrap().kind());
    assert_eq!(kinds, ["a list", "a text", "a number", "date"]);
}

#[test]
fn tensors_beyond_their_storage_are_refused() {
    for (offset, shape, stride) in [
        (1, vec![2, 3], vec![3, 1]),
        (0, vec![7], vec![1]),
        (0, vec![2, 3], vec![4, 1]),
        (6, vec![1], vec![1]),
        // A stride of 0 would turn one element into any number.
        (0, vec![i32::MAX], vec![0]),
        (0, vec![i32::MAX; 4], vec![1, 1, 1, 1]),
        (i32::MAX, vec![1], vec![1]),
    ] {
        let made = Made {
            tensor: (offset, shape.clone(), stride),
            ..Made::default()
        };
        assert!(
            matches!(problem(made.stream()), PthProblem::Beyond { .. }),
            "{shape:?}"
        );
    }
    for (offset, shape, stride) in [
        (-1, vec![1], vec![1]),
        (0, vec![-1], vec![1]),
        (0, vec![1], vec![]),
        (0, vec![1; 9], vec![1; 9]),
    ] {
        let made = Made {
            tensor: (offset, shape.clone(), stride),
            ..Made::default()
        };
        assert!(
            matches!(problem(made.stream()), PthProblem::Nonsense(_)),
            "{shape:?}"
        );
    }
}

#[test]
fn what_is_no_file_of_torch_save_is_said_to_be_what_it_is() {
    let tar = [vec![0; 257], b"ustar".to_vec(), vec![0; 300]].concat();
    for (bytes, expected) in [
        (Vec::new(), PthProblem::NotPyTorch),
        (b"hello".to_vec(), PthProblem::NotPyTorch),
        (b"\x80\x02}.".to_vec(), PthProblem::PlainPickle),
        (tar, PthProblem::Tar),
        (
            zip(&[("a/data.pkl", b"\x80\x02}."), ("a/constants.pkl", b"\x80\x02).")]),
            PthProblem::TorchScript,
        ),
        (
            zip(&[("a/b.txt", b"hello")]),
            PthProblem::NoRecord("data.pkl".to_owned()),
        ),
        (
            zip(&[("a/data.pkl", b"\x80\x02}."), ("a/byteorder", b"big")]),
            PthProblem::ByteOrder,
        ),
        (zip(&[("a/data.pkl", b"\x80\x06}.")]), PthProblem::Protocol(6)),
        (zip(&[("a/data.pkl", b"\x80\x02}")]), PthProblem::Cut),
        (zip(&[("a/data.pkl", b"\x80\x02\x97.")]), PthProblem::Opcode(0x97)),
        (
            zip(&[("a/data.pkl", b"\x80\x02h\x07.")]),
            PthProblem::Nonsense("it reads an unused index of its memo"),
        ),
    ] {
        assert_eq!(problem(bytes), expected);
    }
}

fn zip(records: &[(&str, &[u8])]) -> Vec<u8> {
    use std::io::Write;
    let mut zip = zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (name, bytes) in records {
        let plain =
            zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
        zip.start_file(*name, plain).unwrap();
        zip.write_all(bytes).unwrap();
    }
    zip.finish().unwrap().into_inner()
}

/// The first entry of its directory is as long as the zip64 records that PyTorch puts after the last.
#[test]
fn reads_a_file_whose_stem_has_21_characters() {
    let mut file = Cursor::new(Vec::new());
    write(&mut file, "checkpoint_epoch_1000", &tensors(), "{}").unwrap();
    let mut bytes = file.into_inner();

    let end = bytes.len() - 22;
    let zip64 = [&b"PK\x06\x06"[..], &[0; 52], b"PK\x06\x07", &[0; 16]].concat();
    bytes.splice(end..end, zip64);
    assert!(
        zip::ZipArchive::new(Cursor::new(&bytes)).is_err(),
        "the crate needs no help any more"
    );
    assert!(read(&Archive::parse(bytes).unwrap()) == tensors());
}
