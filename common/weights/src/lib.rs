//! Named tensors as bytes: checkpoint files, PyTorch's `.pth`, import and export. Nothing here needs libtorch.

pub mod checkpoint;
pub mod export;
pub mod features;
mod head;
pub mod health;
pub mod hub;
pub mod import;
pub mod initial;
mod loss_file;
pub mod pth;
mod safetensors_file;
pub mod snapshot;
mod source_form;
pub mod state_spec;
pub mod tensor_table;
mod torchvision;

use m2t_common::network::tensors::source as source_tensors;
