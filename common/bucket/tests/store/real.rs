//! The blocking interface against a real S3 server.

use std::time::Duration;

use m2t_bucket::{Bucket, BucketError};

use crate::s3::{S3, StoreFault};

fn open(s3: &S3, url: &str) -> Bucket {
    Bucket::open_with(&url.parse().unwrap(), &s3.access()).unwrap()
}

fn pattern(size: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..251).collect();
    period.repeat(size / 251 + 1)[..size].to_vec()
}

#[test]
fn objects_are_written_listed_read_and_deleted() {
    let Some(s3) = S3::start() else { return };
    let bucket = open(&s3, &s3.url("run"));
    s3.put("run-2/other", b"beside");
    let odd = "a/ä +%20#?&.txt";
    let etag = bucket.put(odd, b"odd").unwrap();
    assert_eq!(bucket.get(odd).unwrap(), (b"odd".to_vec(), etag));

    let large = pattern((8 << 20) + 5);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &large).unwrap();
    let etag = bucket
        .put_stream("large", &mut file.reopen().unwrap(), large.len() as u64)
        .unwrap();
    assert!(etag.to_string().ends_with("-2"), "{etag} is not of two parts");
    let listed = bucket.list("").unwrap();
    assert_eq!(listed, [bucket.find(odd).unwrap(), bucket.find("large").unwrap()]);
    assert_eq!((listed[0].name.as_str(), &listed[1].etag), (odd, &etag));
    assert_eq!(bucket.list_folder("").unwrap().folders, ["a"]);
    let mut copy = Vec::new();
    bucket.download(&listed[1], 3..listed[1].size, &mut copy).unwrap();
    assert!(copy == large[3..]);

    let short = bucket.put_stream("short", &mut &large[..], 9 << 20);
    assert!(matches!(short, Err(BucketError::Local { .. })));
    bucket.delete("large").unwrap();
    bucket.delete("large").unwrap();
    assert!(matches!(bucket.get("large"), Err(BucketError::NotFound(_))));
    assert_eq!(s3.list("run"), [format!("run/{odd}")]);
}

#[test]
fn conditional_writes_have_one_winner_even_if_an_answer_is_lost() {
    let Some(s3) = S3::start() else { return };
    let bucket = open(&s3, &s3.url(""));
    let is_lost = |result| matches!(result, Err(BucketError::ConditionFailed(_)));
    s3.proxy.fail_next(1, StoreFault::LostAnswer);
    let first = bucket.create("lease", b"1").unwrap();
    assert!(is_lost(bucket.create("lease", b"1")));
    s3.proxy.fail_next(1, StoreFault::LostAnswer);
    let second = bucket.update("lease", b"2", &first).unwrap();
    s3.proxy.fail_next(1, StoreFault::LostAnswer);
    assert!(is_lost(bucket.update("lease", b"3", &first)));
    assert_eq!(bucket.get("lease").unwrap(), (b"2".to_vec(), second.clone()));
    bucket.delete("lease").unwrap();
    assert!(is_lost(bucket.update("lease", b"4", &second)));
    assert_eq!(s3.proxy.n_faults(), 3);
}

#[test]
fn conditions_hold_on_a_store_that_refuses_quoted_etags() {
    let Some(s3) = S3::start() else { return };
    s3.proxy.fail(StoreFault::RefusesQuotedEtags);
    let bucket = open(&s3, &s3.url(""));
    let clone = bucket.clone();
    let first = bucket.create("lease", b"1").unwrap();
    let second = bucket.update("lease", b"2", &first).unwrap();
    clone.update("lease", b"3", &second).unwrap();
    assert_eq!(s3.proxy.n_faults(), 1, "clones share the form that worked");
    for writer in [bucket, open(&s3, &s3.url(""))] {
        let stale = writer.update("lease", b"4", &second);
        assert!(matches!(stale, Err(BucketError::ConditionFailed(_))));
    }

    let reader = open(&s3, &s3.url(""));
    let mut copy = Vec::new();
    reader
        .download(&reader.find("lease").unwrap(), 0..1, &mut copy)
        .unwrap();
    assert_eq!(copy, b"3");
}

