//! Measures the memory that hostile `.pth` files take. A damaged file takes at most a small multiple of its
//! length, and a file that is built to exhaust memory takes at most a fixed amount.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::{Cursor, Write};
use std::path::Path;
use std::sync::Mutex;

use clap::Parser;
use m2t_common::recipe::random::RandomStream;
use m2t_weights::import::{Import, import};
use m2t_weights::pth::{self, Archive};
use m2t_weights::snapshot::NamedBytes;
use peak_alloc::PeakAlloc;
use safetensors::Dtype;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Held by each test, because all of them measure the memory of this process.
static MEASURING: Mutex<()> = Mutex::new(());

#[derive(Parser)]
struct ImportCommand {
    #[command(flatten)]
    import: Import,
}

/// Memory for the reader's own buffers, in bytes.
const FIXED: usize = 1 << 20;
/// Memory per byte of the file.
const A_BYTE: usize = 64;

fn file() -> Vec<u8> {
    let tensor = |shape: &[usize]| NamedBytes {
        dtype: Dtype::F32,
        shape: shape.to_vec(),
        bytes: vec![1; 4 * shape.iter().product::<usize>()],
    };
    let tensors: Vec<(String, NamedBytes)> = (0..6)
        .map(|i| (format!("layer{i}.weight"), tensor(&[4, 3, i])))
        .collect();
    let mut file = Cursor::new(Vec::new());
    pth::write(&mut file, "archive", &tensors, "{}").unwrap();
    file.into_inner()
}

/// Memory of a pickle at its limits, in bytes.
const LARGEST: usize = 64 << 20;

fn pickled(pickle: &[u8]) -> Vec<u8> {
    let mut file = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let plain = zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    file.start_file("archive/data.pkl", plain).unwrap();
    file.write_all(pickle).unwrap();
    file.finish().unwrap().into_inner()
}

fn look(bytes: Vec<u8>) {
    let limit = FIXED + A_BYTE * bytes.len();
    let most = peak(bytes);
    assert!(most <= limit, "{most} bytes");
}

/// Returns a file of `n` tensors that share one storage of `n_elements` floats.
fn sharing(n: usize, n_elements: u32) -> Vec<u8> {
    let text = |text: &str| [b"X", &(text.len() as u32).to_le_bytes()[..], text.as_bytes()].concat();
    let number = [b"J", &n_elements.to_le_bytes()[..]].concat();
    let storage = [
        b"(",
        &text("storage")[..],
        b"ctorch\nFloatStorage\n",
        &text("0"),
        &text("cpu"),
        &number,
        b"tQ",
    ]
    .concat();
    let mut pickle = b"\x80\x02}(".to_vec();
    for i in 0..n {
        pickle.extend(text(&format!("tensor{i}")));
        pickle.extend(b"ctorch._utils\n_rebuild_tensor_v2\n(");
        pickle.extend([&storage[..], b"K\x00", &number, b"\x85K\x01\x85\x89}tR"].concat());
    }
    pickle.extend(b"u.");
    let mut file = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let plain = zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    for (name, bytes) in [
        ("archive/data.pkl", pickle),
        ("archive/data/0", vec![0; 4 * n_elements as usize]),
    ] {
        file.start_file(name, plain).unwrap();
        file.write_all(&bytes).unwrap();
    }
    file.finish().unwrap().into_inner()
}

/// Returns why the import of a file fails, and its peak memory.
fn refusal(file: &Path) -> (String, usize) {
    let command = ["import", file.to_str().unwrap(), "--to", "never-made"];
    MEMORY.reset_peak_usage();
    let before = MEMORY.current_usage();
    let refused = import(&ImportCommand::parse_from(command).import).unwrap_err();
    let most = MEMORY.peak_usage().saturating_sub(before);
    (m2t_common::error_chain(&refused), most)
}

