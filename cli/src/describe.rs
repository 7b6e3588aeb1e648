//! `m2t completions` and `m2t man`: shell completions and man pages of all programs.
//!
//! Each installed program describes its own command line.

use std::ffi::OsStr;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use m2t_common::UsageError;
use m2t_program::describe::{ASK, with_outline};
use m2t_system::OutputKind;
use m2t_trainer_client::Trainer;

const PROGRAMS: [&str; 4] = ["m2t", "m2t-coordinator", "m2t-worker", "m2t-trainer"];
/// The commands that `m2t` passes on to `m2t-trainer`, with all their arguments.
const PASSED_ON: [&str; 7] = [
    "knn", "probe", "export", "features", "choose", "predict", "import",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[derive(Args)]
#[command(after_long_help = COMPLETIONS)]
pub struct CompletionsOptions {
    /// Shell to write completions for
    shell: Shell,
    /// Write one file per program to DIR, named as the shell expects [default: print all to standard output]
    #[arg(short = 'o', long, visible_alias = "output", value_name = "DIR")]
    to: Option<PathBuf>,
}

#[derive(Args)]
#[command(after_long_help = MAN)]
pub struct ManOptions {
    /// Folder for the man pages, such as ~/.local/share/man/man1
    dir: PathBuf,
}

const COMPLETIONS: &str = "\
Covers m2t, m2t-coordinator, m2t-worker and m2t-trainer.

Examples:
  source <(m2t completions bash)     in this shell, or in ~/.bashrc
  source <(m2t completions zsh)      in ~/.zshrc, after compinit
  m2t completions fish --to ~/.config/fish/completions

Exit codes: 0 success; 1 failure; 2 another file is in the way.";

const MAN: &str = "\
Writes one page per program and command, such as m2t.1 and m2t-status.1.

Example:
  m2t man ~/.local/share/man/man1 && man m2t-status

Exit codes: 0 success; 1 failure; 2 another file is in the way.";

pub fn completions(options: &CompletionsOptions, out: &mut impl Write) -> Result<ExitCode> {
    options.to.as_deref().map_or(Ok(()), make)?;

    let shell = crate::value_name(&options.shell);
    ask_all("completions", shell.as_ref(), |program, script| {
        // The names under which the shells look for completions.
        let path = match (&options.to, options.shell) {
            (None, _) => return Ok(out.write_all(script)?),
            (Some(folder), Shell::Bash) => folder.join(program),
            (Some(folder), Shell::Zsh) => folder.join(format!("_{program}")),
            (Some(folder), Shell::Fish) => folder.join(format!("{program}.fish")),
        };
        install(OutputKind("a script of completions"), &path, script)
    })
}

pub fn man(options: &ManOptions) -> Result<ExitCode> {
    make(&options.dir)?;
    let drafts = tempfile::tempdir().context("cannot create a temporary folder")?;
    ask_all("man", drafts.path().as_os_str(), |_, _| Ok(()))?;

    for draft in std::fs::read_dir(&drafts)? {
        let draft = draft?;
        install(
            OutputKind("a man page"),
            &options.dir.join(draft.file_name()),
            &std::fs::read(draft.path())?,
        )?;
    }
    Ok(ExitCode::SUCCESS)
}

fn install(kind: OutputKind, to: &Path, content: &[u8]) -> Result<()> {
    kind.check(to).map_err(UsageError::of)?;
    Ok(kind.write(to, |file| file.write_all(content))?)
}

/// Adds the options of the commands that `m2t-trainer` runs. Without a trainer that answers, they stay undescribed.
pub fn with_trainers_options(command: clap::Command) -> clap::Command {
    match Trainer::installed().and_then(|trainer| trainer.outline()) {
        Ok(outline) => with_outline(command, &PASSED_ON, outline.as_bytes()),
        Err(_) => command,
    }
}

fn make(folder: &Path) -> Result<()> {
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create the folder {}", folder.display()))
}

/// Calls `take` with the name and the answer of each installed program.
fn ask_all(topic: &str, detail: &OsStr, mut take: impl FnMut(&str, &[u8]) -> Result<()>) -> Result<ExitCode> {
    for program in PROGRAMS {
        let path = crate::sibling_program(program)?;
        let shown = path.display();
        if !path.is_file() {
            m2t_program::log::write_stderr(&format!("m2t: skipping {shown}: it is not installed"));
            continue;
        }

        let answer = Command::new(&path).args([ASK, topic]).arg(detail).output();
        let answer = answer.with_context(|| format!("cannot run {shown}"))?;
        if !answer.status.success() {
            let said = String::from_utf8_lossy(answer.stderr.trim_ascii());
            bail!("{shown} cannot describe its command line; install the version of this m2t: {said}");
        }

        take(program, &answer.stdout)?;
    }
    Ok(ExitCode::SUCCESS)
}
