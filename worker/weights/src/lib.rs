//! Named tensors as bytes: checkpoint files, PyTorch's `.pth`, import and export. Nothing here needs libtorch.

pub mod backbone;
pub mod checkpoint;
pub mod encoder;
pub mod export;
pub mod features;
mod head;
pub mod hub;
pub mod import;
pub mod layout;
pub mod output_path;
pub mod pth;
mod safetensors_file;
mod settings;
pub mod snapshot;
mod source_tensors;
pub mod tensor_table;
mod torchvision;
mod values;
