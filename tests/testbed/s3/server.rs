//! The process of an S3 server: MinIO where `PATH` has it, and moto elsewhere or with `M2T_TEST_S3=moto`.
//!
//! Either listens on a port of loopback that the system chooses, and ends with its standard input. So it does not
//! outlive a test that is killed.

use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use super::super::python::{python, workspace};
use super::{BUCKET, KEY_ID, SECRET_KEY};

/// MinIO frees the port that it was given before it listens on it, so another process may take it.
const MINIO_ATTEMPTS: usize = 3;
/// Runs the program `$0` on the folder `$1`, and removes both when the standard input ends.
const MINIO_SCRIPT: &str = r#"
    "$0" server --address 127.0.0.1:0 --certs-dir "$1/certs" "$1/drive" 2>&1 &
    exec >/dev/null 2>&1
    read -r _
    kill -9 $!
    wait
    rm -rf "$1"
"#;

pub(super) struct Server {
    process: Child,
    pub(super) address: SocketAddr,
}

impl Server {
    /// Starts a server with one empty bucket. Without MinIO and Python, the test is skipped.
    pub(super) fn start() -> Option<Self> {
        let Some(program) = minio() else {
            return Self::start_moto();
        };
        let mut said = String::new();
        for _ in 0..MINIO_ATTEMPTS {
            match Self::start_minio(&program) {
                Ok(server) => return Some(server),
                Err(output) => said = output,
            }
        }
        panic!("{} does not start: {said}", program.display());
    }

    /// MinIO refuses a session token that it has not issued.
    pub(super) fn takes_any_token() -> bool {
        minio().is_none()
    }

    fn start_moto() -> Option<Self> {
        let mut command = python(&workspace().join("tests/clients/s3_server.py"))?;
        let (process, mut output) = spawn(command.arg(BUCKET));
        let mut port = String::new();
        output.read_line(&mut port).expect("the output is text");
        let port = port.trim().parse();
        let port: u16 = port.expect("moto of deploy/requirements/tests.txt starts");
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Some(Self { process, address })
    }

    /// The error is what the program has said.
    fn start_minio(program: &Path) -> Result<Self, String> {
        let folder = tempfile::tempdir().expect("there is a temporary folder").keep();
        let mut command = Command::new("/bin/sh");
        command.args(["-c", MINIO_SCRIPT]).arg(program).arg(&folder);
        command.env_clear().env("HOME", &folder).envs([
            ("PATH", "/usr/bin:/bin"),
            ("MINIO_ROOT_USER", KEY_ID),
            ("MINIO_ROOT_PASSWORD", SECRET_KEY),
            ("MINIO_BROWSER", "off"),
            ("MINIO_CALLHOME_ENABLE", "off"),
            ("MINIO_UPDATE", "off"),
            // Collecting garbage is much of the work of a server that lives for seconds.
            ("GOGC", "400"),
        ]);
        let (mut process, mut output) = spawn(&mut command);
        let address = announced_address(&mut output).inspect_err(|_| drop(process.wait()))?;
        // A server that logs to a full or closed pipe would stop.
        std::thread::spawn(move || io::copy(&mut output, &mut io::sink()));
        // On a single drive, a folder is a bucket.
        std::fs::create_dir(folder.join("drive").join(BUCKET)).expect("the drive is writable");
        Ok(Self { process, address })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Closes the standard input first.
        let _ = self.process.wait();
    }
}

fn minio() -> Option<PathBuf> {
    if std::env::var_os("M2T_TEST_S3").is_some_and(|choice| choice == "moto") {
        return None;
    }
    let path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&path).map(|folder| folder.join("minio"));
    candidates.find(|candidate| candidate.is_file())
}

fn spawn(command: &mut Command) -> (Child, BufReader<ChildStdout>) {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut process = command.spawn().expect("the server's program starts");
    let output = process.stdout.take().expect("the output is piped");
    (process, BufReader::new(output))
}

/// MinIO prints its address once it is ready. The error is all that it has said instead.
fn announced_address(output: &mut impl BufRead) -> Result<SocketAddr, String> {
    let mut said = String::new();
    for line in output.lines().map_while(Result::ok) {
        let address = line.split_once("API: http://");
        let address = address.and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        if let Some(address) = address {
            return Ok(address);
        }
        said += &line;
        said.push('\n');
    }
    Err(said)
}
