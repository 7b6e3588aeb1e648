//! A listing is whole or refused, whatever happens to the answers of the store.
//!
//! The store is a model with pages of three keys, so that hundreds of listings of many pages take seconds. `real.rs` lists
//! a real one.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use m2t_bucket::{Access, Bucket};
use m2t_common::recipe::random::RandomStream;

const PAGE: usize = 3;
const N_PROXIES: u64 = 16;
const N_TRIES: u64 = 240;

#[derive(Default)]
struct Proxy {
    /// `None` while it passes everything on.
    seed: Option<u64>,
    /// The right answer to each request so far, and how often it was asked in this try.
    seen: BTreeMap<String, (String, u64)>,
}

fn keys() -> Vec<String> {
    let in_folders = (0..16).map(|i| format!("set/{}/{i:02}.jpg", ["a", "b", "c/d"][i % 3]));
    let all: BTreeSet<_> = in_folders
        .chain(["set/y.jpg", "set/z.jpg"].map(String::from))
        .collect();
    all.into_iter().collect()
}

/// Answers as the reference of `ListObjectsV2` says.
fn page(query: &str) -> String {
    let query: BTreeMap<_, _> = url::form_urlencoded::parse(query.as_bytes()).collect();
    let get = |name| query.get(name).map_or("", |value| &**value);
    let (prefix, delimiter, token) = (get("prefix"), get("delimiter"), get("continuation-token"));
    let rolled_up = |key: &String| match key.strip_prefix(prefix)?.split_once('/') {
        Some((folder, _)) if !delimiter.is_empty() => Some(format!("{prefix}{folder}/")),
        _ => Some(key.clone()),
    };
    let names: BTreeSet<String> = keys().iter().filter_map(rolled_up).collect();
    let left = Vec::from_iter(names.iter().filter(|name| name.as_str() > token));
    let (names, rest) = left.split_at(left.len().min(PAGE));
    let element = |name: &str, text: &str| match text {
        "" => String::new(),
        text => format!("<{name}>{text}</{name}>"),
    };
    let entry = |name: &&String| match name.ends_with('/') {
        true => element("CommonPrefixes", &element("Prefix", name)),
        false => element(
            "Contents",
            &(element("Key", name) + "<Size>1</Size><ETag>e</ETag>"),
        ),
    };
    let fields = [
        element("Prefix", prefix),
        element("Delimiter", delimiter),
        element("ContinuationToken", token),
        element("KeyCount", &names.len().to_string()),
        names.iter().map(entry).collect(),
        element("IsTruncated", &(!rest.is_empty()).to_string()),
        element(
            "NextContinuationToken",
            rest.first().map_or("", |_| names[PAGE - 1]),
        ),
    ];
    element("ListBucketResult", &fields.concat())
}

fn without(text: &str, element: &str) -> String {
    let parts = text.split_once(&format!("<{element}>"));
    let joined =
        parts.map(|(before, rest)| before.to_owned() + rest.split_once(&format!("</{element}>")).unwrap().1);
    joined.unwrap_or_else(|| text.to_owned())
}

impl Proxy {
    fn answer(&mut self, query: &str) -> Vec<u8> {
        let (right, n_asked) = self
            .seen
            .entry(query.to_owned())
            .or_insert_with(|| (page(query), 0));
        *n_asked += 1;
        let (right, n_asked) = (right.clone(), *n_asked);
        let with = |status: u16, body: &[u8], length: usize| {
            let head =
                format!("HTTP/1.1 {status} S\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
            [head.as_bytes(), body].concat()
        };
        let whole = |body: &[u8]| with(200, body, body.len());
        let Some(seed) = self.seed else {
            return whole(right.as_bytes());
        };
        // The folders are listed in any order, so each request has its own stream.
        let mut random = RandomStream::new(query, &[seed, n_asked]);
        let at = random.below(right.len() as u64) as usize;
        let (begun, rest) = right.as_bytes().split_at(at);
        match random.below(60) {
            0 => whole(begun),
            1 => with(200, begun, right.len()),
            2 => [b"HTTP/1.1 200 S\r\nConnection: close\r\n\r\n", begun].concat(),
            3 => whole(&[begun, b"\xff", &rest[1..]].concat()),
            4 => whole(without(&right, "NextContinuationToken").as_bytes()),
            5 => whole(without(&without(&right, "NextContinuationToken"), "IsTruncated").as_bytes()),
            6 => whole(without(&without(&right, "Contents"), "CommonPrefixes").as_bytes()),
            7 => whole(b"<Error><Code>InternalError</Code></Error>"),
            8 => whole(b"<html><body>Please log in</body></html>"),
            9..=12 => whole(self.seen.values().nth(at % self.seen.len()).unwrap().0.as_bytes()),
            13..=15 => with(503, b"", 0),
            _ => whole(right.as_bytes()),
        }
    }
}

fn serve(mut stream: &TcpStream, proxy: &Mutex<Proxy>) {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let query = head[0].split(['?', ' ']).nth(2).unwrap();
    stream.write_all(&proxy.lock().unwrap().answer(query)).unwrap();
}

/// Returns how many of the listings were whole.
fn list_with(seeds: impl Iterator<Item = u64>) -> usize {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let access = Access::from_variables(|name| match name {
        "AWS_ENDPOINT_URL" => Some(format!("http://{}", listener.local_addr().unwrap())),
        "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" => Some("dummy".to_owned()),
        _ => None,
    });
    let bucket = Bucket::open_with(&"s3://data".parse().unwrap(), &access.unwrap()).unwrap();
    let proxy = Arc::new(Mutex::new(Proxy::default()));
    let shared = Arc::clone(&proxy);
    thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|stream| serve(&stream, &shared));
    });
    let is_whole = |seed: &Option<u64>| {
        let mut state = proxy.lock().unwrap();
        state.seed = *seed;
        state.seen.values_mut().for_each(|(_, n_asked)| *n_asked = 0);
        drop(state);
        let listed = bucket.list("set").inspect(|objects| {
            let names = Vec::from_iter(objects.iter().map(|object| object.name.clone()));
            assert_eq!(names, keys(), "seed {seed:?}");
        });
        listed.is_ok()
    };
    assert!(is_whole(&None));
    seeds.map(Some).filter(is_whole).count()
}

#[test]
fn a_listing_is_whole_or_refused_if_answers_are_cut_repeated_garbled_or_throttled() {
    let share = |first| thread::spawn(move || list_with((first..N_TRIES).step_by(N_PROXIES as usize)));
    let shares = Vec::from_iter((0..N_PROXIES).map(share));
    let n_whole: usize = shares.into_iter().map(|share| share.join().unwrap()).sum();
    // Most faults pass with another attempt, and some cannot.
    assert!((100..240).contains(&n_whole), "{n_whole}");
}
