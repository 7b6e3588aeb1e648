//! Installs the packages of `deploy/requirements/` into the clone. Idempotent, and instant once done.
//!
//! pip fetches even libtorch and the gate's tools: most machines have it, it verifies what it fetches, and it honours
//! their mirrors and proxies. A folder is renamed into place, so an interrupted set-up leaves none that looks complete.

use std::env::consts::ARCH;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::workspace::{self, Workspace, quoted};

pub(crate) const INSTALLERS: [&str; 3] = ["micromamba", "mamba", "conda"];

/// Lists the packages that a folder holds.
const STAMP: &str = "versions.txt";
const PIP: &str = "-m pip install --no-input --no-compile --disable-pip-version-check --only-binary :all:";
/// Older pips, such as 23, do not know that the newest of these versions of manylinux includes the others.
const PLATFORMS: &str = "_2_28 _2_27 _2_25 _2_18 _2_17 2014 _2_12 2010 _2_5 1";
/// Python runs it at each start. Collecting garbage takes a fifth of the time of importing torch, and more at the exit.
/// Benchmarks, which nextest does not run, keep Python's defaults.
const SITE: &str = "import atexit, gc, os\nif 'NEXTEST' in os.environ:\n    gc.set_threshold(500_000)\n    atexit.register(gc.freeze)\n";
/// Compiles the commonest modules once, which tests that begin together would each do.
const FIRST_IMPORT: &str = "import timm, torch, torchvision, transformers.modeling_utils";
/// Dependencies that need no libtorch, and take about as long as its download. `m2t-features` selects their features.
const FIRST_BUILD: &str = "build -pm2t-features -pserde_json -ptokio -pring -pblake3 --profile";
/// Nobody publishes it as a prebuilt program.
const SBOM_TOOL: &str = "cargo-cyclonedx@0.5.10";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Libtorch {
    Cpu,
    Cuda,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Python {
    Tests,
    /// With the peers that no test needs.
    Benchmarks,
}

/// Checks for a C++ compiler, and installs libtorch unless the user has one.
pub(crate) fn libtorch(workspace: &Workspace, wanted: Libtorch) -> Result<()> {
    // Cargo would find out only after minutes.
    ensure!(
        Command::new("sh")
            .args(["-c", "${CXX:-c++} --version"])
            .output()?
            .status
            .success(),
        "the C++ compiler does not run: install one (Debian, Ubuntu: `apt install g++`) or name it in CXX"
    );

    if std::env::var_os("LIBTORCH_USE_PYTORCH").is_some() {
        return Ok(());
    }
    if let Some(own) = std::env::var_os("LIBTORCH").map(PathBuf::from)
        && !is_ours(&own, &workspace.root)
    {
        ensure!(
            own.join("lib/libtorch_cpu.so").is_file() || std::env::var_os("LIBTORCH_LIB").is_some(),
            "LIBTORCH is {}, but there is no lib/libtorch_cpu.so in it: correct it, or unset it to have libtorch installed",
            own.display()
        );
        return Ok(());
    }

    let packages = libtorch_packages(workspace, wanted)?;
    provide(&workspace.root.join(".libtorch"), &packages, |folder| {
        pip_native(&packages, ARCH, folder)
    })
    .context("cannot install libtorch (to use your own, set LIBTORCH=/path or LIBTORCH_USE_PYTORCH=1)")
}

/// Like [`libtorch`], and compiles the first dependencies in `profile` during a download.
pub(crate) fn libtorch_while_compiling(workspace: &Workspace, wanted: Libtorch, profile: &str) -> Result<()> {
    let (done, result) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || done.send(libtorch(workspace, wanted)));
        if let Ok(without_download) = result.recv_timeout(Duration::from_secs(1)) {
            return without_download;
        }

        let compiled = workspace::run(workspace.cargo(FIRST_BUILD).arg(profile));
        result.recv()?.and(compiled)
    })
}

/// Installs libtorch for ARM into `folder`, whatever this machine is.
pub(crate) fn libtorch_for_arm(workspace: &Workspace, folder: &Path) -> Result<()> {
    let packages = requirements(workspace, "libtorch")?;
    provide(folder, &packages, |draft| pip_native(&packages, "aarch64", draft))
}

