//! Reasons why a folder cannot be used as a data set. Each message says what to do.

use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    #[error("the data folder {0} does not exist on this machine; with --data, pass a folder of images")]
    Missing(PathBuf),
    #[error(
        "the data folder {0} holds no class folder and no image (.jpg, .png, .webp or .bmp); put the images of \
         each class into a folder of its own, or images without classes directly into the data folder"
    )]
    NoImage(PathBuf),
    #[error("the class folder {0} holds no .jpg, .png, .webp or .bmp file; add images or remove the folder")]
    EmptyClass(PathBuf),
    #[error(
        "the folders of {root} look like parts of a data set ({names}), not like classes, and none is called train; \
         pass one of them with --data"
    )]
    NoTrainingPart { root: PathBuf, names: String },
    #[error("the pack {0} is not finished; run m2t data pack with the same two folders again to complete it")]
    UnfinishedPack(PathBuf),
    #[error("the pack's file {path} cannot be read; restore it, or make the pack again with m2t data pack")]
    ReadPack { path: PathBuf, source: io::Error },
    #[error(
        "the pack's file {path} is damaged ({what}); restore it, or make the pack again with m2t data pack"
    )]
    DamagedPack { path: PathBuf, what: String },
    #[error("the name of the class folder {0} is not UTF-8; rename it")]
    Name(PathBuf),
    #[error("{path} cannot be read; check that it exists and that its permissions allow it")]
    Read { path: PathBuf, source: io::Error },
}
