//! The annotated images of one split, and their class maps.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::recipe::ImageRules;
use m2t_common::recipe::sampler::Sample;
use m2t_pictures::class_map::{Grid, IGNORE};
use m2t_pictures::decode::Orientation;
use m2t_pictures::decode::mask::{Geometry, Mask};
use m2t_pictures::legend::Legend;

use super::super::merge::{self, Member};
use super::super::{Index, IndexOrigin, Opener, scan};
use super::survey::{Item, Site};
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::base::limits::MAX_IMAGE;
use crate::names::annotations::{Annotation, Content, Coordinates, refusal};
use crate::names::location::Location;
use crate::names::tree::Tree;

/// Annotated images. Clones share the data.
#[derive(Clone)]
pub struct AnnotatedImages {
    /// The images, sorted by their paths and without classes.
    pub index: Index,
    /// One per sample.
    items: Arc<[Item]>,
    shared: Arc<Shared>,
}

/// What the splits of a data set have in common.
pub(super) struct Shared {
    pub(super) sites: Vec<Site>,
    pub(super) legend: Legend,
    pub(super) rules: ImageRules,
    /// Classes whose pixels count for nothing.
    pub(super) ignored: Vec<u16>,
}

impl AnnotatedImages {
    /// Returns the name of their part of the data set, such as `val`.
    pub fn split(&self) -> &'static str {
        self.items[0].split.word()
    }

    /// Returns the classes of `width × height` cells that cover the whole upright image, row by row from the top. Each is the
    /// class of the pixel under its centre, or [`IGNORE`]. All cells of an image that has no readable header are ignored.
    ///
    /// Each call reads the image and its mask. It fails if their proportions differ.
    pub fn class_map(&self, sample: Sample, width: u32, height: u32) -> Result<Vec<u16>, IndexError> {
        match self.geometry(sample)? {
            Some(image) => self.class_map_of(sample, image, [width, height]),
            None => Ok(vec![IGNORE; width as usize * height as usize]),
        }
    }

    /// `items` must not be empty.
    pub(super) fn new(mut items: Vec<Item>, shared: &Arc<Shared>, cache: &Cache) -> Result<Self, IndexError> {
        let sites = &shared.sites;
        let path = |item: &Item| &sites[item.site].tree.entries[item.annotation.image].path;
        let is_one_site = items.iter().map(|item| item.site).all_equal();
        let name = |item: &Item| match is_one_site {
            true => path(item).clone(),
            false => Path::new(&item.site.to_string()).join(path(item)),
        };
        // This is the order of an index.
        items.sort_by_cached_key(|item| name(item).into_os_string());

        let mut parts = Vec::new();
        let mut members = Vec::new();
        for items in items.chunk_by(|a, b| a.site == b.site) {
            let Site { location, tree, .. } = &sites[items[0].site];
            let part = index_of(
                location,
                tree,
                items.iter().map(|item| item.annotation.image),
                cache,
            )?;
            let samples: HashMap<PathBuf, u64> = part
                .entries()
                .map(|entry| location.inner.join(entry.path()))
                .zip(0..)
                .collect();
            members.extend(items.iter().map(|item| Member {
                part: parts.len(),
                sample: Sample(samples[path(item)]),
                class: "",
                below: name(item),
            }));
            parts.push(part);
        }

        let mut index = merge::regroup(&parts, members);
        Arc::make_mut(&mut index.about).root = parts[0].root().to_owned();
        Ok(Self {
            index,
            items: items.into(),
            shared: Arc::clone(shared),
        })
    }

    /// Returns `None` if the image is damaged.
    pub(super) fn geometry(&self, sample: Sample) -> Result<Option<Geometry>, IndexError> {
        let mut bytes = Vec::new();
        self.index
            .read_file(sample, &mut bytes)
            .map_err(IndexError::unreadable(&self.index.locate(sample)))?;

        Ok(Geometry::of(&bytes, self.shared.rules.bands).ok())
    }

    pub(super) fn class_map_of(
        &self,
        sample: Sample,
        image: Geometry,
        cells: [u32; 2],
    ) -> Result<Vec<u16>, IndexError> {
        let Item { site, annotation, .. } = &self.items[sample.0 as usize];
        let tree = &self.shared.sites[*site].tree;
        let mut map = if let Content::Objects(objects, coordinates) = &annotation.content {
            let unit = match coordinates {
                Coordinates::Relative => image.upright_size().map(f64::from),
                Coordinates::Pixels(_) => [1.0; 2],
            };
            Grid::new(fit(tree, annotation, None, image)?, cells).paint(objects, unit)
        } else {
            let mask = read_mask(tree, annotation.file)?;
            let grid = Grid::new(fit(tree, annotation, Some(&mask), image)?, cells);
            grid.sample(&mask, |value| self.shared.legend.class_of(value))
        };

        for class in map.iter_mut().filter(|class| self.shared.ignored.contains(class)) {
            *class = IGNORE;
        }
        Ok(map)
    }
}

/// Returns how an annotation lies on its image. Fails if their proportions differ.
pub(super) fn fit(
    tree: &Tree,
    annotation: &Annotation,
    mask: Option<&Mask>,
    image: Geometry,
) -> Result<Geometry, IndexError> {
    let upright = Orientation::UPRIGHT;
    let (size, orientations) = match (mask.map(|mask| mask.geometry), &annotation.content) {
        (Some(own), _) if own.orientation == upright => (own.size, [image.orientation, upright]),
        (Some(own), _) => (own.size, [own.orientation; 2]),
        (None, Content::Objects(_, Coordinates::Pixels(Some(size)))) => (*size, [upright, image.orientation]),
        (None, _) => (image.upright_size(), [upright, image.orientation]),
    };

    let fitting = align(size, &orientations, image).ok_or_else(|| {
        let [own, other] = [size, image.upright_size()].map(|size| size.iter().join(" × "));
        let path = tree.entries[annotation.image].path.display();
        format!("it covers {own} pixels, but {path} has {other}; give both the same size")
    });
    fitting.map_err(refusal(tree, annotation.file))
}

pub(super) fn read_mask(tree: &Tree, file: usize) -> Result<Mask, IndexError> {
    let bytes = tree.read_small(&tree.entries[file], MAX_IMAGE)?;
    Mask::decode(&bytes)
        .map_err(|error| format!("the mask does not decode ({error}); replace or remove it"))
        .map_err(refusal(tree, file))
}

/// Returns an index of the images at these positions of `tree`. There must be at least one.
pub(super) fn index_of(
    location: &Location,
    tree: &Tree,
    images: impl Iterator<Item = usize>,
    cache: &Cache,
) -> Result<Index, IndexError> {
    let columns = scan::draft_of(location, tree.with_images(images))?.finish();
    let origin = IndexOrigin::Walked { not_kept: None };
    Ok(Opener::new(cache).of_columns(location.clone(), columns, origin))
}

/// Returns the orientation in which an annotation of this size has the proportions of the image; the first, if several do.
fn align(size: [u32; 2], orientations: &[Orientation], image: Geometry) -> Option<Geometry> {
    let [width, height] = image.upright_size().map(u64::from);
    let misfit = |geometry: &Geometry| {
        let [own_width, own_height] = geometry.upright_size().map(u64::from);
        (own_width * height).abs_diff(own_height * width)
    };
    // Resizing rounds a side of the smaller picture by up to a pixel.
    let tolerance = size.into_iter().chain(image.size).max().map(u64::from)?;

    let each = orientations
        .iter()
        .map(|&orientation| Geometry { size, orientation });
    each.min_by_key(misfit).filter(|best| misfit(best) <= tolerance)
}
