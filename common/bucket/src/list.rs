//! Lists objects, whatever their keys are.

use std::io::Read;

use percent_encoding::percent_decode_str;
use serde::Deserialize;

use crate::address::is_path;
use crate::error::Failure;
use crate::transport::failure_of_body;
use crate::{Bucket, BucketError, ETag, Folder, Object};

/// A page has at most 1,000 keys of 1,024 bytes.
const MAX_PAGE: u64 = 64 << 20;

/// The answer to `ListObjectsV2`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Page {
    contents: Vec<PageObject>,
    common_prefixes: Vec<PageFolder>,
    next_continuation_token: Option<String>,
    /// Absent if the store has ignored the wish for encoded keys.
    encoding_type: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PageObject {
    key: String,
    size: u64,
    e_tag: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PageFolder {
    prefix: String,
}

impl Bucket {
    /// Returns all objects below `folder` at any depth, sorted by name. The empty name is the bucket's own address.
    pub fn list(&self, folder: &str) -> Result<Vec<Object>, BucketError> {
        Ok(self.list_pages(folder, None)?.objects)
    }

    /// Returns what lies directly in `folder`, except folders that are named `.`, `..` or nothing.
    pub fn list_folder(&self, folder: &str) -> Result<Folder, BucketError> {
        self.list_pages(folder, Some("/"))
    }

    fn list_pages(&self, folder: &str, delimiter: Option<&str>) -> Result<Folder, BucketError> {
        let mut found = Folder::default();
        let mut token = None;
        loop {
            token = self.repeat_read(folder, |key| {
                let prefix = if key.is_empty() {
                    String::new()
                } else {
                    format!("{key}/")
                };
                let page = self.page(&prefix, delimiter, token.as_deref())?;
                self.add_page(&page, &prefix, &mut found)?;
                Ok(page.next_continuation_token.filter(|token| !token.is_empty()))
            })?;
            if token.is_none() {
                found.objects.sort_by(|a, b| a.name.cmp(&b.name));
                found.folders.retain(|name| is_path(name));
                found.folders.sort();
                return Ok(found);
            }
        }
    }

    fn page(&self, prefix: &str, delimiter: Option<&str>, token: Option<&str>) -> Result<Page, Failure> {
        let mut query = Vec::new();
        query.extend(token.map(|token| ("continuation-token", token)));
        query.extend(delimiter.map(|delimiter| ("delimiter", delimiter)));
        // XML cannot carry every character.
        query.extend([("encoding-type", "url"), ("list-type", "2")]);
        if !prefix.is_empty() {
            query.push(("prefix", prefix));
        }
        let answer = match self.requests.send(self.requests.for_bucket(&query)) {
            // A folder without objects is an empty list, so it is the bucket that is missing.
            Err(Failure::NotFound) => Err(Failure::of_status(404, "NoSuchBucket", "")),
            answer => answer,
        }?;
        let mut text = Vec::new();
        let mut body = answer.into_body().into_reader().take(MAX_PAGE);
        body.read_to_end(&mut text).map_err(failure_of_body)?;
        quick_xml::de::from_reader(&text[..]).map_err(|_| Failure::not_s3())
    }

    fn add_page(&self, page: &Page, prefix: &str, found: &mut Folder) -> Result<(), Failure> {
        for object in &page.contents {
            let key = page.decode(&object.key);
            // Consoles mark a folder with an empty object of its name.
            if key != prefix {
                found.objects.push(Object {
                    name: self.name_of(&key),
                    size: object.size,
                    etag: ETag::of(object.e_tag.as_deref())?,
                });
            }
        }
        for folder in &page.common_prefixes {
            found.folders.push(self.name_of(&page.decode(&folder.prefix)));
        }
        Ok(())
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

impl Page {
    fn decode(&self, key: &str) -> String {
        if self.encoding_type.as_deref() != Some("url") {
            return key.to_owned();
        }
        percent_decode_str(&key.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    }
}
