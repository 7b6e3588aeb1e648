//! Lists objects, whatever their keys are.
//!
//! Each page of a listing names the next, so one listing takes a round trip for every 1,000 objects. A tree with
//! large folders is therefore listed folder by folder, many at once. That relies on no order of the keys.

mod page;

use std::collections::HashSet;
use std::sync::Mutex;
use std::{panic, thread};

use crate::address::is_path;
use crate::error::Failure;
use crate::{Bucket, BucketError, Folder, Object};
use m2t_common::protocol::machine::ListingProgress;
use page::{Page, Question};

const LISTINGS_AT_ONCE: usize = 64;
/// With more folders in a page, a request for each costs more than it saves.
const MOST_FOLDERS_IN_PAGE: usize = 25;
/// Pages of folders that are read before a tree is listed as a whole after all.
const MOST_PAGES_OF_FOLDERS: usize = 32;

/// One series of pages.
struct Listing<'a> {
    bucket: &'a Bucket,
    /// The folder that the caller has named.
    folder: &'a str,
    /// Leads from there to the keys that are listed; empty, or with a slash at its end.
    below: &'a str,
    delimiter: Option<&'a str>,
    objects: Vec<Object>,
    /// Like `below`, for each folder that was found.
    folders: Vec<String>,
    /// Names the next page, if there is one.
    token: Option<String>,
    /// All that the store has named so far.
    tokens: HashSet<String>,
}

impl Bucket {
    /// Returns all objects below `folder` at any depth, sorted by name. The empty name is the bucket's own address.
    pub fn list(&self, folder: &str) -> Result<Vec<Object>, BucketError> {
        let mut objects = Vec::new();
        let mut level = vec![String::new()];
        while !level.is_empty() {
            let listings = in_parallel(&level, |below| self.list_or_split(folder, below))?;
            let mut next = Vec::new();
            for listing in listings {
                objects.extend(listing.objects);
                next.extend(listing.folders);
            }
            level = next;
        }

        objects.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    /// Returns what lies directly in `folder`, except folders that are named `.`, `..` or nothing.
    pub fn list_folder(&self, folder: &str) -> Result<Folder, BucketError> {
        let mut listing = Listing::begin(self, folder, "", Some("/"))?;
        listing.read_on(usize::MAX)?;

        let top = self.url().join(folder);
        let name = |below: &String| self.name_of(&(prefix_of(top.prefix()) + below));
        let folders = listing.folders.iter().map(name).filter(|name| is_path(name));
        let mut found = Folder {
            folders: folders.collect(),
            objects: listing.objects,
        };

        found.objects.sort_by(|a, b| a.name.cmp(&b.name));
        found.folders.sort();
        Ok(found)
    }

    /// Lists a whole tree, or only its top if its folders are better listed one by one.
    fn list_or_split<'a>(&'a self, folder: &'a str, below: &'a str) -> Result<Listing<'a>, BucketError> {
        let mut whole = Listing::begin(self, folder, below, None)?;
        if whole.token.is_some() && (1..=MOST_FOLDERS_IN_PAGE).contains(&whole.n_folders_seen()) {
            let mut top = Listing::begin(self, folder, below, Some("/"))?;
            top.read_on(MOST_PAGES_OF_FOLDERS)?;
            // Not every store takes a prefix that is no path.
            let is_deeper_path =
                |found: &String| found.len() > below.len() && found.strip_suffix('/').is_some_and(is_path);
            if top.token.is_none() && !top.folders.is_empty() && top.folders.iter().all(is_deeper_path) {
                // A folder may end one page and begin the next.
                top.folders.sort();
                top.folders.dedup();
                return Ok(top);
            }
        }

