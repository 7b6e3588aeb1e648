//! A file of an export, whose errors name it.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

pub(super) struct ExportFile {
    pub(super) name: String,
    file: File,
}

impl ExportFile {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let name = path.display().to_string();
        let file = File::create(path).map_err(naming(&name))?;
        Ok(Self { name, file })
    }
}

impl Write for ExportFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(naming(&self.name))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn naming(file: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("could not write {file}: {error}"))
}
