//! A checkpoint as it travels: the bytes of its files in the manifest's order, in pieces of one file each.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Take, Write};
use std::path::Path;

use m2t_common::protocol::manifest::{FileEntry, Manifest};
use m2t_system::WriteBack;

use super::{CheckpointDamage, Draft, VerifyDepth, check_file, check_found};

/// Size of all pieces but a file's last.
pub const PIECE_BYTES: usize = 256 << 10;

/// Reads a checkpoint piece by piece. Its files are open, so it may be deleted meanwhile.
#[derive(Debug)]
pub struct Pieces(VecDeque<Take<File>>);

impl Pieces {
    /// Reads a single file in the same way.
    pub fn of_file(path: &Path) -> io::Result<Self> {
        Ok(Self(VecDeque::from([File::open(path)?.take(u64::MAX)])))
    }

    pub fn open(checkpoint: &Path, manifest: &Manifest) -> Result<Self, CheckpointDamage> {
        let mut files = VecDeque::new();
        for entry in &manifest.files {
            check_file(checkpoint, entry, VerifyDepth::Sizes)?;
            let path = checkpoint.join(&entry.name);
            let file = File::open(path).map_err(CheckpointDamage::unreadable(&entry.name))?;
            files.push_back(file.take(entry.size));
        }
        Ok(Self(files))
    }
}

impl Iterator for Pieces {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let file = self.0.front_mut()?;
            let mut piece = Vec::with_capacity(PIECE_BYTES);
            match file.take(PIECE_BYTES as u64).read_to_end(&mut piece) {
                Ok(0) => drop(self.0.pop_front()),
                Ok(_) => return Some(Ok(piece)),
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

impl Draft {
    /// Writes the files of `manifest` to the disk, and no byte more. Fails with [`ErrorKind::InvalidData`] if the
    /// pieces are not those files, and with [`ErrorKind::UnexpectedEof`] if they end too early.
    pub fn receive(
        &self,
        manifest: &Manifest,
        mut pieces: impl Iterator<Item = impl AsRef<[u8]>>,
    ) -> io::Result<()> {
        let mut files = manifest.files.iter();
        files.try_for_each(|entry| self.receive_file(entry, &mut pieces))
    }

    fn receive_file(
        &self,
        entry: &FileEntry,
        pieces: &mut impl Iterator<Item = impl AsRef<[u8]>>,
    ) -> io::Result<()> {
        let mut file = File::create_new(self.path().join(&entry.name))?;
        let mut hasher = blake3::Hasher::new();
        let mut write_back = WriteBack::default();
        let mut size = 0;

        while size < entry.size {
            let piece = pieces.next().ok_or(ErrorKind::UnexpectedEof)?;
            let piece = piece.as_ref();
            size += piece.len() as u64;
            if size <= entry.size {
                hasher.update(piece);
                file.write_all(piece)?;
                write_back.reach(&file, size);
            }
        }

        check_found(entry, size, &hasher.finalize().to_hex())
            .map_err(|damage| io::Error::new(ErrorKind::InvalidData, damage.to_string()))?;
        file.sync_all()
    }
}
