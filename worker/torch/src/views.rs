//! Augmented views of images in a GPU's memory, made by the kernels of `cpp/gpu/view_kernels.cu`.
//!
//! ```text
//!  upload_images ─► DeviceImage ─► ViewTable::push, a row per view ─► ViewTable::upload ─► ViewKernels::render
//! ```
//! The uploads may use another thread and stream than the kernels, if an event orders the two.

use std::ffi::{c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use crate::cuda::{Context, Header, Kernel, Module, Nvrtc, Source};
use crate::norm::kernels::{ELEMENTS, Element, KernelError};
use crate::stream::{self, record_stream};
use crate::{TorchError, put_bytes};

/// A block holds so many pixels of whole lines. No recipe has larger views.
const LARGEST_SIDE: u32 = 4096;

// As in `cpp/gpu/view_kernels.cu`.
const N_THREADS: u32 = 512;
const TILE: u32 = 32;
const N_KEPT_TAPS: u32 = 64;
const N_JITTERS: usize = 4;
/// CUDA's limit for the second axis of a grid.
const MOST_VIEWS_PER_LAUNCH: usize = 65_535;

pub(crate) const KERNELS: [&str; 4] = ["view_crop", "view_crop_far", "view_along_rows", "view_finish"];
const HEADERS: [Header<'static>; 2] = [
    ELEMENTS,
    Header {
        name: "view_pixels.h",
        text: include_str!("../cpp/gpu/view_pixels.h"),
    },
];

/// RGB, row by row from the top.
#[derive(Clone, Copy, Debug)]
pub struct HostImage<'a> {
    pub width: u32,
    pub height: u32,
    pub pixels: &'a [u8],
}

/// Images that were uploaded together share their memory, which lives as long as any of them.
#[derive(Clone, Debug)]
pub struct DeviceImage {
    memory: Arc<ImageMemory>,
    address: u64,
    width: u32,
    height: u32,
}

#[derive(Debug)]
struct ImageMemory {
    bytes: Mutex<Tensor>,
    /// Whether the allocator knows that the stream of the kernels uses it.
    is_recorded: AtomicBool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Rectangle {
    pub left: u32,
    pub top: u32,
    pub width: u32,
    pub height: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Jitter {
    #[default]
    None,
    Brightness,
    Contrast,
    Saturation,
    Hue,
}

/// One pass of an extended box filter, whose weights have 24 fractional bits. The default is no blur.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blur {
    pub radius: u8,
    pub inner: u32,
    pub outer: u32,
}

/// What makes a view of an image, in order.
#[derive(Clone, Copy, Debug)]
pub struct ViewOperations {
    pub crop: Rectangle,
    /// In pixels of the view; it may be empty.
    pub hole: Rectangle,
    /// Each with its factor, or for the hue with its shift from 0 to 255. At most one is the contrast.
    pub jitters: [(Jitter, f32); N_JITTERS],
    pub blur: Blur,
    pub is_grey: bool,
    pub mirrors_x: bool,
    pub mirrors_y: bool,
    pub is_transposed: bool,
    pub is_solarised: bool,
}

/// The result of a channel is `(level - mean) * per_level`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Scales {
    pub mean: [f32; 3],
    pub per_level: [f32; 3],
}

/// Views of one size.
pub struct ViewTable {
    side: u32,
    rows: Vec<Row>,
    sources: Vec<Arc<ImageMemory>>,
}

/// A [`ViewTable`] on a GPU. It keeps its images there.
#[derive(Debug)]
pub struct UploadedTable {
    side: u32,
    rows: Tensor,
    /// Whether any crop shrinks so much that it needs its own kernel.
    has_far: bool,
    sources: Vec<Arc<ImageMemory>>,
}

/// The kernels for views with one type of elements.
pub struct ViewKernels {
    pub device: Device,
    pub element: Element,
    /// In the order of [`KERNELS`].
    kernels: Vec<Kernel>,
}