/// Returns a program that installs packages of conda-forge, if the machine has one.
pub(crate) fn installer() -> Option<&'static str> {
    let runs = |program: &&str| Command::new(program).arg("--version").output().is_ok();
    INSTALLERS.into_iter().find(runs)
}

/// `.cargo/config.toml` sets LIBTORCH for everything that cargo runs.
fn is_ours(given: &Path, root: &Path) -> bool {
    let above = given
        .ancestors()
        .nth(2)
        .and_then(|above| above.canonicalize().ok());
    given.ends_with(".libtorch/torch") && above == root.canonicalize().ok()
}

/// An installation for GPUs serves CPUs too.
fn libtorch_packages(workspace: &Workspace, wanted: Libtorch) -> Result<String> {
    let with_cuda = requirements(workspace, "libtorch-cuda")?;
    if wanted == Libtorch::Cuda || is_complete(&workspace.root.join(".libtorch"), &with_cuda) {
        return Ok(with_cuda);
    }
    requirements(workspace, "libtorch")
}

/// Provides `.python/python`, which runs the machine's Python with the packages of the tests.
pub(crate) fn python(workspace: &Workspace, wanted: Python) -> Result<()> {
    if std::env::var_os("M2T_PYTHON").is_some_and(|own| !own.is_empty()) {
        return Ok(());
    }
    let answer = python_version_and_path()?;
    let (_, executable) = answer.trim().split_once(' ').context("python3 does not run")?;

    let lightly = requirements(workspace, "lightly")?;
    let stamp = |packages: &str| format!("{packages}{lightly}{SITE}python {answer}");

    // An installation for benchmarks serves tests too.
    let folder = workspace.root.join(".python");
    let mut packages = requirements(workspace, "benchmarks")?;
    if wanted == Python::Tests && !is_complete(&folder, &stamp(&packages)) {
        packages = requirements(workspace, "tests")?;
    }

    provide(&folder, &stamp(&packages), |folder| {
        pip(&packages, folder)?;
        pip(&format!("--no-deps {lightly}"), folder)?;
        fs::write(folder.join("sitecustomize.py"), SITE)?;
        write_launcher(&folder.join("python"), executable)?;

        let mut python = workspace.command(folder.join("python"), "-c");
        python
            .env_remove("PYTHONDONTWRITEBYTECODE")
            .env_remove("LD_LIBRARY_PATH");
        workspace::run(python.arg(FIRST_IMPORT))
    })
    .context("cannot install deploy/requirements/tests.txt (to use your own Python, set M2T_PYTHON)")
}

fn python_version_and_path() -> Result<String> {
    let question = "import sys; print('%d.%d' % sys.version_info[:2], sys.executable)";
    let answer = Command::new("python3").args(["-c", question]).output();
    Ok(String::from_utf8(answer.context("python3 does not run")?.stdout)?)
}

fn write_launcher(path: &Path, python: &str) -> Result<()> {
    let variables = r#"PYTHONPATH="$(cd "$(dirname "$0")" && pwd)" PYTHONNOUSERSITE=1"#;
    workspace::write_script(path, &format!("{variables} exec {}", quoted(python)))
}

/// Provides cargo-nextest and cargo-deny, and returns their folder.
pub(crate) fn gate_tools(workspace: &Workspace) -> Result<PathBuf> {
    let tools = workspace.target.join("tools");
    let packages = requirements(workspace, "gate")?;
    provide(&tools, &packages, |folder| pip_native(&packages, ARCH, folder))?;
    Ok(tools.join("bin"))
}

/// Provides NVIDIA's headers, against which `tests/fake_gpu/build.sh` compiles the stand-in GPU.
pub(crate) fn cuda_headers(workspace: &Workspace) -> Result<()> {
    let packages = requirements(workspace, "cuda-headers")?;
    provide(&workspace.target.join("cuda-headers"), &packages, |folder| {
        pip_native(&packages, ARCH, folder)?;
        for libraries in ["nvidia/cu13/lib", "nvidia/cudnn/lib"] {
            fs::remove_dir_all(folder.join(libraries))?;
        }
        Ok(())
    })
    .context("cannot install deploy/requirements/cuda-headers.txt")
}

