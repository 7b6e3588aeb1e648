//! Collects facts about the machine, without judging them. Writes only a temporary file in the output folder.
//!
//! Sizes are in bytes.

pub(super) mod folders;
pub(super) mod link;
pub(super) mod loading;
pub(super) mod machine;
pub(super) mod programs;

/// Returns the value of the first line "name: value" in a text of the kernel.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.find_map(|(key, value)| (key.trim() == name).then(|| value.trim()))
}

#[cfg(test)]
mod tests;
