//! A real S3 server on loopback, behind a proxy that can fail.
//!
//! Programs get dummy keys and the proxy's address. The test's own requests go past the proxy. Tests of other crates
//! include this file beside `python.rs`, so it needs nothing else of the testbed.

#[path = "s3/proxy.rs"]
mod proxy;
#[path = "s3/server.rs"]
mod server;

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;

use m2t_bucket::{Access, Bucket};

pub use proxy::{StoreFault, StoreProxy};
use server::Server;

const BUCKET: &str = "tests";
const KEY_ID: &str = "dummy-credential-id";
const SECRET_KEY: &str = "dummy-credential-secret";
const SESSION_TOKEN: &str = "dummy-credential-token";

pub struct S3 {
    server: Server,
    pub proxy: StoreProxy,
    /// The whole bucket, without the proxy.
    pub direct: Bucket,
}

impl S3 {
    /// Part of every dummy credential, so that a test can search for them all.
    pub const SECRET: &str = "dummy-credential";

    /// Starts a server with one empty bucket. Without MinIO and Python, the test is skipped.
    pub fn start() -> Option<Self> {
        let server = Server::start()?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback has a free port");
        Some(Self {
            proxy: StoreProxy::start(listener, server.address),
            direct: bucket_at(server.address),
            server,
        })
    }

    /// The server's own address, for further proxies.
    pub fn address(&self) -> SocketAddr {
        self.server.address
    }

    /// Returns `s3://BUCKET/name`.
    pub fn url(&self, name: &str) -> String {
        self.direct.url().join(name).to_string()
    }

    /// Variables that lead a program to the proxy, and hide the user's own settings.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        Self::environment_at(self.proxy.address())
    }

    pub fn environment_at(endpoint: SocketAddr) -> Vec<(&'static str, String)> {
        let token = if Server::takes_any_token() {
            SESSION_TOKEN
        } else {
            ""
        };
        vec![
            ("AWS_ENDPOINT_URL", format!("http://{endpoint}")),
            ("AWS_ENDPOINT_URL_S3", String::new()),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
            ("AWS_SESSION_TOKEN", token.to_owned()),
            ("AWS_PROFILE", String::new()),
            ("AWS_DEFAULT_PROFILE", String::new()),
            ("AWS_CONFIG_FILE", "/dev/null".to_owned()),
            ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null".to_owned()),
            ("M2T_S3_CREDENTIALS", "keys".to_owned()),
        ]
    }

    /// The settings of [`Self::environment`], for use in the test's process.
    pub fn access(&self) -> Access {
        access_at(self.proxy.address())
    }

    pub fn put(&self, name: &str, bytes: &[u8]) {
        self.direct.put(name, bytes).expect("the server stores an object");
    }

    /// Stores many objects with the same content, several at a time.
    pub fn put_many(&self, names: &[String], bytes: &[u8]) {
        std::thread::scope(|scope| {
            for share in names.chunks(names.len().div_ceil(8).max(1)) {
                scope.spawn(move || share.iter().for_each(|name| self.put(name, bytes)));
            }
        });
    }

    /// Like [`Self::put`], for a key with characters that m2t never writes. Without curl, the test is skipped.
    #[expect(clippy::print_stdout, reason = "a skipped test says so")]
    pub fn put_under_any_key(&self, key: &str, bytes: &[u8]) -> Option<()> {
        let file = tempfile::NamedTempFile::new().expect("there is a temporary folder");
        std::fs::write(&file, bytes).expect("the file is writable");
        let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"/.-_~".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        let key: String = key.bytes().map(encode).collect();
        let status = Command::new("curl")
            .args([
                "--disable",
                "--silent",
                "--show-error",
                "--fail",
                "--noproxy",
                "*",
            ])
            .args([
                "--aws-sigv4",
                "aws:amz:us-east-1:s3",
                "--user",
                &format!("{KEY_ID}:{SECRET_KEY}"),
            ])
            .args([
                "--header",
                "x-amz-content-sha256: UNSIGNED-PAYLOAD",
                "--upload-file",
            ])
            .arg(file.path())
            .arg(format!("http://{}/{BUCKET}/{key}", self.address()))
            .status();
        let Ok(status) = status else {
            println!("skipped: curl is not installed");
            return None;
        };
        assert!(status.success(), "the server refuses {key}");
        Some(())
    }

    pub fn get(&self, name: &str) -> Vec<u8> {
        self.direct.get(name).expect("the object exists").0
    }

    /// Copies a file, or a folder with all that it holds, and returns the address of the copy.
    pub fn upload(&self, path: &Path, name: &str) -> String {
        if path.is_dir() {
            for entry in path.read_dir().expect("the folder can be read") {
                let entry = entry.expect("the folder can be read");
                self.upload(&entry.path(), &format!("{name}/{}", entry.file_name().display()));
            }
        } else {
            let mut file = std::fs::File::open(path).expect("the file can be read");
            let size = file.metadata().expect("the file can be read").len();
            self.direct
                .put_stream(name, &mut file, size)
                .expect("the server stores a file");
        }
        self.url(name)
    }

    /// Returns the whole names of the objects below a folder, sorted.
    pub fn list(&self, folder: &str) -> Vec<String> {
        let objects = self.direct.list(folder).expect("the server lists");
        objects.into_iter().map(|object| object.name).collect()
    }

    /// Deletes an object, or all below a folder.
    pub fn delete(&self, name: &str) {
        for name in self.list(name).iter().map(String::as_str).chain([name]) {
            self.direct.delete(name).expect("the server deletes");
        }
    }
}

fn bucket_at(endpoint: SocketAddr) -> Bucket {
    let url = format!("s3://{BUCKET}").parse().expect("the name is valid");
    Bucket::open_with(&url, &access_at(endpoint)).expect("the settings are valid")
}

fn access_at(endpoint: SocketAddr) -> Access {
    let variables = S3::environment_at(endpoint);
    let variable = |name: &str| Some(variables.iter().find(|(known, _)| *known == name)?.1.clone());
    Access::from_variables(variable).expect("the settings are valid")
}
