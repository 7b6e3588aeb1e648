//! What all programs need from Linux: the processor's cores and instructions, stop signals, the death of their parent,
//! peak memory, file locks, synced folders, private files, addresses to listen on, local time, and quoting for a shell.

mod disk;
mod listen_address;
mod memory;
mod outputs;
pub mod parallel;
mod privacy;
mod processor;
mod replace_file;
mod stop_signals;

pub use disk::{LockOutcome, lock, read_at_most, read_rest_at_most, read_text_at_most};
pub use disk::{
    WriteBack, disk_advice, free_bytes, is_disk_full, is_same_disk, may_pass, parse_size, paths_in,
};
pub use listen_address::{
    InterfaceAddress, address_of_route, host_name, interface_addresses, listen_address,
    listen_on_both_families, local_address_to, means_loopback_here,
};
pub use memory::{memory_limit, most_memory, peak_memory};
pub use outputs::{OutputError, OutputKind};
pub use privacy::{Privacy, make_private_folder, privacy, private_twin};
pub use processor::{core_pool, has_bfloat16, instruction_set, n_cores, processor_model};
pub use replace_file::{create_file, draft_in, folder_of, replace_file, replace_own_file, sync_folder};
pub use stop_signals::{ABORT, PARENT_ENV_VAR, follow_parent, on_stop_request, stop_signals};

/// Returns `text` as one word of a command that a user can paste into a shell.
pub fn shell_word(text: impl AsRef<std::ffi::OsStr>) -> String {
    let text = text.as_ref().to_string_lossy();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./#=@:".contains(c);
    if !text.is_empty() && !text.starts_with(['#', '=']) && text.chars().all(is_plain) {
        return text.into_owned();
    }

    // Fails only for a zero byte, which no shell could pass on.
    shlex::try_quote(&text).map_or_else(|_| format!("{text:?}"), Into::into)
}
