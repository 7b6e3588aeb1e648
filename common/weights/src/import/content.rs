//! Opens a file of weights in either format.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use safetensors::SafeTensors;

use super::{ImportError, Request, state_dicts};
use crate::pth::{Archive, PthProblem};
use crate::safetensors_file::SafetensorsFile;
use crate::source_tensors::{self, SourceTensors};

/// Ends the name of the file that lists the shards of a model.
pub(super) const INDEX: &str = ".index.json";
/// The largest `config.json`, index of shards or card. With the names of ImageNet-21k's classes, a configuration has 2 MB.
const LARGEST_DESCRIPTION: u64 = 16 << 20;
/// The largest file that is read into memory. Safetensors in a regular file are not.
const LARGEST_IN_MEMORY: u64 = 32 << 30;
/// The networks that m2t reads have at most a few thousand.
const MOST_TENSORS: usize = 100_000;
/// So many bytes show the format of a file.
const BEGINNING: u64 = 4096;

/// The metadata of a file.
pub(super) type About = HashMap<String, String>;

pub(super) enum Content {
    Safetensors(SourceTensors, About),
    Pth(Rc<Archive>),
}

impl Content {
    /// Returns the digest, too. `file` may be the index of shards.
    pub(super) fn read(request: &Request, file: &Path) -> Result<(Self, String), ImportError> {
        if !file.to_string_lossy().ends_with(INDEX) {
            return Self::of_one_file(request, file);
        }

        let mut tensors = SourceTensors::new();
        let mut digests = blake3::Hasher::new();
        for name in shards(request, file)? {
            let file = file.with_file_name(&name);
            if !file.exists() {
                return Err(request.refuse(&format!("lacks its shard {name}; download that, too")));
            }

            let shard = &Request {
                file,
                ..request.clone()
            };
            let (content, digest) = Self::of_one_file(shard, &shard.file)?;
            tensors.extend(content.into_tensors(shard)?);
            limit_tensors(request, tensors.len())?;
            digests.update(digest.as_bytes());
        }

        let digest = digests.finalize().to_string();
        Ok((Self::Safetensors(tensors, About::new()), digest))
    }

    fn of_one_file(request: &Request, file: &Path) -> Result<(Self, String), ImportError> {
        // Safetensors come first, because the length of their header may look like the beginning of a pickle.
        if let Some(opened) = SafetensorsFile::open(file).map_err(unreadable(file))? {
            limit_tensors(request, opened.header.tensors().len())?;
            let mut hasher = blake3::Hasher::new();
            hasher.update_reader(&opened.file).map_err(unreadable(file))?;
            let header = opened.header.clone();
            let tensors = source_tensors::of_safetensors(&header, move |tensor| opened.bytes(tensor));
            let about = header.metadata().clone().unwrap_or_default();
            return Ok((Self::Safetensors(tensors, about), hasher.finalize().to_string()));
        }

        let bytes = read_weights(file).map_err(unreadable(file))?;
        let blake3 = blake3::hash(&bytes).to_string();
        let not_safetensors = match SafeTensors::read_metadata(&bytes) {
            // They came through a pipe.
            Ok((_, header)) => {
                limit_tensors(request, header.tensors().len())?;
                let about = header.metadata().clone().unwrap_or_default();
                let data = bytes.len() - header.data_len();
                let tensors = source_tensors::of_safetensors(&header, move |tensor| {
                    Ok(bytes[data..][tensor.data_offsets.0..tensor.data_offsets.1].to_vec())
                });
                return Ok((Self::Safetensors(tensors, about), blake3));
            }
            Err(error) => error,
        };

        let ending = file.extension().unwrap_or_default();
        if ending.eq_ignore_ascii_case("onnx") {
            return Err(request.refuse(
                "is for onnxruntime, and m2t does not read ONNX; give the run, or its export to .safetensors or .pth",
            ));
        }

        let content = content_of(&bytes);
        match Archive::parse(bytes) {
            Ok(archive) => Ok((Self::Pth(Rc::new(archive)), blake3)),
            Err(PthProblem::NotPyTorch) => Err(request.refuse(&format!(
                "is neither a file of torch.save nor safetensors: {not_safetensors}; {content}"
            ))),
            Err(source) => Err(ImportError::Pth {
                file: request.file.clone(),
                source,
            }),
        }
    }

    pub(super) fn about(&self) -> About {
        match self {
            Self::Safetensors(_, about) => about.clone(),
            Self::Pth(archive) => archive
                .about()
                .and_then(|json| serde_json::from_slice(json).ok())
                .unwrap_or_default(),
        }
    }

    /// Returns the tensors of a file that holds one state dict.
    pub(super) fn into_tensors(self, request: &Request) -> Result<SourceTensors, ImportError> {
        match self {
            Self::Safetensors(tensors, _) => Ok(tensors),
            Self::Pth(archive) => {
                let dicts = state_dicts::all(archive.root()).map_err(|problem| request.refuse(&problem))?;
                let first = dicts.first().map(|dict| dict.tensors(&archive));
                Ok(first.unwrap_or_default())
            }
        }
    }
}

/// Returns the names of the files that an index lists. They lie beside it.
pub(super) fn shards(request: &Request, index: &Path) -> Result<BTreeSet<String>, ImportError> {
    #[derive(serde::Deserialize)]
    struct Index {
        weight_map: BTreeMap<String, String>,
    }

    let damaged = || request.refuse("has a damaged index of its shards; download it again");
    let listed: Index = serde_json::from_slice(&read_description(index).map_err(unreadable(index))?)
        .map_err(|_| damaged())?;
    let names: BTreeSet<String> = listed.weight_map.into_values().collect();

    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    for name in &names {
        if !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_plain) {
            return Err(damaged());
        }
    }
    Ok(names)
}

/// Reads a file that describes weights.
pub(super) fn read_description(file: &Path) -> io::Result<Vec<u8>> {
    m2t_system::read_at_most(file, LARGEST_DESCRIPTION)
}

/// Reads only the beginning of a file that has neither format.
fn read_weights(file: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(file)?;
    let mut bytes = Vec::new();
    (&file).take(BEGINNING).read_to_end(&mut bytes)?;

    // The JSON of safetensors follows its length.
    if bytes.get(8) == Some(&b'{') || Archive::begins_like_one(&bytes) {
        return m2t_system::read_rest_at_most(&file, bytes, LARGEST_IN_MEMORY);
    }
    Ok(bytes)
}

fn limit_tensors(request: &Request, n_tensors: usize) -> Result<(), ImportError> {
    if n_tensors > MOST_TENSORS {
        return Err(request.refuse(&format!(
            "has {n_tensors} tensors, and the limit is {MOST_TENSORS}; save the encoder's state dict alone"
        )));
    }
    Ok(())
}

pub(super) fn unreadable(file: &Path) -> impl Fn(io::Error) -> ImportError {
    move |source| ImportError::Read {
        file: PathBuf::from(file),
        source,
    }
}

/// Says what a file of no known format seems to be, and what to do.
fn content_of(bytes: &[u8]) -> &'static str {
    match bytes.trim_ascii_start() {
        [] => "it is empty, so copy it again",
        [b'<', ..] => "it looks like a web page, so download the file itself",
        text if text.starts_with(b"version https://git-lfs") => {
            "it is a pointer of Git LFS, so run git lfs pull"
        }
        _ => "copy it again if it is one, or else save the state dict with torch.save",
    }
}
