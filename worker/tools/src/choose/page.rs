//! The page on which a person labels the chosen images. It is one file, and needs no server.

use std::io::Write;
use std::path::Path;

use m2t_common::recipe::sampler::Sample;
use m2t_data::decode::DecodeRules;
use m2t_data::labels::{Draw, FORMULA_SIGNS};
use m2t_data::loader::whole_pictures;
use m2t_data::{Index, thumbnail};
use m2t_system::OutputKind;
use serde_json::json;

pub(super) const OUTPUT: OutputKind = OutputKind("a page for labelling");
/// The longer side of a picture.
const PIXELS: u32 = 448;
/// So many whole images are in memory at a time.
const AT_ONCE: usize = 8;

pub(super) struct Content<'a> {
    pub(super) images: &'a Index,
    pub(super) rows: &'a [(Sample, Draw)],
    /// Those of the labels so far, in the order of their number keys.
    pub(super) classes: &'a [&'a str],
    pub(super) table: &'a Path,
}

impl Content<'_> {
    pub(super) fn write(&self, to: &Path, decoding: DecodeRules) -> anyhow::Result<()> {
        let mut images = Vec::new();
        for rows in self.rows.chunks(AT_ONCE) {
            let samples = Vec::from_iter(rows.iter().map(|(sample, _)| *sample));
            for ((sample, draw), picture) in rows.iter().zip(whole_pictures(self.images, &samples, decoding)?)
            {
                let picture = picture.map(|picture| {
                    let side = picture.width.max(picture.height).min(PIXELS);
                    thumbnail::address_of_whole(&picture, side as u16)
                });
                images.push(json!({
                    "file": self.images.locate(*sample).to_string_lossy(),
                    "key": self.key(*sample)?,
                    "chosen": draw.cell(),
                    "picture": picture,
                }));
            }
        }

        let root = std::path::absolute(Path::new(".").join(self.images.root()))?;
        let data = json!({
            "dataSet": blake3::hash(root.as_os_str().as_encoded_bytes()).to_hex().as_str(),
            "images": images,
            "classes": self.classes,
            "table": self.table.file_name().unwrap_or_default().to_string_lossy(),
            "header": ["file", "class", Draw::COLUMN],
            "formulaSigns": FORMULA_SIGNS,
        });
        let page = include_str!("page.html")
            .replace("{{script}}", include_str!("page.js"))
            // No name can end the element.
            .replace("{{data}}", &data.to_string().replace('<', r"\u003c"));
        Ok(OUTPUT.write(to, |file| file.write_all(page.as_bytes()))?)
    }

    /// Returns the name under which the browser keeps an image's label. It is the same on every page, so that a new page
    /// loses no label, and it differs for another image at the same path.
    fn key(&self, sample: Sample) -> anyhow::Result<String> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(
            std::path::absolute(self.images.locate(sample))?
                .as_os_str()
                .as_encoded_bytes(),
        );
        hasher.update(&self.images.entry(sample).size.to_le_bytes());
        Ok(hasher.finalize().to_hex()[..32].to_owned())
    }
}
