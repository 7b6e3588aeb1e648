//! Keeps an encoder loaded for `m2t.embed`, and answers its [requests](m2t_program::requests).

mod given;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use m2t_common::protocol::manifest::STATE_FILE;
use m2t_encoder::embedding::{Encoder, Origin};
use m2t_program::requests::{Requests, answer};
use m2t_run_files::WeightsSource;
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_torch::bytes_of;
use serde::Deserialize;
use serde_json::json;
use tch::Tensor;

use super::features::{FeaturesOf, FeaturesOptions, write_with};
use super::patches::{self, WholeImage};
use given::{GivenImage, ViewMaker};

#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Request {
    /// Whether the source still stands for the loaded encoder.
    IsCurrent,
    /// The features of these images.
    Images { images: Vec<GivenImage> },
    /// Their patch features. The answer has the rows and columns of each grid.
    Patches { images: Vec<GivenImage> },
    /// The pictures of their patch features, with a pixel for each cell. The answer also has the width and height of each image.
    Pictures { images: Vec<GivenImage> },
    /// A file of features. The payload has its path, that of the data and those of any annotations, with zero bytes between them.
    Table { all_images: bool, patches: bool },
}

/// The files that decide which encoder a source stands for, each with its inode, size and time of change.
type Stamp = Vec<(PathBuf, Option<(u64, u64, i64, i64)>)>;

pub fn serve(of: &FeaturesOf) -> anyhow::Result<()> {
    // Before the encoder is read, so that no change in between goes unnoticed.
    let opened_at = stamp(&of.run);
    let mut own = of.open()?;
    let opened = &mut own.opened;
    of.encoder.settle(opened, &[])?;

    let digest = match &opened.origin {
        Origin::Checkpoint(manifest) => &manifest.state_digest,
        Origin::Model { blake3, .. } => blake3,
    };
    let has_float_range = opened.encoder.view.decoding.ranges.float.is_some();
    answer(
        &json!({"digest": digest, "has_float_range": has_float_range}),
        &[],
    )?;

    let maker = ViewMaker::new(opened.encoder.view);
    let mut requests = Requests::default();
    while let Some((request, payload)) = requests.receive()? {
        match serde_json::from_value(request)? {
            Request::IsCurrent => answer(&json!(stamp(&of.run) == opened_at), &[])?,
            Request::Images { images } => match maker.views(&images, payload) {
                Ok(views) => {
                    let features = of.checked(&opened.encoder.features(&views))?;
                    answer(&json!({}), &bytes_of(&features))?;
                }
                Err(refusal) => answer(&json!({"refusal": refusal}), &[])?,
            },
            Request::Patches { images } => {
                let view = of.patch_view(&opened.encoder)?;
                let images = maker.whole_images(&images, payload, view);
                answer_with_grids(of, &opened.encoder, images, bytes_of)?;
            }
            Request::Pictures { images } => {
                let view = of.patch_view(&opened.encoder)?;
                let view = of.encoder.pixels.map_or(view.enlarged(), |_| view);
                let images = maker.whole_images(&images, payload, view);
                answer_with_grids(of, &opened.encoder, images, |grid| patches::picture(grid).pixels)?;
            }
            Request::Table { all_images, patches } => {
                let options = FeaturesOptions {
                    all_images,
                    patches,
                    ..table_options(of, payload)?
                };
                // The framing of these images says nothing about the next.
                let view = opened.view.clone();
                write_with(&options, opened)?;
                opened.view = view;
                answer(&json!({}), &[])?;
            }
        }
    }
    Ok(())
}

/// The payload has what `encode` makes of each grid.
fn answer_with_grids(
    of: &FeaturesOf,
    encoder: &Encoder,
    images: Result<Vec<WholeImage>, String>,
    encode: fn(&Tensor) -> Vec<u8>,
) -> anyhow::Result<()> {
    let images = match images {
        Ok(images) => images,
        Err(refusal) => return Ok(answer(&json!({"refusal": refusal}), &[])?),
    };

    let mut grids = Vec::new();
    let mut payload = Vec::new();
    for grid in patches::grids(encoder, &images) {
        grids.push(grid.size()[..2].to_vec());
        payload.extend(encode(&of.checked(&grid)?));
    }
    let sizes = Vec::from_iter(images.iter().map(|image| image.original));
    Ok(answer(&json!({"grids": grids, "sizes": sizes}), &payload)?)
}

fn table_options(of: &FeaturesOf, paths: &[u8]) -> anyhow::Result<FeaturesOptions> {
    let mut paths = paths
        .split(|byte| *byte == 0)
        .map(|path| PathBuf::from(OsStr::from_bytes(path)));
    let mut options = FeaturesOptions {
        to: paths.next().context("the request names no file")?,
        data: Vec::from_iter(paths.next()),
        all_images: false,
        sizes: false,
        patches: false,
        of: of.clone(),
    };
    options.of.encoder.annotated.annotations = paths.collect();
    options.of.encoder.needs_given_range = true;
    Ok(options)
}

fn stamp(source: &Path) -> Stamp {
    let named = WeightsSource::parse(&source.to_string_lossy());
    let place = if source.exists() { source } else { named.location() };

    // A run changes its other files with every step.
    let checkpoints = CheckpointFolder::of(place);
    let own = checkpoints.list().unwrap_or_default().own();
    let mut files = Vec::from_iter(own.iter().map(|name| checkpoints.path(name).join(STATE_FILE)));
    if files.is_empty() {
        files.extend(m2t_system::paths_in(place).chain([place.to_owned()]));
        files.sort();
    }
    files.push(place.join(m2t_run_files::EVALUATIONS));

    let facts = |file: &Path| {
        file.metadata()
            .ok()
            .map(|of| (of.ino(), of.len(), of.ctime(), of.ctime_nsec()))
    };
    files
        .into_iter()
        .map(|file| (file.clone(), facts(&file)))
        .collect()
}