/// `ViewRow` of `cpp/gpu/view_kernels.cu`.
#[repr(C)]
struct Row {
    pixels: u64,
    row_bytes: u32,
    size: [u32; 2],
    blur_weights: [u32; 2],
    amounts: [f32; N_JITTERS],
    hole: [u16; 4],
    jitters: [Jitter; N_JITTERS],
    contrast: u8,
    blur_radius: u8,
    flags: [bool; 5],
    is_far: bool,
}

// The sizes of the fields add up to this, so a row has no padding.
const _: () = assert!(size_of::<Row>() == 64);

/// `ViewArguments` of `cpp/gpu/view_kernels.cu`.
#[repr(C)]
struct Arguments {
    rows: *mut c_void,
    canvas: *mut c_void,
    luma_sums: *mut c_void,
    views: *mut c_void,
    scales: Scales,
    side: c_int,
    line_bits: c_int,
}

/// Starts to copy images to a GPU, all in one piece.
///
/// # Panics
/// If an image is empty or lacks pixels, and like [`stream::upload`].
pub fn upload_images(images: &[HostImage<'_>], device: Device) -> Vec<DeviceImage> {
    if images.is_empty() {
        return Vec::new();
    }

    let n_bytes = images.iter().map(|image| image.pixels.len()).sum();
    let mut staged = stream::pinned(n_bytes, Kind::Uint8);
    let mut offsets = Vec::with_capacity(images.len());
    let mut offset = 0;
    for image in images {
        let row_bytes = image.width.checked_mul(3).filter(|_| image.height < 1 << 31);
        let n_expected = row_bytes.unwrap_or(0) as usize * image.height as usize;
        assert!(
            n_expected > 0 && n_expected == image.pixels.len(),
            "an image has three bytes per pixel"
        );
        put_bytes(&mut staged, offset, image.pixels);
        offsets.push(offset as u64);
        offset += n_expected;
    }

    let bytes = staged.to_device_(device, Kind::Uint8, true, false);
    let first = bytes.data_ptr() as u64;
    let memory = Arc::new(ImageMemory {
        bytes: Mutex::new(bytes),
        is_recorded: AtomicBool::new(false),
    });
    let uploaded = |(image, offset): (&HostImage<'_>, u64)| DeviceImage {
        memory: Arc::clone(&memory),
        address: first + offset,
        width: image.width,
        height: image.height,
    };
    images.iter().zip(offsets).map(uploaded).collect()
}

impl ViewTable {
    /// # Panics
    /// Unless `side` is from 1 to 4,096.
    pub fn new(side: u32) -> Self {
        assert!(
            (1..=LARGEST_SIDE).contains(&side),
            "no kernel makes views of {side} pixels"
        );
        Self {
            side,
            rows: Vec::new(),
            sources: Vec::new(),
        }
    }

    /// # Panics
    /// If the crop is empty, or leaves the image.
    pub fn push(&mut self, image: &DeviceImage, view: &ViewOperations) {
        let ViewOperations { crop, hole, .. } = view;
        let is_within =
            |start: u32, length: u32, whole: u32| (1..=whole.saturating_sub(start)).contains(&length);
        assert!(
            is_within(crop.left, crop.width, image.width) && is_within(crop.top, crop.height, image.height),
            "the crop lies within the image it was drawn for"
        );

        let row_bytes = 3 * image.width;
        let jitters = view.jitters.map(|(jitter, _)| jitter);
        let contrast = jitters.iter().position(|jitter| *jitter == Jitter::Contrast);
        self.sources.push(Arc::clone(&image.memory));
        self.rows.push(Row {
            pixels: image.address + u64::from(crop.top) * u64::from(row_bytes) + 3 * u64::from(crop.left),
            row_bytes,
            size: [crop.width, crop.height],
            blur_weights: [view.blur.inner, view.blur.outer],
            amounts: view.jitters.map(|(_, amount)| amount),
            hole: [hole.left, hole.top, hole.width, hole.height].map(|length| length as u16),
            jitters,
            contrast: contrast.unwrap_or(N_JITTERS) as u8,
            blur_radius: view.blur.radius,
            flags: [
                view.is_grey,
                view.is_solarised,
                view.mirrors_x,
                view.mirrors_y,
                view.is_transposed,
            ],
            // A pixel's triangle spans two pixels of the view.
            is_far: crop.width.max(crop.height) >= (N_KEPT_TAPS / 2 - 1) * self.side,
        });
    }

    /// Starts to copy the rows to the GPU of their images.
    pub fn upload(mut self, device: Device) -> UploadedTable {
        self.sources.sort_unstable_by_key(Arc::as_ptr);
        self.sources.dedup_by_key(|memory| Arc::as_ptr(memory));

        // SAFETY: the rows are live, and have no padding.
        let bytes: &[u8] =
            unsafe { std::slice::from_raw_parts(self.rows.as_ptr().cast(), size_of_val(&*self.rows)) };
        UploadedTable {
            side: self.side,
            rows: stream::upload(bytes, device),
            has_far: self.rows.iter().any(|row| row.is_far),
            sources: self.sources,
        }
    }
}

impl ViewKernels {
    /// Compiles and loads the kernels.
    pub fn load(context: &Context, element: Element) -> Result<Self, KernelError> {
        let compiled = Nvrtc::load(context.runtime())?.compile(source(element), context.gpu.capability)?;
        let module = Module::load(context, &compiled)?;
        let kernels = KERNELS.iter().map(|name| module.kernel(name));

        Ok(Self {
            device: context.device(),
            element,
            kernels: kernels.collect::<Result<_, _>>()?,
        })
    }

    /// Queues the kernels on the current stream, and returns the views: [n, 3, side, side], with channels last.
    pub fn render(&self, table: &UploadedTable, scales: Scales) -> Result<Tensor, TorchError> {
        assert_eq!(table.rows.device(), self.device, "a process computes on one GPU");
        record_stream(&table.rows)?;
        for memory in &table.sources {
            if !memory.is_recorded.swap(true, Ordering::Relaxed) {
                record_stream(&memory.bytes.lock())?;
            }
        }

        let side = table.side;
        let n_tiles = side.div_ceil(TILE).pow(2);
        let line_bits = side.min(LARGEST_SIDE / side).ilog2();
        let n_strips = side.div_ceil(1 << line_bits);
        let widths = [n_tiles, n_tiles * u32::from(table.has_far), n_strips, n_strips];

        let n_views = table.rows.numel() / size_of::<Row>();
        let n_at_once = n_views.min(MOST_VIEWS_PER_LAUNCH);
        let n_pixels = (side as usize).pow(2);
        let words =
            |n_per_view: usize| Tensor::f_empty([(n_at_once * n_per_view) as i64], (Kind::Int, self.device));
        let shape = [n_views as i64, side.into(), side.into(), 3];
        let views = Tensor::f_empty(shape, (self.element.kind(), self.device))?;
        let canvas = words(n_pixels)?;
        let luma_sums = words(n_tiles as usize)?;

        let stream = stream::current(self.device)?;
        let view_bytes = 3 * n_pixels * self.element.kind().elt_size_in_bytes();
        for first in (0..n_views).step_by(MOST_VIEWS_PER_LAUNCH) {
            let mut arguments = Arguments {
                rows: table.rows.data_ptr().wrapping_byte_add(first * size_of::<Row>()),
                canvas: canvas.data_ptr(),
                luma_sums: luma_sums.data_ptr(),
                views: views.data_ptr().wrapping_byte_add(first * view_bytes),
                scales,
                side: side as c_int,
                line_bits: line_bits as c_int,
            };
            for (kernel, n_blocks) in self.kernels.iter().zip(widths).filter(|(_, n)| *n > 0) {
                let grid = [n_blocks, n_at_once.min(n_views - first) as u32];
                // SAFETY: the tensors have the sizes that the grid needs, and each crop lies within its image. libtorch keeps all
                // that memory in the order of the current stream.
                unsafe { kernel.launch(grid, N_THREADS, (&raw mut arguments).cast(), stream) }?;
            }
        }
        Ok(views.f_permute([0, 3, 1, 2])?)
    }
}

pub(crate) fn source(element: Element) -> Source<'static> {
    Source {
        name: "view_kernels.cu",
        text: include_str!("../cpp/gpu/view_kernels.cu"),
        headers: &HEADERS,
        ..element.source()
    }
}
