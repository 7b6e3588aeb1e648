//! Credentials that expire, come from a program, or are missing, against a server that only judges keys.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};

use m2t_bucket::{Access, Bucket, BucketError};
use tempfile::TempDir;

const MAX_REQUESTS: usize = 100;

/// A home folder, and a store that has one empty object under every name.
struct Bench {
    home: TempDir,
    store: SocketAddr,
}

impl Bench {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let store = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for mut client in listener.incoming().flatten().take(MAX_REQUESTS) {
                let lines = BufReader::new(&client).lines().map_while(Result::ok);
                let head: String = lines.take_while(|line| !line.is_empty()).collect();
                let (status, body) = answer(&head);
                let length = body.len();
                let headers = format!("ETag: \"1\"\r\nContent-Length: {length}\r\nConnection: close");
                let _ = write!(client, "HTTP/1.1 {status} -\r\n{headers}\r\n\r\n{body}");
            }
        });
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join(".aws")).unwrap();
        Self { home, store }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.home.path().join(name), text).unwrap();
    }

    fn write_keys(&self, id: &str) {
        let text = format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = hush\n");
        self.write(".aws/credentials", &text);
    }

    /// Makes the profile run a script, which counts its runs in a file.
    fn use_process(&self, script: &str) {
        let home = self.home.path().display();
        self.write("print keys", &format!("cd '{home}'; echo >>runs; {script}"));
        let config = format!("[default]\ncredential_process = sh \"{home}/print keys\"\n");
        self.write(".aws/config", &config);
    }

    fn issue(&self, id: &str, year: u32) {
        let keys = serde_json::json!({
            "Version": 1,
            "AccessKeyId": id,
            "SecretAccessKey": "hush",
            "SessionToken": "hush",
            "Expiration": format!("{year}-01-01T00:00:00+00:00"),
        });
        self.write("keys.json", &keys.to_string());
    }

    fn n_runs(&self) -> usize {
        fs::read(self.home.path().join("runs")).unwrap().len()
    }

    fn open(&self, choice: &str) -> Bucket {
        let access = Access::from_variables(|name| match name {
            "HOME" => Some(self.home.path().display().to_string()),
            "AWS_ENDPOINT_URL" | "AWS_EC2_METADATA_SERVICE_ENDPOINT" => {
                Some(format!("http://{}", self.store))
            }
            "M2T_S3_CREDENTIALS" => Some(choice.to_owned()),
            _ => None,
        });
        Bucket::open_with(&"s3://tests".parse().unwrap(), &access.unwrap()).unwrap()
    }
}

/// Takes keys whose id begins with `good`. As a metadata service, it knows no role.
fn answer(head: &str) -> (u16, &'static str) {
    match head {
        _ if head.starts_with("PUT /latest/api/token") => (200, "token"),
        _ if head.starts_with("GET /latest/") => (404, ""),
        _ if head.contains("Credential=good") => (200, ""),
        _ if head.starts_with("HEAD") => (400, ""),
        _ => (400, "<Error><Code>ExpiredToken</Code></Error>"),
    }
}

fn refusal<T: std::fmt::Debug>(result: Result<T, BucketError>) -> String {
    match result {
        Err(BucketError::Refused(sentence)) if !sentence.contains("hush") => sentence,
        other => panic!("{other:?}"),
    }
}

#[test]
fn keys_that_are_renewed_in_the_profile_replace_expired_ones() {
    let bench = Bench::start();
    bench.write_keys("expired");
    let [reader, finder, writer] = ["keys"; 3].map(|choice| bench.open(choice));
    assert!(refusal(reader.get("a")).contains("renew the keys in the profile"));
    bench.write(".aws/credentials", "[defa");
    assert!(refusal(writer.put("a", b"")).contains("ExpiredToken"));
    bench.write_keys("good");
    reader.get("a").unwrap();
    finder.find("a").unwrap();
    writer.put("a", b"").unwrap();
}

#[test]
fn a_credential_process_runs_again_when_its_keys_expire_or_are_refused() {
    for (id, year) in [("good-but-expired", 2000), ("revoked", 2999)] {
        let bench = Bench::start();
        bench.issue(id, year);
        fs::rename(
            bench.home.path().join("keys.json"),
            bench.home.path().join("first.json"),
        )
        .unwrap();
        bench.issue("good", 2999);
        bench.use_process("cat first.json && rm first.json || cat keys.json");
        let bucket = bench.open("keys");
        for _ in 0..3 {
            bucket.get("a").unwrap();
            bucket.put("a", b"").unwrap();
        }
        assert_eq!(bench.n_runs(), 2, "{id}");
    }
}

#[test]
fn a_failing_credential_process_is_named_without_its_output() {
    for (script, problem) in [
        ("echo hush; echo hush >&2; exit 3", "has failed (exit status: 3)"),
        ("echo hush", "does not print keys"),
        ("sed 's/:1}/:2}/; s/:1,/:2,/' keys.json", "of version 1"),
        ("sed 's/good/\\\\n/' keys.json", "does not print keys"),
    ] {
        let bench = Bench::start();
        bench.issue("good", 2999);
        bench.use_process(script);
        let said = refusal(bench.open("keys").get("a"));
        assert!(
            said.contains("credential_process") && said.contains(problem),
            "{said}"
        );
    }
}

#[test]
fn a_missing_role_is_neither_a_missing_bucket_nor_a_missing_object() {
    let bench = Bench::start();
    let bucket = bench.open("instance");
    for said in [
        refusal(bucket.list("")),
        refusal(bucket.get("a")),
        refusal(bucket.delete("a")),
    ] {
        assert!(said.contains("gets no role"), "{said}");
    }
}
