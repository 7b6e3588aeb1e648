//! Decodes hostile pictures: each has the expected outcome, in bounded memory.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use m2t_pictures::decode::decode;

use crate::{MEASURING, hostile_images, peak_of_decoding};

/// Maximum memory for each byte of the file and of the decoded picture. A progressive JPEG needs two bytes
/// per coefficient, in addition to the picture.
const MOST_PER_BYTE: usize = 3;
/// Memory that a decoder needs for any picture, such as tables and row buffers.
const MOST_AT_REST: usize = 1 << 20;

/// Headers that claim the largest possible pictures, without any data.
fn promises() -> Vec<(&'static str, Vec<u8>)> {
    let frame = |code: u8, height: u16, width: u16| {
        let [h1, h0] = height.to_be_bytes();
        let [w1, w0] = width.to_be_bytes();
        let components = [1, 0x22, 0, 2, 0x11, 0, 3, 0x11, 0];
        let head = [0xFF, 0xD8, 0xFF, code, 0, 17, 8, h1, h0, w1, w0, 3];
        let scan = [0xFF, 0xDA, 0, 12, 3, 1, 0, 2, 0, 3, 0, 0, 63, 0, 0xFF, 0xD9];
        [&head[..], &components, &scan].concat()
    };
    let mut png = Vec::new();
    let mut encoder = png::Encoder::new(&mut png, 50_000, 50_000);
    encoder.set_color(png::ColorType::Rgba);
    drop(encoder.write_header().unwrap());
    vec![
        ("baseline", frame(0xC0, 65_535, 65_535)),
        ("progressive", frame(0xC2, 65_535, 65_535)),
        ("png", png),
    ]
}

#[test]
fn each_hostile_picture_has_its_fate_in_bounded_memory() {
    let _alone = MEASURING.lock();
    for (name, bytes) in promises() {
        let (image, peak) = peak_of_decoding(&bytes);
        assert!(image.is_none() && peak < MOST_AT_REST, "{name}: {peak} bytes");
    }
    let scratch = tempfile::tempdir().unwrap();
    let folder = scratch.path();
    let Some(()) = hostile_images::hostile_images(folder) else {
        return;
    };
    let expected = fs::read_to_string(folder.join("expected.json")).unwrap();
    let expected: BTreeMap<String, String> = serde_json::from_str(&expected).unwrap();
    let n_files = fs::read_dir(folder).unwrap().count() - 1;
    assert_eq!(n_files, expected.len(), "a fate for each file");
    let largest = largest_honest(folder);
    for (name, fate) in expected {
        let bytes = fs::read(folder.join(&name)).unwrap();
        let (image, peak) = peak_of_decoding(&bytes);
        let bound = match &image {
            Some(image) => MOST_AT_REST + MOST_PER_BYTE * (bytes.len() + image.pixels.len()),
            // Some files are refused only after most of the picture was decoded.
            None => MOST_AT_REST + MOST_PER_BYTE * (bytes.len() + largest),
        };
        match fate.as_str() {
            "decodes to RGB" => assert!(image.is_some(), "{name}"),
            "decodes or is replaced; never crashes" => {}
            replaced => {
                assert!(
                    replaced.starts_with("replaced and counted"),
                    "an unknown fate: {fate}"
                );
                assert!(image.is_none(), "{name}");
            }
        }
        assert!(peak <= bound, "{name}: {peak} bytes, {bound} allowed");
        // A picture that claims too much is refused by its header alone.
        assert!(
            !name.starts_with("claims") || peak < MOST_AT_REST,
            "{name}: {peak} bytes"
        );
    }
}

/// Returns the size in bytes of the largest picture that decodes.
fn largest_honest(folder: &Path) -> usize {
    let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let sizes = files.filter_map(|path| Some(decode(&fs::read(path).unwrap()).ok()?.pixels.len()));
    sizes.max().unwrap()
}
