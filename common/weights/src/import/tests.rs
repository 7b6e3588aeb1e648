//! Imports of a narrow network.

mod for_init;
mod parts;
mod sources;

use std::collections::BTreeMap;
use std::io::{Cursor, Read};

use clap::Parser;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::{Recipe, error_chain};
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use tempfile::TempDir;

use super::*;
use crate::snapshot::NamedBytes;
use crate::{pth, tensor_table};

type Tensors = BTreeMap<String, NamedBytes>;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    import: Import,
}

/// The files of one test.
struct Folder(TempDir);

/// The result of an import.
struct Run {
    said: String,
    recipe: Recipe,
    state: Snapshot,
    record: ImportRecord,
}

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, bytes).unwrap();
        path
    }
}

impl Run {
    fn assert_encoder(&self, expected: &Tensors) {
        for (name, tensor) in expected {
            for side in ["student", "teacher"] {
                assert!(
                    self.state.tensors[&format!("{side}.{name}")] == *tensor,
                    "{side}.{name}"
                );
            }
        }
    }

    fn assert_said(&self, words: &str) {
        assert!(self.said.contains(words), "{words}: {}", self.said);
    }
}

fn options(source: &Path, options: &[&str]) -> Import {
    Command::parse_from([&["import", source.to_str().unwrap()], options].concat()).import
}

fn try_import(source: &Path, more: &[&str]) -> Result<Run, String> {
    let folder = Folder::new();
    let to = folder.path("run");
    let order = options(source, &[&["--to", to.to_str().unwrap()], more].concat());
    let imported = import(&order).map_err(|error| {
        assert!(!to.exists());
        error_chain(&error)
    })?;
    let (manifest, state) = checkpoint::read(&imported.checkpoint).unwrap();
    Ok(Run {
        said: [imported.summary, imported.warnings].concat().join("\n"),
        recipe: manifest.recipe,
        state,
        record: ImportRecord::of(&to).unwrap(),
    })
}

fn imported(source: &Path, more: &[&str]) -> Run {
    try_import(source, more).unwrap()
}

fn assert_refused(source: &Path, more: &[&str], words: &str) {
    let said = try_import(source, more).map(|run| run.said).unwrap_err();
    assert!(
        said.contains(words) && said.lines().count() == 1,
        "{words}: {said}"
    );
}

fn narrow(sets: &[&str]) -> Recipe {
    let toml = "arch = \"resnet18\"\nchannels = 2\nhidden_dim = 8\nlow_dim = 8\nworld = 2\nbatch = 8";
    let sets: Vec<String> = sets.iter().map(|&set| set.to_owned()).collect();
    resolve(RecipeSource::Experiment { name: "narrow", toml }, &sets, None).unwrap()
}

fn spec(recipe: &Recipe) -> Arc<StateSpec> {
    StateSpec::of(recipe, None).unwrap()
}

/// Returns a tensor whose elements are all `value`.
fn tensor(shape: &[usize], value: usize) -> NamedBytes {
    NamedBytes {
        dtype: Dtype::F32,
        shape: shape.to_vec(),
        bytes: (value as f32).to_le_bytes().repeat(shape.iter().product()),
    }
}

/// Returns tensors that differ from each other and from those of other seeds.
fn numbered(shapes: impl IntoIterator<Item = (String, Vec<usize>)>, seed: usize) -> Tensors {
    let numbered = (10_000 * seed..).zip(shapes);
    numbered
        .map(|(i, (name, shape))| (name, tensor(&shape, i)))
        .collect()
}

fn state(recipe: &Recipe, seed: usize) -> Snapshot {
    let entries = tensor_table::of_spec(&spec(recipe), recipe);
    Snapshot {
        step: Step(seed as u64),
        tensors: numbered(
            entries.iter().map(|entry| (entry.name.clone(), entry.sides())),
            seed,
        ),
    }
}

fn encoder_of(recipe: &Recipe, seed: usize) -> Tensors {
    let spec = spec(recipe);
    numbered(spec.layout.tensors(spec.encoder), seed)
}

fn encoder(seed: usize) -> Tensors {
    encoder_of(&narrow(&[]), seed)
}

fn renamed(tensors: &Tensors, name: impl Fn(&str) -> String) -> Tensors {
    tensors
        .iter()
        .map(|(old, tensor)| (name(old), tensor.clone()))
        .collect()
}

/// Joins sets of tensors, each under its prefix.
fn under(parts: &[(&str, &Tensors)]) -> Tensors {
    let prefixed = |(prefix, tensors): &(&str, &Tensors)| renamed(tensors, |name| format!("{prefix}{name}"));
    parts.iter().flat_map(prefixed).collect()
}

fn safetensors(tensors: &Tensors) -> Vec<u8> {
    let views = tensors.iter().map(|(name, tensor)| {
        (
            name,
            TensorView::new(tensor.dtype, tensor.shape.clone(), &tensor.bytes).unwrap(),
        )
    });
    safetensors::serialize(views, None).unwrap()
}

fn flat_pth(tensors: &Tensors, about: &str) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    pth::write(&mut file, "archive", &Vec::from_iter(tensors.clone()), about).unwrap();
    file.into_inner()
}

/// Returns a `.pth` file that has the tensors at the end of each path of keys.
fn nested_pth(paths: &[&[&str]], tensors: &Tensors) -> Vec<u8> {
    let mut flat = zip::ZipArchive::new(Cursor::new(flat_pth(tensors, "{}"))).unwrap();
    let mut inner = Vec::new();
    flat.by_name("archive/data.pkl")
        .unwrap()
        .read_to_end(&mut inner)
        .unwrap();
    let text = |text: &str| [b"X", &(text.len() as u32).to_le_bytes()[..], text.as_bytes()].concat();
    let mut pickle = b"\x80\x02}".to_vec();
    for path in paths {
        pickle.extend(path.iter().map(|key| text(key)).collect::<Vec<_>>().join(&b'}'));
        // Without the protocol and the stop.
        pickle.extend(&inner[2..inner.len() - 1]);
        pickle.extend(b"s".repeat(path.len()));
    }
    pickle.push(b'.');
    let mut file = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let stored = zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    file.start_file("archive/data.pkl", stored).unwrap();
    file.write_all(&pickle).unwrap();
    for (i, tensor) in tensors.values().enumerate() {
        file.start_file(format!("archive/data/{i}"), stored).unwrap();
        file.write_all(&tensor.bytes).unwrap();
    }
    file.finish().unwrap().into_inner()
}
