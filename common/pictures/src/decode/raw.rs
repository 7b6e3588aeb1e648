//! Pictures that another program has decoded already. They become RGB by the same rules as files.

use m2t_common::recipe::Bands;
use serde::Deserialize;

use super::raster::{PixelFormat, Raster};
use super::values::ValueType;
use super::{DecodeError, Decoder, Extent, Image, Orientation, Traits};

/// How the bytes of a picture are arranged: pixel by pixel from the top left, and little-endian. A second or fourth channel is alpha.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct RawLayout {
    width: u32,
    height: u32,
    n_channels: u16,
    value_type: ValueType,
    /// As in EXIF.
    orientation: u64,
}

impl RawLayout {
    /// Like [`extent`](super::extent).
    pub fn extent(self, bytes: &[u8], bands: Bands) -> Option<Extent> {
        self.value_type.kind()?;
        self.raster(bytes, bands, &mut Image::default()).ok()?.extent()
    }

    /// Sets the size of `image`, and takes the memory of its pixels.
    fn raster(self, bytes: &[u8], bands: Bands, image: &mut Image) -> Result<Raster, DecodeError> {
        let format = PixelFormat::plain(self.value_type, self.n_channels.into());
        let n_pixels = image.set_size(self.width, self.height)? / 3;
        if bytes.is_empty() || bytes.len() != n_pixels * format.size() {
            return Err(DecodeError::Unsupported("pictures without a pixel"));
        }
        if format.n_channels > 4 && bands.is_empty() {
            return Err(DecodeError::Channels(format.n_channels));
        }

        let mut own = std::mem::take(&mut image.pixels);
        bytes.clone_into(&mut own);
        Raster { bytes: own, format }.select(bands)
    }
}

impl Decoder {
    /// Like [`Self::decode`].
    pub fn decode_raw(
        &mut self,
        layout: RawLayout,
        bytes: &[u8],
        image: &mut Image,
    ) -> Result<(), DecodeError> {
        self.traits = Traits::default();
        let raster = layout.raster(bytes, self.rules.bands, image)?;
        image.pixels = raster.into_rgb(&self.rules, &mut self.traits);
        Orientation::of_value(layout.orientation).apply(image);
        Ok(())
    }
}
