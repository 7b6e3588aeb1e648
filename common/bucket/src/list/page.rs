//! One page of `ListObjectsV2`. It counts only if it is whole, and answers the question that was asked.
//!
//! A page that is cut short looks like the end of a listing, so every doubt is a failure. A changed character within a
//! key or a token cannot be seen here; TLS guards against that.

use std::collections::HashSet;
use std::io::Read;

use percent_encoding::percent_decode_str;
use serde::Deserialize;

use crate::error::Failure;
use crate::request::Requests;
use crate::transport::{element, failure_of_body};
use crate::{ETag, Object};

/// A page has at most 1,000 keys of 1,024 bytes.
const MAX_PAGE: u64 = 64 << 20;

pub(super) struct Question<'a> {
    pub(super) prefix: &'a str,
    pub(super) delimiter: Option<&'a str>,
    pub(super) token: Option<&'a str>,
}

/// All names are whole keys, and begin with the prefix of the question.
pub(super) struct Page {
    pub(super) objects: Vec<Object>,
    pub(super) folders: Vec<String>,
    /// Names the next page, if there is one.
    pub(super) token: Option<String>,
}

#[derive(Deserialize)]
enum Document {
    ListBucketResult(Answer),
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    is_truncated: bool,
    #[serde(default)]
    contents: Vec<AnsweredObject>,
    #[serde(default)]
    common_prefixes: Vec<AnsweredFolder>,
    key_count: Option<usize>,
    next_continuation_token: Option<String>,
    /// Absent if the store has ignored the wish for encoded keys.
    encoding_type: Option<String>,
    // Most stores repeat the question.
    prefix: Option<String>,
    delimiter: Option<String>,
    continuation_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AnsweredObject {
    key: String,
    size: u64,
    e_tag: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AnsweredFolder {
    prefix: String,
}

impl Question<'_> {
    pub(super) fn ask(&self, requests: &Requests) -> Result<Page, Failure> {
        let mut query = Vec::new();
        query.extend(self.token.map(|token| ("continuation-token", token)));
        query.extend(self.delimiter.map(|delimiter| ("delimiter", delimiter)));
        // XML cannot carry every character.
        query.extend([("encoding-type", "url"), ("list-type", "2")]);
        if !self.prefix.is_empty() {
            query.push(("prefix", self.prefix));
        }

        let answer = match requests.send(requests.for_bucket(&query)) {
            // A folder without objects is an empty list, so it is the bucket that is missing.
            Err(Failure::NotFound) => Err(Failure::of_status(404, "NoSuchBucket", "")),
            answer => answer,
        }?;

        let mut text = Vec::new();
        let mut body = answer.into_body().into_reader().take(MAX_PAGE);
        body.read_to_end(&mut text).map_err(failure_of_body)?;
        self.page(&parse(&text)?)
    }

    fn page(&self, answer: &Answer) -> Result<Page, Failure> {
        let objects = answer.contents.iter().map(|object| answer.object(object));
        let folders = answer.common_prefixes.iter();
        let page = Page {
            objects: objects.collect::<Result<_, _>>()?,
            folders: folders.map(|folder| answer.decode(&folder.prefix)).collect(),
            token: (answer.next_continuation_token.clone()).filter(|token| !token.is_empty()),
        };

        if answer.is_truncated && page.token.is_none() {
            return Err(Failure::Refused(
                "the store ends a listing early and names no next page; use a store that has ListObjectsV2"
                    .to_owned(),
            ));
        }

        let keys: HashSet<&String> = page.objects.iter().map(|object| &object.name).collect();
        let n_entries = page.objects.len() + page.folders.len();
        if keys.len() < page.objects.len() || answer.key_count.is_some_and(|count| count > n_entries) {
            return Err(Failure::damaged("has a listing with missing or doubled keys"));
        }
        if !self.is_answered_by(answer, &page) {
            return Err(Failure::damaged("belongs to another request"));
        }

        Ok(page)
    }

    fn is_answered_by(&self, answer: &Answer, page: &Page) -> bool {
        // Stores differ in which of the repeated fields they encode, and XML does not keep spaces at their ends.
        let repeats = |said: &Option<String>, asked: Option<&str>| {
            let asked = asked.unwrap_or_default().trim();
            said.as_ref()
                .is_none_or(|said| said.trim() == asked || answer.decode(said).trim() == asked)
        };
        let is_in_place = |key: &str| {
            let below = key.strip_prefix(self.prefix);
            // An object may mark a folder.
            below.is_some_and(|below| self.delimiter.is_none() || !below.trim_end_matches('/').contains('/'))
        };
        let is_folder_in_place = |key: &String| self.delimiter.is_some() && key.starts_with(self.prefix);

        repeats(&answer.prefix, Some(self.prefix))
            && repeats(&answer.delimiter, self.delimiter)
            && repeats(&answer.continuation_token, self.token)
            && page.objects.iter().all(|object| is_in_place(&object.name))
            && page.folders.iter().all(is_folder_in_place)
    }
}

impl Answer {
    fn object(&self, object: &AnsweredObject) -> Result<Object, Failure> {
        Ok(Object {
            name: self.decode(&object.key),
            size: object.size,
            etag: ETag::of(object.e_tag.as_deref())?,
        })
    }

    fn decode(&self, key: &str) -> String {
        if self.encoding_type.as_deref() != Some("url") {
            return key.to_owned();
        }
        percent_decode_str(&key.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    }
}

fn parse(bytes: &[u8]) -> Result<Answer, Failure> {
    let parsed = str::from_utf8(bytes).ok().map(quick_xml::de::from_str);
    if let Some(Ok(Document::ListBucketResult(answer))) = parsed {
        return Ok(answer);
    }

    let text = String::from_utf8_lossy(bytes);
    Err(match element(&text, "Code") {
        // A store that has sent the status 200 can report a failure only in the body.
        Some(code) => Failure::of_status(200, code, ""),
        None if text.is_empty() || text.contains("ListBucketResult") => {
            Failure::damaged("has a listing that is not whole")
        }
        None => Failure::not_s3(),
    })
}
