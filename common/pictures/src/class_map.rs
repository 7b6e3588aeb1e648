//! Samples masks, polygons and boxes on a grid over the upright image.
//!
//! A cell takes the class of the pixel under its centre, like PyTorch's `nearest-exact`. A shape covers the pixels whose
//! centres lie inside it. So a shape and the mask that was painted from it give the same map at every size.

use std::collections::HashSet;

use itertools::Itertools;

use super::decode::mask::{Geometry, Mask, MaskValue};

/// The class of pixels that count for no class.
pub const IGNORE: u16 = u16::MAX;
/// The class of pixels outside all shapes.
pub const BACKGROUND: u16 = 0;
pub const MAX_CLASSES: usize = 4096;

/// An annotated object.
pub struct Object {
    pub class: u16,
    pub shape: Shape,
}

/// Coordinates are x and y, from the top left corner of the top left pixel.
pub enum Shape {
    /// Left, top, right and bottom.
    Box([f64; 4]),
    /// The union of these polygons.
    Polygons(Vec<Vec<[f64; 2]>>),
    /// The ends of runs of pixels, column by column. The first run lies outside the object, and then they alternate.
    Runs(Vec<u64>),
}

/// The stored pixels that the cells of a map show.
pub struct Grid {
    geometry: Geometry,
    columns: Vec<u32>,
    rows: Vec<u32>,
}

impl Grid {
    /// `cells` is the width and height of the upright map.
    pub fn new(geometry: Geometry, mut cells: [u32; 2]) -> Self {
        if geometry.orientation.swaps_sides() {
            cells.reverse();
        }

        let mirrored = geometry.orientation.mirrored_axes();
        let [columns, rows] = [0, 1].map(|axis| {
            let side = geometry.size[axis];
            let n_cells = u64::from(cells[axis]);
            let pixels = (0..n_cells).map(|cell| ((2 * cell + 1) * u64::from(side) / (2 * n_cells)) as u32);
            pixels
                .map(|pixel| if mirrored[axis] { side - 1 - pixel } else { pixel })
                .collect()
        });
        Self {
            geometry,
            columns,
            rows,
        }
    }

    pub fn sample(&self, mask: &Mask, class_of: impl Fn(MaskValue) -> u16) -> Vec<u16> {
        let mut map = Vec::new();
        for y in &self.rows {
            let row = mask.row(*y);
            map.extend(self.columns.iter().map(|x| class_of(row[*x as usize])));
        }
        self.upright(map)
    }

    /// Paints small objects over large ones, so that none is hidden and their order in a file does not matter. `unit` is the
    /// number of pixels per unit of x and y.
    pub fn paint(&self, objects: &[Object], unit: [f64; 2]) -> Vec<u16> {
        let in_order = objects.iter().sorted_by_cached_key(|object| {
            let n_pixels = (object.shape.area() * unit[0] * unit[1]).round() as u64;
            (object.class != IGNORE, std::cmp::Reverse(n_pixels), object.class)
        });

        let mut map = vec![BACKGROUND; self.columns.len() * self.rows.len()];
        for object in in_order {
            for (y, cells) in self.rows.iter().zip(map.chunks_mut(self.columns.len().max(1))) {
                self.paint_row(object, unit, *y, cells);
            }
        }
        self.upright(map)
    }

    fn paint_row(&self, object: &Object, unit: [f64; 2], y: u32, cells: &mut [u16]) {
        let centre = |pixel: u32, axis: usize| (f64::from(pixel) + 0.5) / unit[axis];
        let mut fill = |covers: &dyn Fn(u32) -> bool| {
            for (x, cell) in self.columns.iter().zip(&mut *cells) {
                if covers(*x) {
                    *cell = object.class;
                }
            }
        };

        match &object.shape {
            Shape::Box([left, top, right, bottom]) => {
                if (*top..*bottom).contains(&centre(y, 1)) {
                    fill(&|x| (*left..*right).contains(&centre(x, 0)));
                }
            }
            Shape::Polygons(polygons) => {
                for polygon in polygons {
                    let edges = crossings(polygon, centre(y, 1));
                    if !edges.is_empty() {
                        fill(&|x| edges.partition_point(|edge| *edge <= centre(x, 0)) % 2 == 1);
                    }
                }
            }
            Shape::Runs(ends) => fill(&|x| {
                let pixel = u64::from(x) * u64::from(self.geometry.size[1]) + u64::from(y);
                ends.partition_point(|end| *end <= pixel) % 2 == 1
            }),
        }
    }

