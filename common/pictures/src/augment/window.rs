//! The window of a sample: the part of its image that its views come from, and that its target describes.
//!
//! A window stands in for the image. The student's crops are drawn within it, and a frozen teacher frames it as it would frame an
//! image. Both take its geometry from here, and from nothing but the size of the decoded image. Stored runs and cached features rely
//! on that geometry, so another one needs a new value of [`Windows`].

use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{Augment, Windows};

use super::CropBox;

/// Bounds a teacher's work on one image. The tiles of a still longer image are elongated.
const MOST_TILES: u64 = 256;

/// Everything that determines the window of a sample. It does not name a view, because all views share the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowKey {
    pub seed: u64,
    pub epoch: u64,
    pub sample: Sample,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ViewWindow {
    /// Its number among the [`Tiles`] of the image; 0 in a recipe without tiles.
    pub tile: u32,
    pub area: CropBox,
}

/// Nearly square windows in a row, which cover an image. They overlap if the image is too short for that many squares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tiles {
    whole: CropBox,
    n_tiles: u32,
}

impl ViewWindow {
    /// `size` is the width and height of the image.
    pub fn of(augment: &Augment, size: (u32, u32), key: WindowKey) -> Self {
        let area = match augment.windows {
            Windows::Tiles => return Tiles::of(size).in_epoch(key),
            Windows::Random => random_area(augment, size, key),
            Windows::None | Windows::Whole => CropBox::whole(size),
        };
        Self { tile: 0, area }
    }

    /// Draws a crop within the window. The crops of an elongated fixed window are as elongated, so that they show as much of what
    /// the target describes as those of a square do.
    pub(super) fn draw_crop(self, augment: &Augment, stream: &mut RandomStream) -> CropBox {
        let CropBox { width, height, .. } = self.area;
        let mut augment = augment.clone();
        if augment.windows.are_fixed() && is_elongated((width, height)) {
            let stretch = f64::from(width) / f64::from(height);
            augment.crop_ratio = augment.crop_ratio.map(|ratio| ratio * stretch);
        }

        let crop = CropBox::draw(&augment, (width, height), stream);
        CropBox {
            top: self.area.top + crop.top,
            left: self.area.left + crop.left,
            ..crop
        }
    }
}

impl Tiles {
    /// `size` is the width and height of the image.
    pub fn of(size: (u32, u32)) -> Self {
        let [short, long] = sides(size);
        let n_tiles = if is_elongated(size) {
            ((2 * long + short) / (2 * short)).clamp(2, MOST_TILES)
        } else {
            1
        };

        Self {
            whole: CropBox::whole(size),
            n_tiles: n_tiles as u32,
        }
    }

    pub fn count(self) -> u32 {
        self.n_tiles
    }

    /// Returns a tile, counted from the left or the top. After the last comes the first.
    pub fn get(self, number: u64) -> ViewWindow {
        let CropBox { width, height, .. } = self.whole;
        let [short, long] = sides((width, height));
        let n_tiles = u64::from(self.n_tiles);
        let tile = number % n_tiles;

        let length = long.div_ceil(n_tiles).max(short);
        let start = ((long - length) * tile / (n_tiles - 1).max(1)) as u32;
        let mut area = self.whole;
        if width >= height {
            area.left = start;
            area.width = length as u32;
        } else {
            area.top = start;
            area.height = length as u32;
        }

        ViewWindow {
            tile: tile as u32,
            area,
        }
    }

    /// The tiles take turns from a random first one, so n epochs show each of n tiles once.
    fn in_epoch(self, key: WindowKey) -> ViewWindow {
        let first = RandomStream::new("tile", &[key.seed, key.sample.0]).below(self.n_tiles.into());
        self.get(first + key.epoch)
    }
}

/// Returns a random part of the image that is no more elongated than a crop may be.
fn random_area(augment: &Augment, (width, height): (u32, u32), key: WindowKey) -> CropBox {
    let [narrow, wide] = augment.crop_ratio;
    let centred = CropBox::centred([narrow.min(1.0), wide.max(1.0)], (width, height));
    if (centred.width, centred.height) == (width, height) {
        return centred;
    }

    // Its centre is uniform over the picture, and it is pushed inside, so that the ends are not seen far less than the middle.
    let mut stream = RandomStream::new("window", &[key.seed, key.epoch, key.sample.0]);
    let mut start = |part: u32, whole: u32| {
        (stream.below(whole.into()) as u32)
            .saturating_sub(part / 2)
            .min(whole - part)
    };
    CropBox {
        top: start(centred.height, height),
        left: start(centred.width, width),
        ..centred
    }
}

