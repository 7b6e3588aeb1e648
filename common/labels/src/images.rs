//! Finds the image that a cell of a table names.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::rc::Rc;

use itertools::Itertools;
use m2t_pictures::formats;
use percent_encoding::percent_decode_str;
use unicode_normalization::UnicodeNormalization;

/// Label Studio puts so many hexadecimal digits and a hyphen before the name of an uploaded file, and as many with two
/// underscores before that of a file which it copies into an export.
const UPLOAD_DIGITS: usize = 8;
/// Characters without a width.
const INVISIBLE: [char; 6] = [
    '\u{ad}', '\u{200b}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}',
];

#[derive(Default)]
pub(super) struct ImageNames<'a> {
    /// By the file's name, by the stem, and by the stem without case and leading zeros. Namesakes are sorted by their folders.
    by_key: [HashMap<String, Vec<Image<'a>>>; 3],
    /// By the name that an upload to Label Studio leaves of the file's, if that is another one.
    as_uploaded: HashMap<String, Vec<&'a str>>,
    /// The name of the folder below which the images are named.
    root: String,
    /// The names of the folders that directly hold images.
    folders: HashSet<String>,
}

#[derive(Clone)]
struct Image<'a> {
    path: &'a str,
    /// Tidy, from the innermost.
    folders: Rc<[String]>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Match<'a> {
    /// With the extension.
    Exact(&'a str),
    Similar(&'a str),
    Several(&'a str, &'a str),
    None,
}

impl<'a> Match<'a> {
    pub(super) fn image(self) -> Option<&'a str> {
        match self {
            Self::Exact(image) | Self::Similar(image) => Some(image),
            Self::Several(..) | Self::None => None,
        }
    }
}

impl<'a> ImageNames<'a> {
    /// `images` are paths below a folder that is called `root`.
    pub(super) fn of(root: &str, images: &BTreeSet<&'a String>) -> Self {
        let mut names = Self {
            root: tidy(root),
            ..Self::default()
        };

        let by_folder = images.iter().copied().into_group_map_by(|image| {
            let (folders, _) = image.rsplit_once('/')?;
            Some(folders)
        });
        let by_folder = by_folder.into_iter().map(|(folders, images)| {
            let folders: Rc<[String]> = folders
                .iter()
                .flat_map(|path| path.rsplit('/'))
                .map(tidy)
                .collect();
            (folders, images)
        });

        for (folders, images) in by_folder.sorted() {
            names
                .folders
                .insert(folders.first().cloned().unwrap_or_else(|| tidy(root)));
            for path in images {
                let folders = Rc::clone(&folders);
                names.add(&Image { path, folders });
            }
        }
        names
    }

    fn add(&mut self, image: &Image<'a>) {
        let name = tidy(image.path.rsplit('/').next().unwrap_or(image.path));
        for (map, key) in self.by_key.iter_mut().zip(keys(&name)) {
            let namesakes = map.entry(key).or_insert_with(|| Vec::with_capacity(1));
            namesakes.push(image.clone());
        }

        let uploaded = as_uploaded(&name);
        if uploaded != name {
            self.as_uploaded.entry(uploaded).or_default().push(image.path);
        }
    }

    pub(super) fn has_folder(&self, name: &str) -> bool {
        self.folders.contains(name)
    }

    /// Labels often have a path, lack the extension or have another one. Spreadsheets drop leading zeros, and tools for
    /// labelling write addresses.
    pub(super) fn find(&self, cell: &str) -> Match<'a> {
        let found = self.find_path(cell);
        if found != Match::None {
            return found;
        }

        let Some(path) = path_in_address(cell) else {
            return Match::None;
        };
        let Some(name) = without_upload_prefix(&path) else {
            return self.find_path(&path);
        };
        let unchanged = self.by_key[0]
            .get(name)
            .into_iter()
            .flatten()
            .map(|image| image.path);
        let renamed = self.as_uploaded.get(name).into_iter().flatten().copied();
        match unchanged.chain(renamed).take(2).collect_vec()[..] {
            [] => Match::None,
            [image] => Match::Exact(image),
            [a, b, ..] => Match::Several(a, b),
        }
    }

    fn find_path(&self, cell: &str) -> Match<'a> {
        let (folders, name) = cell.rsplit_once(['/', '\\']).unwrap_or(("", cell));
        // Such a cell is a line that was split at the wrong separator.
        if folders.contains([';', '\t', '|']) {
            return Match::None;
        }

        // first/1.jpg is not second/1.jpg, even if the former is missing.
        let folder = folder_of(cell).filter(|folder| self.has_folder(folder));
        for (rank, (map, key)) in self.by_key.iter().zip(keys(name)).enumerate() {
            let namesakes = map.get(&key).map_or(&[][..], Vec::as_slice);
            match self.closest(namesakes, cell, folder.as_deref()) {
                [] => {}
                [image] if rank == 0 => return Match::Exact(image.path),
                [image] => return Match::Similar(image.path),
                [a, b, ..] => return Match::Several(a.path, b.path),
            }
        }
        Match::None
    }

    /// Returns the `namesakes` in `folder` that share most of their last folders with `cell`. Of these, it prefers those without
    /// further folders.
    fn closest<'b>(&self, namesakes: &'b [Image<'a>], cell: &str, folder: Option<&str>) -> &'b [Image<'a>] {
        let mut closest = namesakes;
        let mut n_shared = 0;
        for named in cell.rsplit(['/', '\\']).skip(1) {
            match with_folder(closest, n_shared, Some(named)) {
                [] => break,
                closer => closest = closer,
            }
            n_shared += 1;
        }

        // An address spells the folder in its own way, and the root is in no image's path.
        if let Some(folder) = folder
            && (n_shared == 0 || closest[0].folders[0] != folder)
        {
            return match with_folder(namesakes, 0, None) {
                at_top @ [_, ..] if folder == self.root => at_top,
                _ => with_folder(namesakes, 0, Some(folder)),
            };
        }
        match with_folder(closest, n_shared, None) {
            [] => closest,
            complete => complete,
        }
    }
}

