//! The labelled images of the benchmarks that measure accuracy.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::programs::succeed;

const MISSING: &str = "the usual data sets are not there; name yours with --data";

/// A folder with `train` and held-out images.
pub(crate) struct DataSet {
    pub(crate) folder: PathBuf,
    /// Parts of all images, of which each is held out once; 0 to classify the held-out images.
    pub(crate) n_folds: u32,
}

impl DataSet {
    /// Its held-out images are too few to be classified alone.
    pub(crate) fn clothing() -> Result<Self> {
        let folder = usual_folder()?.join("clothing");
        Ok(Self { folder, n_folds: 5 })
    }

    pub(crate) fn usual(name: &str) -> Result<Self> {
        Self::of_user(&usual_folder()?.join(name), 0)
    }

    /// Copies the images into `scratch`, with every fourth training image among the held-out ones.
    pub(crate) fn clothing_split(scratch: &Path) -> Result<Self> {
        let whole = Self::clothing()?.folder;
        let folder = scratch.join("clothing");
        for part in ["train", "val"] {
            for (place, image) in images(&whole.join(part))?.into_iter().enumerate() {
                let to_part = if place % 4 == 0 { "val" } else { part };
                let copy = folder.join(to_part).join(image.strip_prefix(whole.join(part))?);
                std::fs::create_dir_all(copy.with_file_name(""))?;
                std::fs::write(copy, std::fs::read(&image)?)?;
            }
        }
        Ok(Self { folder, n_folds: 0 })
    }

    /// Unpacks the images into `scratch`, unless they are there.
    pub(crate) fn cifar10(scratch: &Path) -> Result<Self> {
        let folder = scratch.join("cifar10");
        if !folder.exists() {
            let draft = tempfile::tempdir_in(scratch)?;
            for part in ["train", "test"] {
                let archive = usual_folder()?.join(format!("cifar10/{part}.tar.xz"));
                succeed(
                    Command::new("tar")
                        .arg("-xf")
                        .arg(archive)
                        .arg("-C")
                        .arg(draft.path()),
                )
                .context(MISSING)?;
            }
            std::fs::rename(draft.keep(), &folder)?;
        }
        Ok(Self { folder, n_folds: 0 })
    }

    pub(crate) fn of_user(folder: &Path, n_folds: u32) -> Result<Self> {
        let folder = folder
            .canonicalize()
            .with_context(|| format!("cannot read {}", folder.display()))?;
        Ok(Self { folder, n_folds })
    }

    pub(crate) fn name(&self) -> String {
        self.folder
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    }

    /// Copies up to `n` held-out images, evenly from all classes, into the flat folder `to`.
    pub(crate) fn copy_held_out(&self, n: usize, to: &Path) -> Result<()> {
        let all = images(&self.held_out()?)?;
        let n = n.min(all.len());
        std::fs::create_dir_all(to)?;
        for place in 0..n {
            let image = &all[place * all.len() / n];
            let copy = to.join(place.to_string());
            let ending = image.extension().unwrap_or_default();
            std::fs::write(copy.with_extension(ending), std::fs::read(image)?)?;
        }
        Ok(())
    }

    /// Returns the option without which m2t would leave out the held-out images, if they are called `test`.
    pub(crate) fn named_test_split(&self) -> Option<String> {
        let test = self.held_out().ok().filter(|folder| folder.ends_with("test"))?;
        Some(format!("--val={}", test.display()))
    }

    pub(crate) fn held_out(&self) -> Result<PathBuf> {
        let mut folders = ["val", "test"].into_iter().map(|name| self.folder.join(name));
        let found = folders.find(|folder| folder.is_dir());
        found.with_context(|| format!("{} has no folder val or test", self.folder.display()))
    }
}

fn usual_folder() -> Result<PathBuf> {
    let clothing_train = testbed::real_photographs().context(MISSING)?;
    Ok(clothing_train.join("../..").canonicalize()?)
}

/// Returns the files in the folders of the classes.
pub(crate) fn images(part: &Path) -> Result<Vec<PathBuf>> {
    let classes = sorted(part)?.into_iter().filter(|class| class.is_dir());
    let by_class: Vec<Vec<PathBuf>> = classes.map(|class| sorted(&class)).collect::<Result<_>>()?;
    Ok(by_class.concat())
}

fn sorted(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    let mut paths: Vec<PathBuf> = entries.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    paths.sort();
    Ok(paths)
}