    /// The columns and rows are mirrored already.
    fn upright(&self, map: Vec<u16>) -> Vec<u16> {
        if !self.geometry.orientation.swaps_sides() {
            return map;
        }

        let width = self.columns.len();
        (0..width)
            .flat_map(|x| map.iter().skip(x).step_by(width))
            .copied()
            .collect()
    }
}

impl Shape {
    fn area(&self) -> f64 {
        match self {
            Self::Box([left, top, right, bottom]) => (right - left) * (bottom - top),
            Self::Polygons(polygons) => polygons.iter().map(|polygon| area(polygon)).sum(),
            Self::Runs(ends) => ends
                .iter()
                .tuples()
                .map(|(start, end)| (end - start) as f64)
                .sum(),
        }
    }
}

/// Whether the classes of these maps, each `width` cells wide, look like numbers of objects.
///
/// Most are then one blob. And as the numbers are given in order, a map has all those of the maps with fewer. Objects that occur in
/// every map, such as organs, are classes.
pub fn numbers_objects(maps: impl Iterator<Item = Vec<u16>>, width: usize) -> bool {
    let mut sets = Vec::new();
    let mut n_whole = 0;
    for map in maps {
        let blobs = blobs(map, width).into_iter().counts();
        n_whole += blobs.values().filter(|n| **n == 1).count();
        sets.extend((!blobs.is_empty()).then(|| HashSet::<u16>::from_iter(blobs.into_keys())));
    }

    sets.sort_by_key(HashSet::len);
    let n_nested = sets
        .iter()
        .tuple_windows()
        .filter(|(a, b)| a.is_subset(b))
        .count();
    let n_objects: usize = sets.iter().map(HashSet::len).sum();
    !sets.iter().map(HashSet::len).all_equal()
        && 10 * n_nested >= 9 * (sets.len() - 1)
        && 2 * n_whole > n_objects
}

/// Returns the class of each connected area, except for the background.
fn blobs(mut map: Vec<u16>, width: usize) -> Vec<u16> {
    let mut found = Vec::new();
    for start in 0..map.len() {
        let class = map[start];
        let mut open = Vec::from_iter((class != BACKGROUND && class != IGNORE).then_some(start));
        found.extend(open.first().map(|_| class));
        while let Some(cell) = open.pop() {
            if map.get(cell) == Some(&class) {
                map[cell] = BACKGROUND;
                let columns = (cell % width).saturating_sub(1)..width.min(cell % width + 2);
                let rows = (cell / width).saturating_sub(1)..cell / width + 2;
                open.extend(rows.cartesian_product(columns).map(|(y, x)| y * width + x));
            }
        }
    }
    found
}

/// The shoelace formula.
fn area(polygon: &[[f64; 2]]) -> f64 {
    let edges = polygon.iter().circular_tuple_windows();
    edges.map(|(a, b)| a[0] * b[1] - b[0] * a[1]).sum::<f64>().abs() / 2.0
}

/// Returns where the edges of a polygon cross the height `y`, from left to right.
fn crossings(polygon: &[[f64; 2]], y: f64) -> Vec<f64> {
    let mut found = Vec::new();
    for (a, b) in polygon.iter().circular_tuple_windows() {
        if (a[1] <= y) != (b[1] <= y) {
            found.push(a[0] + (y - a[1]) / (b[1] - a[1]) * (b[0] - a[0]));
        }
    }

    found.sort_by(f64::total_cmp);
    found
}
