//! A real S3 server on loopback, behind a proxy that can fail.
//!
//! Programs get dummy keys and the proxy's address. The test's own requests go past the proxy. Tests of other crates
//! include this file beside `python.rs`, so it needs nothing else of the testbed.

#[path = "s3/proxy.rs"]
mod proxy;

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Stdio};

use m2t_bucket::{Access, Bucket};

use super::python::{python, workspace};
pub use proxy::{StoreFault, StoreProxy};

const BUCKET: &str = "tests";

pub struct S3 {
    server: Child,
    address: SocketAddr,
    pub proxy: StoreProxy,
    /// The whole bucket, without the proxy.
    pub direct: Bucket,
}

impl S3 {
    /// Part of every dummy credential, so that a test can search for them all.
    pub const SECRET: &str = "dummy-credential";

    /// Starts a server with one empty bucket. Without Python, the test is skipped.
    pub fn start() -> Option<Self> {
        let mut command = python(&workspace().join("tests/clients/s3_server.py"))?;
        command.arg(BUCKET).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut server = command.spawn().expect("Python starts");
        let mut port = String::new();
        let mut output = BufReader::new(server.stdout.take().expect("the output is piped"));
        output.read_line(&mut port).expect("the output is text");
        let port: u16 = port
            .trim()
            .parse()
            .expect("moto of deploy/requirements/tests.txt starts");
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback has a free port");
        let url = format!("s3://{BUCKET}").parse().expect("the name is valid");
        Some(Self {
            server,
            address,
            proxy: StoreProxy::start(listener, address),
            direct: Bucket::open_with(&url, &access_at(address)).expect("the settings are valid"),
        })
    }

    /// The server's own address, for further proxies.
    pub fn address(&self) -> SocketAddr {
        self.address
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
        vec![
            ("AWS_ENDPOINT_URL", format!("http://{endpoint}")),
            ("AWS_ENDPOINT_URL_S3", String::new()),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", format!("{}-id", Self::SECRET)),
            ("AWS_SECRET_ACCESS_KEY", format!("{}-secret", Self::SECRET)),
            ("AWS_SESSION_TOKEN", format!("{}-token", Self::SECRET)),
            ("AWS_PROFILE", String::new()),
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
            self.direct
                .put_file(name, path)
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

impl Drop for S3 {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

fn access_at(endpoint: SocketAddr) -> Access {
    let variables = S3::environment_at(endpoint);
    let variable = |name: &str| Some(variables.iter().find(|(known, _)| *known == name)?.1.clone());
    Access::from_variables(variable).expect("the settings are valid")
}