/// Returns the `images` whose folder at this `level` is `name`. They must have the same folders at the levels within it.
fn with_folder<'a, 'b>(images: &'b [Image<'a>], level: usize, name: Option<&str>) -> &'b [Image<'a>] {
    let order = |image: &Image<'_>| image.folders.get(level).map(String::as_str).cmp(&name);
    let start = images.partition_point(|image| order(image).is_lt());
    &images[start..images.partition_point(|image| order(image).is_le())]
}

/// Returns the path of an image in a URL, or in Label Studio's address of a local file.
pub(super) fn path_in_address(cell: &str) -> Option<String> {
    let path = match cell.split_once("?d=") {
        Some((_, local)) => local,
        None => cell.split('?').next()?,
    };
    is_image(path).then(|| tidy(&percent_decode_str(path).decode_utf8_lossy()))
}

fn without_upload_prefix(path: &str) -> Option<&str> {
    let name = path.rsplit(['/', '\\']).next()?;
    let (prefix, rest) = name.split_at_checked(UPLOAD_DIGITS)?;
    let original = match rest.strip_prefix("__") {
        Some(copied) => copied,
        None => rest.strip_prefix('-')?,
    };

    // Eight decimal digits are more often a date.
    let is_of_tool = path.contains("upload/") || (rest.starts_with("__") && path.contains("images"));
    let may_be_date = prefix.bytes().all(|byte| byte.is_ascii_digit()) && !is_of_tool;
    if may_be_date || !prefix.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    Some(original)
}

/// Label Studio stores files through Django, which replaces spaces and drops punctuation.
fn as_uploaded(name: &str) -> String {
    let name = name.replace(' ', "_");
    name.replace(|c: char| !c.is_alphanumeric() && !"-_.".contains(c), "")
}

fn keys(name: &str) -> [String; 3] {
    let stem = stem(name);
    // pandas writes a column of numbers with a gap as 7.0.
    let whole = stem.strip_suffix(".0").unwrap_or(stem);
    let loose = match whole.parse::<u64>() {
        Ok(number) => number.to_string(),
        Err(_) => stem.to_lowercase(),
    };
    [name.to_owned(), stem.to_owned(), loose]
}

/// Makes texts equal that look equal, such as a cell of a table and the name of an image. Removes what nobody sees:
/// spaces of any kind beyond single ones, characters without a width, and the two ways to write an accent.
pub(super) fn tidy(cell: &str) -> String {
    let visible: String = cell.chars().filter(|c| !INVISIBLE.contains(c)).nfc().collect();
    visible.split_whitespace().join(" ")
}

/// Returns `name` with composed accents, and with decomposed ones, as macOS writes them.
pub fn spellings(name: &str) -> [String; 2] {
    [name.nfc().collect(), name.nfd().collect()]
}

/// Returns the path in a cell, with slashes. The folder of an upload is Label Studio's own, and is left out.
pub(super) fn path_of(cell: &str) -> String {
    if cell.contains("/data/upload/")
        && let Some(name) = without_upload_prefix(cell)
    {
        return name.to_owned();
    }
    if (cell.contains("?d=") || cell.contains("://"))
        && let Some(path) = path_in_address(cell)
    {
        return path.replace('\\', "/");
    }
    cell.replace('\\', "/")
}

/// Returns the name of the last folder, if `cell` is a path.
pub(super) fn folder_of(cell: &str) -> Option<String> {
    path_of(cell)
        .rsplit('/')
        .nth(1)
        .filter(|folder| *folder != ".")
        .map(str::to_owned)
}

pub(super) fn is_image(name: &str) -> bool {
    formats::is_image(Path::new(name))
}

/// Removes the extension if it is that of an image.
pub(super) fn stem(name: &str) -> &str {
    match name.rsplit_once('.') {
        Some((stem, _)) if is_image(name) => stem,
        _ => name,
    }
}
