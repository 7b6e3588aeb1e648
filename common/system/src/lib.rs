//! What all programs need from Linux: the processor's instructions, stop signals, the death of their parent, file locks, synced folders, private
//! files, and addresses to listen on.

mod clock;
mod disk_error;
mod file_lock;
mod free_space;
mod instruction_set;
mod listen_address;
mod parent;
mod privacy;
mod replace_file;
mod size;
mod stop_signals;
mod sync_folder;
mod write_back;

pub use clock::Clock;
pub use disk_error::{disk_advice, is_disk_full};
pub use file_lock::{LockOutcome, lock};
pub use free_space::free_bytes;
pub use instruction_set::{has_bfloat16, instruction_set};
pub use listen_address::{
    address_of_route, host_name, listen_address, local_address_to, means_loopback_here,
};
pub use parent::{PARENT_ENV_VAR, follow_parent};
pub use privacy::{Privacy, make_private_folder, privacy};
pub use replace_file::{draft_in, folder_of, replace_file, replace_own_file};
pub use size::parse_size;
pub use stop_signals::{on_stop_request, stop_signals};
pub use sync_folder::sync_folder;
pub use write_back::WriteBack;