#[test]
fn a_storage_that_tensors_share_is_in_memory_once() {
    let _alone = MEASURING.lock();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("sharing.pth");
    std::fs::write(&file, sharing(1000, 1 << 20)).unwrap();
    let (refused, most) = refusal(&file);
    assert!(refused.contains("no conv1.weight"), "{refused}");
    assert!(most < 16 << 20, "{most} bytes for a file of 4 MiB");
}

/// Returns the peak memory while a file and each of its tensors are read.
fn peak(bytes: Vec<u8>) -> usize {
    MEMORY.reset_peak_usage();
    let before = MEMORY.current_usage();
    if let Ok(archive) = Archive::parse(bytes) {
        for (_, value) in archive.root().entries().into_iter().flatten() {
            drop(value.tensor());
        }
    }
    MEMORY.peak_usage().saturating_sub(before)
}

#[test]
fn damaged_files_take_no_more_memory_than_a_small_multiple_of_their_length() {
    let _alone = MEASURING.lock();
    let whole = file();
    look(whole.clone());
    let mut stream = RandomStream::new("hostile", &[]);
    let mut draw = |n: usize| stream.uniform(0.0, n as f64) as usize;
    for _ in 0..30_000 {
        let mut bytes = whole.clone();
        for _ in 0..=draw(3) {
            // Makes lengths, counts and offsets very large.
            let at = draw(bytes.len() - 8);
            match draw(3) {
                0 => bytes[at..at + 4].fill(0xff),
                1 => bytes[at] = draw(256) as u8,
                _ => bytes[at + 1..at + 8].fill(0x7f),
            }
        }
        look(bytes);
    }
    for (beginning, repeated) in [
        // Lists, numbers, stored objects, objects pushed again, dicts built from a list, and marks.
        (b"\x80\x02".as_slice(), b"]".as_slice()),
        (b"\x80\x02", b"K\x01"),
        (b"\x80\x02N", b"\x85q\x00"),
        (b"\x80\x02Nq\x00", b"h\x00"),
        (
            b"\x80\x02](K\x01K\x02\x86K\x01K\x02\x86eq\x00",
            b"ccollections\nOrderedDict\nh\x00\x85R",
        ),
        (b"\x80\x02", b"("),
    ] {
        let pickle = [beginning, &repeated.repeat(3 << 20)].concat();
        let file = pickled(&pickle);
        let before = file.len();
        assert!(Archive::parse(file.clone()).is_err(), "it is refused at a limit");
        let most = peak(file);
        assert!(
            most <= before + LARGEST,
            "{most} bytes for {:?}",
            repeated.escape_ascii().to_string()
        );
    }
}

#[test]
fn a_name_or_a_dict_that_is_used_many_times_is_refused() {
    let _alone = MEASURING.lock();
    // Stores a text as object 0, and `None` as object 1.
    let stored = |n: u32| {
        [
            b"\x80\x02X",
            &n.to_le_bytes()[..],
            &b"k".repeat(n as usize),
            b"q\x00Nq\x01",
        ]
        .concat()
    };
    let dict = |entry: &[u8], n| [b"}(", &entry.repeat(n)[..], b"u"].concat();
    let named = b"h\x00h\x01";
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("repeating.pth");
    for (parts, problem) in [
        (
            vec![stored(1 << 20), dict(named, 1000)],
            "a text (None) and 992 more;",
        ),
        (vec![stored(256), dict(named, 200_000)], "more entries"),
        (
            vec![
                stored(1),
                dict(named, 5000),
                b"q\x02".to_vec(),
                dict(b"h\x00h\x02", 5000),
            ],
            "more entries",
        ),
        (
            vec![stored(1 << 20), b"h\x00h\x00\x930".repeat(1000)],
            "a name that is not",
        ),
    ] {
        std::fs::write(&file, pickled(&[&parts.concat()[..], b"."].concat())).unwrap();
        let (refused, most) = refusal(&file);
        assert!(refused.contains(problem), "{problem}: {refused:.200}");
        assert!(most < 16 << 20, "{problem}: {most} bytes");
    }
}
