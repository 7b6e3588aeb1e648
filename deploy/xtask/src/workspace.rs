//! The folders of this workspace, and commands that run in it.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::show;

pub(crate) struct Workspace {
    pub(crate) root: PathBuf,
    pub(crate) target: PathBuf,
}

impl Workspace {
    /// Asks cargo for the target folder, because `CARGO_TARGET_DIR` or cargo's configuration may change it.
    pub(crate) fn find() -> Result<Self> {
        // Cargo does not build this program again in a copy of the clone, so the path of the build may be another's.
        let manifest =
            std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
        let root = Path::new(&manifest)
            .ancestors()
            .nth(2)
            .expect("xtask lies two folders below the root")
            .to_owned();
        let output = cargo(&root)
            .args(["metadata", "--no-deps", "--format-version", "1"])
            .output()
            .context("cannot run cargo")?;
        ensure!(
            output.status.success(),
            "`cargo metadata` failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        let metadata: serde_json::Value =
            serde_json::from_slice(&output.stdout).context("`cargo metadata` did not answer in JSON")?;
        let target = metadata["target_directory"]
            .as_str()
            .context("`cargo metadata` names no target folder")?;
        Ok(Self {
            root,
            target: PathBuf::from(target),
        })
    }

    pub(crate) fn cargo(&self, arguments: &[&str]) -> Command {
        let mut command = cargo(&self.root);
        command.args(arguments);
        command
    }

    /// Formats a command as a user would type it in the root folder.
    pub(crate) fn typed(&self, command: &Command) -> String {
        let program = Path::new(command.get_program());
        let program = match program.strip_prefix(&self.root) {
            Ok(ours) => ours.as_os_str(),
            Err(_) => program.file_name().unwrap_or(program.as_os_str()),
        };
        let mut typed = show::shell_word(program);
        for argument in command.get_args() {
            let below_root = Path::new(argument).strip_prefix(&self.root);
            typed.push(' ');
            typed += &show::shell_word(below_root.map_or(argument, Path::as_os_str));
        }
        typed
    }

    pub(crate) fn program(&self, name: &str) -> PathBuf {
        self.target.join("release").join(name)
    }
}

/// Uses the cargo that started xtask, and so the same toolchain.
fn cargo(root: &Path) -> Command {
    command(root, std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Returns a command without the variables that describe xtask's own package. Some build scripts watch them, so cargo
/// would build again whenever a developer changes between `cargo xtask` and `cargo build`.
pub(crate) fn command(root: &Path, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command.current_dir(root);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_can_be_pasted_into_a_shell_in_the_root() {
        let workspace = Workspace {
            root: PathBuf::from("/home/ada/m2t"),
            target: PathBuf::from("/home/ada/m2t/target"),
        };
        let mut command = Command::new(workspace.program("m2t"));
        command.args([
            "data",
            "synth",
            "/home/ada/m2t/target/demo",
            "/home/ada/my pictures",
            "--seed=3",
            "",
        ]);
        assert_eq!(
            workspace.typed(&command),
            "target/release/m2t data synth target/demo '/home/ada/my pictures' --seed=3 ''"
        );
        assert_eq!(workspace.typed(&Command::new("/opt/rust/bin/cargo")), "cargo");
    }
}
