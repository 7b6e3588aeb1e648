//! Why an export is refused, or fails.

use std::path::PathBuf;

use m2t_run_files::quality;
use m2t_system::OutputError;

use super::ExportFormat;
use crate::checkpoint::CheckpointError;
use crate::snapshot::SnapshotError;
use crate::source_form::LostForm;

#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("{} holds no checkpoint; give a run's output folder, or the folder of one of its checkpoints", run.display())]
    NoCheckpoint { run: PathBuf },
    #[error(transparent)]
    NoBest(#[from] quality::NoBest),
    #[error(transparent)]
    Defective(#[from] m2t_common::UsageError),
    #[error("cannot export this checkpoint; try another one of the run")]
    Checkpoint(#[from] CheckpointError),
    #[error("the checkpoint {} was written by another version of m2t; export it with that version", folder.display())]
    Foreign { folder: PathBuf, source: SnapshotError },
    #[error("{} has a linear head and no encoder; give the run whose encoder it evaluates, or use --what all", checkpoint.display())]
    LinearHead { checkpoint: PathBuf },
    #[error("the format is not clear from the name {}; end it in .safetensors or .pth or .onnx, or add --format, such as --format timm for a folder", .0.display())]
    Format(PathBuf),
    #[error("--what all exports both networks under the checkpoint's names; leave out --side and --names")]
    AllHasNoSide,
    #[error("the format {0} holds an encoder only; leave out --what all, or export to .safetensors or .pth")]
    OnlyEncoder(ExportFormat),
    #[error(
        "--projector needs one encoder in .safetensors, .pth or .onnx; leave it out, or choose such a format"
    )]
    NoProjector,
    #[error("--labels adds a classifier to one encoder; leave out --what all and --projector")]
    NoHead,
    #[error("only ONNX can hold the preprocessing; end the name in .onnx, or leave out --preprocess")]
    NoPreprocessing,
    #[error("--what all exports a state as it is; leave out --pixels")]
    AllHasItsSize,
    #[error("{} holds one encoder; leave out --best, --side, --what and --projector, or give a run", .0.display())]
    OneEncoder(PathBuf),
    #[error("the network exceeds the 2 GB of an ONNX file; choose another format, or distil it first")]
    TooLarge,
    #[error("cannot read the weights")]
    Read(#[source] std::io::Error),
    #[error(
        "the backbone {0} is exported as its module's state dict, or to ONNX, and only a plain ViT of timm as a folder for timm; end the name in .onnx, or in .safetensors or .pth without --names, --projector and --labels"
    )]
    OnlyStateDict(String),
    #[error(
        "this network is exported for {0}, or to ONNX; give --format {0} without --names and --projector, or end the name in .onnx"
    )]
    OwnLibrary(ExportFormat),
    #[error("transformers has no classifier for {0}; end the name in .onnx, or leave out --labels")]
    NoClassifier(&'static str),
    #[error(
        "{0} has no classifier that takes the mean of the patches; end the name in .onnx or .safetensors, or repeat m2t eval --set linear.patches=false"
    )]
    NoPatchClassifier(ExportFormat),
    #[error("{0}")]
    Pixels(String),
    #[error("the format {0} has its own names; leave out --names")]
    OwnNames(ExportFormat),
    #[error(
        "{library} has no {network} with {setting}; export to .onnx, or to .safetensors for m2t.load_encoder"
    )]
    NoSuchNetwork {
        library: ExportFormat,
        network: &'static str,
        setting: String,
    },
    #[error(
        "--like-source keeps the source's layers, names and size; leave it out, or leave out --what, --names, --pixels, --projector, --labels and ONNX"
    )]
    NotLikeSource,
    #[error(
        "no record of this checkpoint's source is beside it; give the output folder of a run that began with pretrained weights in m2t 0.15 or later, or leave out --like-source"
    )]
    NoSource,
    #[error(
        "the run's source was no folder for {0}; end the name in .safetensors or .pth, or leave out --like-source"
    )]
    NoFolderOfSource(ExportFormat),
    #[error(
        "--like-source needs the weights that the run began with, but {0} is missing or has changed; put them back, or leave out the option"
    )]
    LostSource(String),
    #[error(
        "the run's source takes BGR, which a model folder cannot state; end the name in .safetensors or .pth, or leave out --like-source"
    )]
    BgrFolder,
    #[error("{0}; restore it from a copy of the run, or export with --pixels {1} and without --like-source")]
    LostForm(LostForm, u32),
    #[error(
        "the run in this folder began with another network than the checkpoint has; move the checkpoint out of the folder, and export it there"
    )]
    OtherSource,
    #[error(transparent)]
    Place(#[from] OutputError),
}