/// Whether the sides differ by more than 5:2, so that a centre crop shows less than a third. Photographs of phones stay below.
pub fn is_strip(size: (u32, u32)) -> bool {
    let [short, long] = sides(size);
    2 * long > 5 * short
}

/// Beyond 7:5, which lies between the 4:3 of most photographs and the 3:2 of the others.
fn is_elongated(size: (u32, u32)) -> bool {
    let [short, long] = sides(size);
    5 * long > 7 * short
}

/// Returns the shorter and the longer side.
fn sides((width, height): (u32, u32)) -> [u64; 2] {
    [width.min(height), width.max(height)].map(u64::from)
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;
    use crate::augment::{ViewKey, ViewParameters};

    fn with(windows: Windows) -> Augment {
        Augment {
            windows,
            crop_area: [0.5, 1.0],
            ..Augment::default()
        }
    }

    fn key(epoch: u64) -> ViewKey {
        ViewKey {
            seed: 3,
            epoch,
            sample: Sample(17),
            view: 0,
        }
    }

    #[test]
    fn tiles_keep_the_geometry_of_stored_runs() {
        for (length, side, starts) in [
            (90, 90, &[0][..]),
            (126, 126, &[0]),
            (127, 90, &[0, 37]),
            (160, 90, &[0, 70]),
            (215, 108, &[0, 107]),
            (230, 90, &[0, 70, 140]),
            (270, 90, &[0, 90, 180]),
        ] {
            let tiles = Tiles::of((length, 90));
            let areas = (0..tiles.count().into()).map(|number| tiles.get(number).area);
            let found = areas.map(|area| (area.left, area.width)).collect_vec();
            assert_eq!(found, starts.iter().map(|start| (*start, side)).collect_vec());
        }
    }

    #[test]
    fn n_epochs_cover_any_shape_with_crops_that_stay_in_their_tile() {
        let augment = with(Windows::Tiles);
        for (short, long) in [1, 2, 7, 90]
            .into_iter()
            .cartesian_product([90, 127, 161, 271, 1000, 9001])
        {
            for size in [(long, short), (short, long)] {
                let tiles = Tiles::of(size);
                let mut is_covered = vec![false; long as usize];

                for epoch in 0..tiles.count().into() {
                    let ViewWindow { tile, area } = ViewWindow::of(&augment, size, key(epoch).window());
                    assert_eq!(tiles.get(tile.into()).area, area);
                    let start = area.left + area.top;
                    is_covered[start as usize..][..area.width.max(area.height) as usize].fill(true);

                    let crop = ViewParameters::draw(&augment, size, key(epoch)).crop;
                    assert!(crop.left >= area.left && crop.left + crop.width <= area.left + area.width);
                    assert!(crop.top >= area.top && crop.top + crop.height <= area.top + area.height);
                }
                assert!(!is_covered.contains(&false), "{size:?}");
            }
        }
    }

    #[test]
    fn crops_of_a_whole_image_show_their_share_of_it() {
        for (size, epoch) in [(900, 100), (100, 300)].into_iter().cartesian_product(0..50) {
            let crop = ViewParameters::draw(&with(Windows::Whole), size, key(epoch)).crop;
            assert!(100 * crop.width * crop.height > 48 * size.0 * size.1, "{crop:?}");
        }
    }

    #[test]
    fn fixed_windows_leave_the_views_of_nearly_square_images_alone() {
        for (size, epoch) in [(90, 90), (120, 90), (90, 120)]
            .into_iter()
            .cartesian_product(0..20)
        {
            let kinds = [Windows::Random, Windows::Tiles, Windows::Whole];
            let views = kinds.map(|kind| ViewParameters::draw(&with(kind), size, key(epoch)));
            assert!(views.iter().all_equal(), "{views:?}");
        }
    }
}
