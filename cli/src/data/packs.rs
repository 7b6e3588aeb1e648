//! `m2t data pack` and `m2t data unpack`.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use indicatif::{HumanBytes, HumanCount};
use m2t_common::{UsageError, counted};
use m2t_data::IndexError;
use m2t_data::pack::unpack::{self, UnpackError};
use m2t_data::pack::{self, Choice, Pack, PackError};
use m2t_program::annotations::AnnotationArgs;

use super::{tell, with_archive_bar, with_progress_bar};

#[derive(Args)]
#[command(
    after_help = "OUT can replace DIR in every command, with the same samples, the same fingerprint\n\
                  and the same training result. If packing is interrupted, repeat the command to\n\
                  continue.\n\n\
                  If DIR has masks or boxes, OUT keeps them, with their held-out images and the\n\
                  options for annotations.\n\n\
                  Compressed tar files and parquet files are converted, which needs twice the\n\
                  space of the images for a while. If they have held-out images, OUT gets the\n\
                  packs train and val.\n\n\
                  m2t data check OUT verifies the pack; m2t data unpack restores DIR.\n\n\
                  Exit codes: 0 success; 1 failure, after which the same command continues; 2 a\n\
                  folder or the size is invalid, and nothing was changed."
)]
pub struct PackOptions {
    /// Images, as for m2t train, or a compressed tar file or parquet files
    #[arg(required = true)]
    dir: Vec<PathBuf>,
    /// New or empty folder for the pack, or one of an interrupted command
    out: PathBuf,
    /// Size of the pack's files, such as 512MiB [default: 1GiB, or more for very large data sets]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    shard_size: Option<u64>,
    /// Column of parquet files that holds the images [default: the one called image or the like, or the only one that
    /// holds no masks]
    #[arg(long, value_name = "NAME")]
    image_column: Option<String>,
    /// Leave out the images that m2t data check takes for masks or depth maps. Held-out images are packed too, as in a
    /// conversion
    #[arg(long)]
    without_masks: bool,
    /// Leave out damaged archives, and of a plain tar file only what follows the damage. Held-out images are packed too
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    annotations: AnnotationArgs,
}

#[derive(Args)]
#[command(
    after_help = "Verifies every image before writing it, and never overwrites a file. If the command\n\
                  is interrupted, repeat it to finish.\n\n\
                  Exit codes: 0 success; 1 failure, or the pack is damaged; 2 a folder is invalid."
)]
pub struct UnpackOptions {
    /// Pack to read
    pack: PathBuf,
    /// Folder for the images, and for their annotations
    dir: PathBuf,
}

pub fn pack(options: PackOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let what = Pack {
        from: m2t_data::data_paths::join(&options.dir),
        to: options.out,
        shard_size: options.shard_size,
    };
    let choice = Choice {
        image_column: options.image_column.as_deref(),
        leaves_out_masks: options.without_masks,
        skips_damaged: options.skip_damaged,
        annotations: Some(&options.annotations.options()),
    };
    let packed = with_archive_bar(|reading| {
        with_progress_bar("packing", |packing| {
            pack::pack_reading(&what, choice, reading, packing)
        })
    });

    match packed {
        Ok(done) => {
            tell(&done.notes);
            writeln!(
                out,
                "{}: {} images, {}, in {}, {} of them from an earlier command; fingerprint {}",
                what.to.display(),
                HumanCount(done.n_samples),
                HumanBytes(done.bytes),
                counted(done.n_shards as u64, "file"),
                HumanCount(done.n_there as u64),
                done.fingerprint
            )?;
            Ok(ExitCode::SUCCESS)
        }
        Err(
            failed @ (PackError::Read { .. }
            | PackError::Write { .. }
            | PackError::Busy(_)
            | PackError::Data(IndexError::Convert { .. } | IndexError::Store(_))),
        ) => Err(failed.into()),
        Err(refused) => Err(UsageError::of(refused).into()),
    }
}

pub fn unpack(options: UnpackOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let UnpackOptions { pack, dir } = options;
    match with_progress_bar("unpacking", |progress| unpack::unpack(&pack, &dir, progress)) {
        Ok(done) => {
            let dir = dir.display();
            let [new, there] = [done.n_new, done.n_there].map(HumanCount);
            writeln!(out, "{dir}: {new} images unpacked, {there} already present")?;
            Ok(ExitCode::SUCCESS)
        }
        Err(refused @ (UnpackError::Pack(_) | UnpackError::NoPack(_))) => Err(UsageError::of(refused).into()),
        Err(failed) => Err(failed.into()),
    }
}

/// Parses a size such as "1GiB" into bytes.
fn size(text: &str) -> Result<u64, String> {
    match m2t_system::parse_size(text)? {
        0 => Err(format!("{text} is not a size; write for example 512MiB")),
        size => Ok(size),
    }
}

#[cfg(test)]
mod tests;
