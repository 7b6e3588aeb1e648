//! Names runs and data sets by the shortest end of their paths that means something and tells them apart.

use std::path::{Path, PathBuf};

/// Folders that do not name their data set.
const SPLITS: [&str; 5] = ["train", "val", "valid", "validation", "test"];

/// Names runs, whose folders may be given in any form.
pub fn names(folders: &[PathBuf]) -> Vec<String> {
    let whole = |folder: &PathBuf| {
        folder
            .canonicalize()
            .or_else(|_| std::path::absolute(folder))
            .unwrap_or_default()
    };
    distinct_names(&Vec::from_iter(folders.iter().map(whole)))
}

/// Equal paths get equal names. The folders that hold all of them tell none apart, so they stay private.
pub fn distinct_names(paths: &[PathBuf]) -> Vec<String> {
    let name = |path: &PathBuf| {
        let holds_all = |folder: &&Path| {
            paths
                .iter()
                .all(|other| other.starts_with(folder) && other != folder)
        };
        let depth = path.ancestors().take_while(|folder| !holds_all(folder)).count();
        let is_own = |end: &&PathBuf| paths.iter().all(|other| other == path || !other.ends_with(end));

        let mut ends = ends_of(path);
        let mut allowed = Vec::from_iter(ends.next());
        allowed.extend(ends.take_while(|end| end.iter().count() <= depth));
        let end = allowed.iter().find(is_own).or(allowed.last());
        end.unwrap_or(path).display().to_string()
    };
    paths.iter().map(name).collect()
}

/// Returns the name of a path by itself: `photos`, `imagenet/val`, `fog/5` or `baseline/seed0`.
pub fn title(path: &Path) -> String {
    ends_of(path).next().unwrap_or_default().display().to_string()
}

/// Returns ever longer ends of a path, from the first that says more than a split, a number or a seed.
pub fn ends_of(path: &Path) -> impl Iterator<Item = PathBuf> {
    let parts = Vec::from_iter(path.iter().filter(|part| *part != "/"));
    let says_more = |part: &&std::ffi::OsStr| {
        let part = part.to_string_lossy();
        let word = part.trim_end_matches(|c: char| c.is_ascii_digit() || "-_=".contains(c));
        !SPLITS.contains(&&*part) && !["", "seed"].contains(&word)
    };

    let first = parts.iter().rposition(says_more).unwrap_or(0);
    (0..=first)
        .rev()
        .map(move |start| PathBuf::from_iter(&parts[start..]))
}

/// Returns what the folders of several seeds have in common: `lr/high` for `lr/high-0` and `lr/high-1`, or for `lr/high/seed0`.
pub fn without_seeds(folders: &[PathBuf]) -> PathBuf {
    let Some(first) = folders.first() else {
        return PathBuf::new();
    };

    let mut shared = PathBuf::new();
    for (place, part) in first.iter().enumerate() {
        let part = part.to_string_lossy();
        let mut common: &str = &part;
        let mut differs = false;
        for other in folders.iter().filter_map(|folder| folder.iter().nth(place)) {
            let other = other.to_string_lossy();
            differs |= other != part;
            let end = common
                .char_indices()
                .zip(other.chars())
                .take_while(|((_, own), other)| own == other)
                .last();
            common = &common[..end.map_or(0, |((start, own), _)| start + own.len_utf8())];
        }

        let unnumbered = common.trim_end_matches(|c: char| c.is_ascii_digit());
        let word = unnumbered.trim_end_matches(['-', '_', '=']);
        let short = word
            .strip_suffix('s')
            .filter(|rest| differs && (rest.is_empty() || rest.ends_with(['-', '_', '.'])));
        match word.strip_suffix("seed").or(short) {
            Some(rest) => {
                shared.extend(Some(rest.trim_end_matches(['-', '_', '.'])).filter(|rest| !rest.is_empty()));
            }
            None if differs => shared.extend(Some(word).filter(|word| !word.is_empty())),
            None => shared.push(common),
        }
    }
    shared
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(words: &str) -> Vec<PathBuf> {
        words
            .split(' ')
            .map(|word| Path::new("/home/me").join(word))
            .collect()
    }

    #[test]
    fn names_are_as_short_as_they_can_be() {
        for (given, expected) in [
            ("a/base a/fast", "base fast"),
            (
                "base/seed0 fast/seed0 base/seed1",
                "base/seed0 fast/seed0 base/seed1",
            ),
            ("c/fog/5 c/snow/5", "fog/5 snow/5"),
            ("one/x/clean two/x/clean noisy", "one/x/clean two/x/clean noisy"),
            ("client/run client/again/run", "run again/run"),
            ("run run/run", "run run/run"),
            ("imagenet/val imagenet/val", "imagenet/val imagenet/val"),
        ] {
            assert_eq!(distinct_names(&paths(given)).join(" "), expected);
        }
    }

    #[test]
    fn seeds_leave_the_name_of_their_setting() {
        for (given, expected) in [
            ("base/seed0 base/seed1", "base"),
            ("seed0/base seed1/base", "base"),
            ("lr0.3-seed10 lr0.3-seed11", "lr0.3"),
            ("lr0.3_1 lr0.3_2", "lr0.3"),
            ("fast/seed_7", "fast"),
            ("resnet50", "resnet50"),
            ("dino-s0 dino-s1", "dino"),
            ("dino/s0 dino/s1", "dino"),
            ("lars0 lars1", "lars"),
        ] {
            assert_eq!(without_seeds(&paths(given)), paths(expected)[0]);
        }
    }
}
