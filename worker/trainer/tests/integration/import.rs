//! Imports weights written by PyTorch, torchvision and timm, to the bit. The command in a hostile file is never run.

use std::path::Path;

use m2t_encoder::state::checkpoint;
use m2t_weights::import::{Import, ImportError, Imported};
use safetensors::SafeTensors;

/// Name and extension of a file, and what the import reports of it.
const CASES: [(&str, &str, &[&str]); 5] = [
    ("published", "pth.tar", PUBLISHED),
    ("published-before-1.6", "pth.tar", PUBLISHED),
    (
        "torchvision",
        "pth",
        &[
            "an encoder alone",
            "fc.weight [1000, 512]",
            "20 num_batches_tracked",
        ],
    ),
    (
        "half",
        "pth",
        &[
            "note (a text)",
            "epoch (a number)",
            "args (argparse.Namespace)",
            "multiarray.scalar",
        ],
    ),
    ("timm", "safetensors", &["heads are initialised"]),
];
const PUBLISHED: &[&str] = &[
    "student and teacher of the published implementation",
    "after epoch 3",
    "optimizer (a dict)",
    "43 num_batches_tracked",
];

/// Imports the files that `clients/save_weights.py` has written to `folder`.
pub(crate) fn assert_imported_to_the_bit(folder: &Path) {
    for (name, ending, words) in CASES {
        let to = folder.join(name);
        let said = import(&to.with_file_name(format!("{name}.{ending}")), &to)
            .unwrap()
            .summary
            .join("\n");
        assert!(words.iter().all(|word| said.contains(word)), "{words:?}: {said}");
        compare(&folder.join(format!("{name}.expected.safetensors")), &to);
    }

    let refusal = import(&folder.join("hostile.pth"), &folder.join("hostile")).unwrap_err();
    assert!(refusal.to_string().contains("no conv1.weight"), "{refusal}");
    // The script worked in `folder`, so its command names the file by a relative path.
    assert!(!Path::new("was-run").exists());
}

fn import(file: &Path, to: &Path) -> Result<Imported, ImportError> {
    m2t_weights::import::import(&Import {
        file: file.to_owned(),
        to: Some(to.to_owned()),
        sets: ["pixels=32", "batch=16", "hidden_dim=24", "low_dim=8"]
            .map(str::to_owned)
            .into(),
        ..Import::default()
    })
}

/// Checks the expected tensors; the others are initialised.
fn compare(expected: &Path, run: &Path) {
    let (_, snapshot) = checkpoint::read(&checkpoint::find(run)).unwrap();
    let bytes = std::fs::read(expected).unwrap();
    let expected = SafeTensors::deserialize(&bytes).unwrap();
    assert!(expected.len() >= 200);
    for (name, view) in expected.tensors() {
        let found = &snapshot.tensors[&name];
        assert!(
            found.shape == view.shape() && found.bytes == view.data(),
            "{name}"
        );
    }
}
