//! The CSV file of predictions.

use std::fs::File;
use std::io::{BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use m2t_weights::output_path;

/// Its quotes tell the file from a table that a person has corrected and saved.
const HEADER: &[u8] = b"\"file\",\"class\",\"confidence\"\n";
/// A spreadsheet takes what begins with one of these for a formula. The apostrophe itself is among them, so that programs
/// can always remove a leading one.
const NEED_APOSTROPHE: &[u8] = b"=+-@\t\r\n'";

/// Refuses to replace a file that holds no predictions, such as the user's table of labels.
pub(super) fn check_writable(to: &Path) -> anyhow::Result<()> {
    output_path::check_writable(to)?;
    let mut head = Vec::new();
    if let Some(file) = m2t_run_files::if_found(File::open(to))? {
        file.take(HEADER.len() as u64).read_to_end(&mut head)?;
    }
    ensure!(
        head.is_empty() || head == HEADER,
        "{} exists and was not written by m2t predict; name another file with --to, or remove it",
        to.display()
    );
    Ok(())
}

/// Takes each image with its class and confidence, if it has them.
pub(super) fn write<'a>(
    to: &Path,
    rows: impl Iterator<Item = (PathBuf, Option<(&'a str, f32)>)>,
) -> anyhow::Result<()> {
    Ok(output_path::write_atomically(to, |file| {
        let mut table = BufWriter::new(file);
        table.write_all(HEADER)?;
        for (image, answer) in rows {
            let confidence = answer.map_or_else(String::new, |(_, confidence)| format!("{confidence:.4}"));
            let class = answer.map_or("", |(class, _)| class);
            let file = text(image.as_os_str().as_encoded_bytes());
            table.write_all(&[file, text(class.as_bytes()), confidence.into_bytes()].join(&b','))?;
            writeln!(table)?;
        }
        table.flush()
    })?)
}

/// Quotes a name, also one that looks like a number, which writers of CSV leave bare.
fn text(name: &[u8]) -> Vec<u8> {
    let mut cell = vec![b'"'];
    cell.extend(
        name.first()
            .filter(|first| NEED_APOSTROPHE.contains(first))
            .map(|_| b'\''),
    );
    for byte in name {
        cell.extend(std::iter::repeat_n(byte, 1 + usize::from(*byte == b'"')));
    }
    cell.push(b'"');
    cell
}