        whole.read_on(usize::MAX)?;
        whole.folders.clear();
        Ok(whole)
    }

    /// Leaves out the slash that ends the key of a folder.
    pub(crate) fn name_of(&self, key: &str) -> String {
        let name = match self.url().prefix() {
            "" => Some(key),
            prefix => key
                .strip_prefix(prefix)
                .map(|rest| rest.strip_prefix('/').unwrap_or(rest)),
        };
        let name = name.unwrap_or(key);
        name.strip_suffix('/')
            .filter(|name| is_path(name))
            .unwrap_or(name)
            .to_owned()
    }
}

impl<'a> Listing<'a> {
    /// Reads the first page.
    fn begin(
        bucket: &'a Bucket,
        folder: &'a str,
        below: &'a str,
        delimiter: Option<&'a str>,
    ) -> Result<Self, BucketError> {
        let mut listing = Self {
            bucket,
            folder,
            below,
            delimiter,
            objects: Vec::new(),
            folders: Vec::new(),
            token: None,
            tokens: HashSet::new(),
        };
        listing.read_page()?;
        Ok(listing)
    }

    fn read_on(&mut self, most_pages: usize) -> Result<(), BucketError> {
        for _ in 0..most_pages {
            if self.token.is_none() {
                break;
            }
            self.read_page()?;
        }
        Ok(())
    }

    fn read_page(&mut self) -> Result<(), BucketError> {
        let bucket = self.bucket;
        bucket.repeat_read(self.folder, |key| {
            let top = prefix_of(key);
            let question = Question {
                prefix: &format!("{top}{}", self.below),
                delimiter: self.delimiter,
                token: self.token.as_deref(),
            };
            let page = question.ask(&bucket.requests)?;
            self.add(page, &top)
        })
    }

    /// Adds all of a page, or nothing.
    fn add(&mut self, page: Page, top: &str) -> Result<(), Failure> {
        if let Some(token) = &page.token
            && !self.tokens.insert(token.clone())
        {
            return Err(Failure::damaged("repeats a page of the listing"));
        }

        ListingProgress::add_found(page.objects.len());
        // Consoles mark a folder with an empty object of its name.
        let objects = page.objects.into_iter().filter(|object| object.name != top);
        self.objects.extend(objects.map(|object| Object {
            name: self.bucket.name_of(&object.name),
            ..object
        }));
        self.folders
            .extend(page.folders.iter().map(|key| key[top.len()..].to_owned()));
        self.token = page.token;
        Ok(())
    }

    /// Counts the folders at the top of the listing in which its objects lie.
    fn n_folders_seen(&self) -> usize {
        let top = prefix_of(self.folder.trim_matches('/')) + self.below;
        let names = self
            .objects
            .iter()
            .filter_map(|object| object.name.strip_prefix(&top));
        let folders = names.filter_map(|name| Some(name.split_once('/')?.0));
        folders.collect::<HashSet<_>>().len()
    }
}

fn prefix_of(key: &str) -> String {
    match key {
        "" => String::new(),
        key => format!("{key}/"),
    }
}

/// Returns the results in any order. Begins no more work after an error.
fn in_parallel<'a, T: Send>(
    items: &'a [String],
    work: impl Fn(&'a str) -> Result<T, BucketError> + Sync,
) -> Result<Vec<T>, BucketError> {
    let left = Mutex::new(items.iter());
    let left = || left.lock().expect("no holder panics");

    let run = || {
        let taken = std::iter::from_fn(|| left().next());
        let made: Result<Vec<T>, _> = taken.map(|item| work(item)).collect();
        made.inspect_err(|_| *left() = [].iter())
    };

    thread::scope(|scope| {
        // This thread works too, so the work gets done even if no other thread can be started.
        let others = 1..items.len().min(LISTINGS_AT_ONCE);
        let others =
            Vec::from_iter(others.filter_map(|_| thread::Builder::new().spawn_scoped(scope, run).ok()));

        let mut made = run()?;
        for other in others {
            made.extend(other.join().unwrap_or_else(|cause| panic::resume_unwind(cause))?);
        }
        Ok(made)
    })
}
