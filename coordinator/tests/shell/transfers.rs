//! What a machine can and cannot do with the service `Checkpoints`.

use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::{FORMAT, FileEntry, Manifest, STATE_FILE};
use m2t_common::{Generation, Step};
use m2t_proto::wire::checkpoints_client::CheckpointsClient;
use m2t_proto::wire::fetch_request::Checkpoint;
use m2t_proto::wire::{CheckpointPiece, FetchRequest, FrozenEncoder};
use tonic::Code;

use crate::support::{Pair, Running, folder, start};

const STATE: &[u8] = b"the state";

fn manifest(pair: &Pair, step: u64) -> Manifest {
    let hash = blake3::hash(STATE).to_hex().to_string();
    Manifest {
        format: FORMAT,
        step: Step(step),
        n_samples: 24,
        recipe_digest: pair.welcome.recipe.digest(),
        recipe: pair.welcome.recipe.clone(),
        state_digest: hash.clone(),
        files: vec![FileEntry {
            name: STATE_FILE.to_owned(),
            size: STATE.len() as u64,
            blake3: hash,
        }],
        network_digests: None,
        measures: std::collections::BTreeMap::new(),
        chain: None,
        origin: None,
    }
}

async fn deliver(running: &Running, manifest: &Manifest, content: &[u8]) -> Result<bool, Code> {
    let mut client = CheckpointsClient::connect(running.address.clone()).await.unwrap();
    let pieces = [
        CheckpointPiece::head(manifest, Generation(1)),
        CheckpointPiece::content(content.to_vec()),
    ];
    let answer = client.deliver(tokio_stream::iter(pieces)).await;
    answer
        .map(|answer| answer.into_inner().is_stored)
        .map_err(|status| status.code())
}

/// Returns the files of checkpoints and drafts, and whatever else has such a name below `folder`.
fn states(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(states(&path));
        } else if path
            .extension()
            .is_some_and(|extension| extension == "safetensors")
        {
            found.push(path);
        }
    }
    found.sort();
    found
}

#[tokio::test]
async fn a_machine_writes_nothing_but_a_state_of_the_recipes_size() {
    type Change = fn(&mut Manifest);
    fn and_file(manifest: &mut Manifest, name: &str) {
        let name = name.to_owned();
        manifest.files.push(FileEntry {
            name,
            ..manifest.files[0].clone()
        });
    }
    let (scratch, output) = folder();
    let running = start(&output).await;
    let pair = Pair::join(&running).await;
    let refused = Err(Code::InvalidArgument);
    let cases: [(Change, &[u8], Result<bool, Code>); 10] = [
        (
            |m| m.files[0].name = "../../../state.safetensors".into(),
            STATE,
            refused,
        ),
        (|m| and_file(m, "../more.safetensors"), STATE, refused),
        (|m| and_file(m, "more.safetensors"), STATE, refused),
        (
            |m| m.files[0].size = m.recipe.most_checkpoint_bytes() + 1,
            STATE,
            refused,
        ),
        (|m| m.state_digest = "x".repeat(100_000), STATE, refused),
        (
            |m| {
                m.recipe.model.channels *= 2;
                m.recipe_digest = m.recipe.digest();
            },
            STATE,
            refused,
        ),
        (|m| m.step = Step(7), STATE, Ok(false)),
        (|_| {}, b"the state and more", Err(Code::DataLoss)),
        (|_| {}, b"the stale", Err(Code::DataLoss)),
        (|m| m.files[0].size = 1 << 20, b"", refused),
    ];
    for (i, (change, content, expected)) in cases.into_iter().enumerate() {
        let mut sent = manifest(&pair, 1);
        change(&mut sent);
        assert_eq!(deliver(&running, &sent, content).await, expected, "case {i}");
    }
    // Checkpoints that nobody reports do not pile up.
    for step in 1..=5 {
        let mut sent = manifest(&pair, step);
        sent.chain = Some("forged".to_owned());
        assert_eq!(deliver(&running, &sent, STATE).await, Ok(true));
    }
    let kept = [4, 5].map(|step| output.join(format!("checkpoints/step-{step:09}/{STATE_FILE}")));
    assert_eq!(states(scratch.path()), kept);
    let stored = std::fs::read(kept[1].with_file_name("manifest.json")).unwrap();
    assert_eq!(Manifest::parse(&stored), Ok(manifest(&pair, 5)));
}

#[tokio::test]
async fn a_machine_reads_nothing_but_checkpoints() {
    let (_folder, output) = folder();
    let running = start(&output).await;
    let mut client = CheckpointsClient::connect(running.address.clone()).await.unwrap();
    let named = |name: &str| Some(Checkpoint::Name(name.to_owned()));
    let encoder = Some(Checkpoint::Encoder(FrozenEncoder {}));
    for checkpoint in [
        named("../state"),
        named("step-000000001/.."),
        named(""),
        encoder,
        None,
    ] {
        let refusal = client.fetch(FetchRequest { checkpoint }).await.unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument);
    }
}