#[test]
fn a_stale_update_reveals_a_store_that_ignores_conditions() {
    let Some(s3) = S3::start() else { return };
    s3.proxy.fail(StoreFault::IgnoresIfMatch);
    let bucket = open(&s3, &s3.url("run"));
    let first = bucket.create("lease", b"1").unwrap();
    bucket.update("lease", b"2", &first).unwrap();
    let third = bucket.update("lease", b"3", &first).unwrap();
    assert_eq!(bucket.get("lease").unwrap(), (b"3".to_vec(), third));
}

#[test]
fn failures_are_told_apart_and_repeat_no_credential() {
    let Some(s3) = S3::start() else { return };
    let patient = open(&s3, &s3.url(""));
    let hasty = patient.clone().with_patience(Duration::ZERO);
    let content = pattern(10_000);
    s3.put("a", &content);
    let object = hasty.find("a").unwrap();

    s3.proxy.fail(StoreFault::ShortBodies(3_000));
    let mut copy = Vec::new();
    hasty.download(&object, 0..object.size, &mut copy).unwrap();
    assert_eq!((copy, s3.proxy.n_faults()), (content, 4));
    for fault in [
        StoreFault::Cut,
        StoreFault::Unavailable,
        StoreFault::ShortBodies(0),
    ] {
        s3.proxy.fail(fault);
        let error = hasty.download(&object, 0..1, &mut Vec::new()).unwrap_err();
        assert!(error.is_transient(), "{fault:?}: {error}");
        s3.proxy.fail_next(2, fault);
        patient.download(&object, 0..1, &mut Vec::new()).unwrap();
    }

    s3.proxy.fail(StoreFault::Denied);
    let denied = patient.list("").unwrap_err();
    let text = format!("{denied} {denied:?} {patient:?}");
    assert!(
        text.contains("403 AccessDenied") && !text.contains(S3::SECRET),
        "{text}"
    );
    assert!(!denied.is_transient());
    s3.proxy.heal();
    let unknown = open(&s3, "s3://unknown").list("").unwrap_err();
    assert!(
        unknown.to_string().contains("check the bucket's name"),
        "{unknown}"
    );
    s3.put("a", &[0; 10_000]);
    let replaced = patient.download(&object, 0..1, &mut Vec::new());
    assert!(matches!(replaced, Err(BucketError::ConditionFailed(_))));
}

#[test]
fn large_folders_are_listed_apart_with_the_same_result() {
    let Some(s3) = S3::start() else { return };
    let name = |number: usize| format!("set/train/class +{}/{number}.jpg", number % 11);
    let mut names: Vec<String> = (0..1_010).map(name).collect();
    names.extend(["set/train.txt", "set/train/class +1.txt", "set/val/a/1.jpg"].map(String::from));
    s3.put_many(&names, b"image");
    s3.put("set-2/other", b"beside");
    names.sort();
    let listed = open(&s3, &s3.url("")).list("set").unwrap();
    assert!(listed.iter().map(|object| &object.name).eq(&names));
    // Two for each of the two levels that are split, and one for each other folder.
    assert_eq!(s3.proxy.n_requests(), 2 * 2 + 11 + 1);
    let within = open(&s3, &s3.url("set")).list("").unwrap();
    assert!(
        within
            .iter()
            .map(|object| format!("set/{}", object.name))
            .eq(names)
    );
}

#[test]
fn fewer_requests_are_made_at_once_when_the_store_throttles() {
    const N_THREADS: u64 = 32;
    const N_EACH: u64 = 5;
    let Some(s3) = S3::start() else { return };
    s3.put("a", b"content");
    let bucket = open(&s3, &s3.url(""));
    s3.proxy.delay_answers(Duration::from_millis(50));
    s3.proxy.fail(StoreFault::Throttles(4));
    std::thread::scope(|scope| {
        for _ in 0..N_THREADS {
            scope.spawn(|| (0..N_EACH).for_each(|_| assert_eq!(bucket.get("a").unwrap().0, b"content")));
        }
    });
    // The first rounds, and one in about ten while the limit probes for more. Pauses alone cost more than 130.
    let n_refused = s3.proxy.n_faults();
    assert!((1..100).contains(&n_refused), "{n_refused}");
}
