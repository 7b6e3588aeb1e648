//! The names of archives: their format, and the folder that each stands for.

use std::ffi::OsStr;

use m2t_labels::part_name::PartName;

/// In the order of preference among archives with one stem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Format {
    Tar,
    Zip,
    TarGz,
    TarXz,
    Parquet,
    TarZst,
    /// An archive that m2t cannot read.
    Other,
}

/// So many images beside archives are previews. With more, the archives are backups, or were unpacked.
pub(crate) const MAX_PREVIEWS: usize = 8;

const ENDINGS: [(&str, Format); 12] = [
    (".tar", Format::Tar),
    (".zip", Format::Zip),
    (".tar.gz", Format::TarGz),
    (".tgz", Format::TarGz),
    (".tar.xz", Format::TarXz),
    (".txz", Format::TarXz),
    (".parquet", Format::Parquet),
    (".tar.bz2", Format::Other),
    (".tbz2", Format::Other),
    (".tar.zst", Format::TarZst),
    (".7z", Format::Other),
    (".rar", Format::Other),
];

/// Endings of single files that Kaggle zips, as in `train.csv.zip`.
const TEXTS: [&str; 4] = [".csv", ".tsv", ".json", ".txt"];
/// Words after which any number counts shards.
const PIECES: [&str; 7] = ["shard", "part", "chunk", "batch", "data", "images", "img"];
const SEPARATORS: [char; 4] = ['-', '_', '.', ' '];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ArchiveName {
    pub(crate) format: Format,
    /// The name without its ending.
    pub(crate) stem: String,
    /// The folder that the archive stands for: its stem, without the number of a shard. Empty if the name is only
    /// such a number.
    pub(crate) folder: String,
}

impl ArchiveName {
    pub(crate) fn parse(name: &OsStr) -> Option<Self> {
        let name = name.to_str()?;
        let (stem, format) = ENDINGS
            .iter()
            .find_map(|(ending, format)| Some((without_ending(name, ending)?, *format)))?;
        if name.starts_with('.') || TEXTS.iter().any(|ending| without_ending(stem, ending).is_some()) {
            return None;
        }

        Some(Self {
            format,
            stem: stem.to_owned(),
            folder: without_shard_number(stem).to_owned(),
        })
    }

    /// Returns the number of a shard, and their total if the name has it, as `train-00001-of-00294` does.
    pub(crate) fn shard(&self) -> Option<(u64, Option<u64>)> {
        let is_other = |letter: char| !letter.is_ascii_digit();
        let last_number = |text: &str| text.rsplit(is_other).next()?.parse::<u64>().ok();
        if let Some((before, after)) = self.stem.rsplit_once("-of-")
            && let Some(total) = after.split(is_other).next().and_then(|total| total.parse().ok())
        {
            return Some((last_number(before)?, Some(total)));
        }

        let is_shard = without_shard_number(&self.stem) != self.stem;
        Some((last_number(&self.stem).filter(|_| is_shard)?, None))
    }
}

fn without_ending<'a>(name: &'a str, ending: &str) -> Option<&'a str> {
    let (stem, end) = name.split_at_checked(name.len().checked_sub(ending.len())?)?;
    end.eq_ignore_ascii_case(ending).then_some(stem)
}

/// `n01440764` and `7` are classes. `train-0001`, `train-00001-of-00294`, `part1` and `00001` are shards.
fn without_shard_number(stem: &str) -> &str {
    let is_digit = |letter: char| letter.is_ascii_digit();
    let numbered = match stem.rsplit_once("-of-") {
        Some((numbered, total)) if numbered.ends_with(is_digit) && total.starts_with(is_digit) => numbered,
        _ => stem,
    };

    let before = numbered.trim_end_matches(is_digit);
    let n_digits = numbered.len() - before.len();
    let name = before.trim_end_matches(SEPARATORS);

    let is_apart = name.is_empty() || name != before;
    let last_word = name.rsplit(SEPARATORS).next().unwrap_or_default();
    let is_piece = PIECES.iter().any(|word| last_word.eq_ignore_ascii_case(word));
    let is_counted = n_digits >= 3 || numbered != stem || PartName::parse(name).is_some();
    if n_digits > 0 && (is_piece || (is_apart && is_counted)) {
        name
    } else {
        stem
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_stand_for_one_folder_and_other_archives_for_their_own() {
        for (name, folder) in [
            ("n01440764.tar", "n01440764"),
            ("7.tar", "7"),
            ("class_12.ZIP", "class_12"),
            ("train2017.zip", "train2017"),
            ("ILSVRC2012_img_train.tar", "ILSVRC2012_img_train"),
            ("ILSVRC2012_img_train_t3.tar", "ILSVRC2012_img_train_t3"),
            ("imagenet1k-validation-07.tar", "imagenet1k-validation"),
            ("train-00000-of-00294-8f3a.parquet", "train"),
            ("takeout-001.tgz", "takeout"),
            ("part1.tar.gz", "part"),
            ("00017.tar", ""),
        ] {
            assert_eq!(ArchiveName::parse(name.as_ref()).unwrap().folder, folder);
        }
        for name in ["train.csv.zip", "a.jpg", "tar", ".tar", "._a.tar", "ä"] {
            assert_eq!(ArchiveName::parse(name.as_ref()), None, "{name}");
        }
    }
}
