//! `pixels`, `arch`, `stem`, `hidden_dim` and `low_dim`. Pretrained weights have brought their own network.

use crate::recipe::draft::Draft;

/// From so many images on, GPUs train a network of the published size.
const MANY_IMAGES: u64 = 100_000;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose_pixels(draft);
    choose_network(draft);
}

fn choose_pixels(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    let devices = situation.devices;
    let affordable = match devices.n_cores.saturating_mul(devices.n_devices) {
        _ if devices.processor.is_gpu() => 224,
        0..16 => 64,
        16..64 => 128,
        _ => 224,
    };
    let reason = "the size of the images, as far as the devices can afford it";
    draft.choose("pixels", (situation.side / 8 * 8).clamp(32, affordable), reason);
    Some(())
}

fn choose_network(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    let is_gpu = situation.devices.processor.is_gpu();
    let is_large = is_gpu && situation.data.n_samples >= MANY_IMAGES;
    let arch = if is_large { "resnet50" } else { "resnet18" };
    draft.choose("arch", arch, "for the data and the devices");
    let has_small_stem = is_gpu && draft.count("pixels")? < 64;
    let stem = if has_small_stem { "small" } else { "imagenet" };
    draft.choose("stem", stem, "for the size of the views and the devices");
    let hidden_dim = if is_large { 4096 } else { 1024 };
    draft.choose("hidden_dim", hidden_dim, "for the size of the data set");
    let is_wide = is_large || !situation.is_pretrained;
    let low_dim = if is_wide { 256 } else { 128 };
    draft.choose("low_dim", low_dim, "for the data set and the weights");
    Some(())
}