/// Provides the linters, and returns their folder. mypy is compiled for one version of Python.
pub(crate) fn lint_tools(workspace: &Workspace) -> Result<PathBuf> {
    let tools = workspace.target.join("lint-tools");
    let packages = requirements(workspace, "lint")?;
    let stamp = format!("{packages}python {}", python_version_and_path()?);
    provide(&tools, &stamp, |folder| pip(&packages, folder)).context("cannot install the linters")?;
    Ok(tools)
}

/// Provides the tools of `deploy/release/package.sh`, and returns their folder.
pub(crate) fn release_tools(workspace: &Workspace) -> Result<PathBuf> {
    let tools = workspace.target.join("release-tools");
    let packages = requirements(workspace, "release")?;
    provide(&tools, &format!("{packages}{SBOM_TOOL}"), |folder| {
        pip(&packages, folder)?;
        // Without optimisation it compiles in half the time.
        workspace::run(
            workspace
                .cargo("install --locked --debug --root")
                .arg(folder)
                .arg(SBOM_TOOL),
        )
    })?;
    Ok(tools)
}

/// Returns the packages of a file and of those that it includes, one per line.
fn requirements(workspace: &Workspace, name: &str) -> Result<String> {
    let text = fs::read_to_string(workspace.root.join(format!("deploy/requirements/{name}.txt")))?;
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| match line.strip_prefix("-r ") {
            Some(file) => requirements(workspace, file.trim_end_matches(".txt")),
            None => Ok(format!("{line}\n")),
        })
        .collect()
}

/// Installs packages for their programs and libraries alone, so the version of Python does not matter.
fn pip_native(packages: &str, architecture: &str, folder: &Path) -> Result<()> {
    ensure!(
        cfg!(target_os = "linux") && matches!(architecture, "x86_64" | "aarch64"),
        "the packages are only for Linux on x86-64 or 64-bit ARM"
    );

    let platforms: String = PLATFORMS
        .split(' ')
        .map(|age| format!("--platform manylinux{age}_{architecture} "))
        .collect();
    pip(
        &format!("--no-deps --python-version 3.11 {platforms}{packages}"),
        folder,
    )
}

fn pip(arguments: &str, folder: &Path) -> Result<()> {
    // On the same disk, so that no small /tmp is filled, and moving is renaming.
    let scratch = folder.join("tmp");
    fs::create_dir_all(&scratch)?;

    let mut pip = Command::new("python3");
    pip.args(PIP.split(' '))
        .args(arguments.split_whitespace())
        .arg("--target")
        .arg(folder);
    // A user's setting of `user = true` cannot be combined with a target folder.
    pip.envs([("PIP_USER", "0"), ("PIP_ROOT_USER_ACTION", "ignore")]);

    ensure!(
        pip.env("TMPDIR", &scratch)
            .stdout(std::io::stderr())
            .status()
            .is_ok_and(|status| status.success()),
        "`python3 -m pip` failed; it must be installed (Debian, Ubuntu: `apt install python3-pip`), reach its index, and find up to 8 GB free"
    );
    Ok(fs::remove_dir_all(scratch)?)
}

fn is_complete(folder: &Path, stamp: &str) -> bool {
    fs::read_to_string(folder.join(STAMP)).is_ok_and(|found| found == stamp)
}

/// Replaces `folder` with one that `fill` makes, unless it has this stamp.
fn provide(folder: &Path, stamp: &str, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let lock = File::create(folder.with_extension("lock"))?;
    lock.lock()?;
    if is_complete(folder, stamp) {
        return Ok(());
    }

    eprintln!("set-up: installing into {}, once", folder.display());
    let drafts = folder.with_extension("partial");
    // Removals fail if there is nothing to remove.
    let _ = fs::remove_dir_all(&drafts);
    // A pip that outlived an interrupted set-up must not write into this one's folder.
    let draft = drafts.join(std::process::id().to_string());

    let filled = fill(&draft).and_then(|()| {
        fs::write(draft.join(STAMP), stamp)?;
        let _ = fs::rename(folder, drafts.join("old"));
        Ok(fs::rename(&draft, folder)?)
    });

    let _ = fs::remove_dir_all(drafts);
    filled
}

#[cfg(test)]
mod tests;
