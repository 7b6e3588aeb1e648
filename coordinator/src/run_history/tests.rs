//! Backfill from the output folder, and the checkpoints of the history.

use m2t_common::protocol::report::CheckpointCost;

use super::*;

fn metrics_line(step: u64, loss: f64) -> String {
    format!(
        "{{\"step\":{step},\"epoch\":0,\"loss\":{loss},\"loss_by_rank\":[1.0],\"learning_rate\":0.1,\"images_per_second\":64.0,\"data_wait\":0.01,\"generation\":1}}\n"
    )
}

fn losses(history: &RunHistory) -> serde_json::Value {
    serde_json::to_value(history.series(Step(0))).unwrap()["loss"].clone()
}

#[test]
fn what_happens_while_the_past_is_read_follows_it() {
    let folder = tempfile::tempdir().unwrap();
    let metrics: String = (1..=5).map(|step| metrics_line(step, step as f64)).collect();
    std::fs::write(folder.path().join("metrics.jsonl"), metrics + "{\"step\":6,").unwrap();
    let old = "{\"at\":5,\"kind\":\"generation_formed\",\"text\":\"formed\",\"generation\":1}\n{\"at\":6,\"kind\":\"run_begun\",\"text\":\"older version\"}\n";
    std::fs::write(folder.path().join("events.jsonl"), old).unwrap();
    let history = RunHistory::new(folder.path(), &DiskState::default());
    let past = PastFiles::of(folder.path());
    lock(&history.state).queued = Some(Vec::new());
    // Later events are observed directly, so the backfill must not read them as well.
    let mut more = std::fs::File::options()
        .append(true)
        .open(folder.path().join("events.jsonl"))
        .unwrap();
    std::io::Write::write_all(&mut more, old.as_bytes()).unwrap();
    history.observe(&Effect::TruncateAfter { after: Step(3) });
    let notice = Notice::Training {
        generation: m2t_common::Generation(1),
    };
    history.observe(&Effect::Notify {
        at: Timestamp(9),
        notice,
    });
    assert_eq!(losses(&history), serde_json::json!([]));
    assert!(history.snapshot().reading);
    history.finish_backfill(past);
    assert_eq!(losses(&history), serde_json::json!([1.0, 2.0, 3.0]));
    let annals = serde_json::to_value(history.snapshot()).unwrap();
    assert_eq!(annals["reading"], false);
    assert_eq!(annals["log"].as_array().unwrap().len(), 3);
    assert_eq!(annals["generations"][0]["trains"], 9);
}

#[test]
fn checkpoints_come_and_go_with_the_journal() {
    let folder = tempfile::tempdir().unwrap();
    let history = RunHistory::new(folder.path(), &DiskState::default());
    for step in [8, 16] {
        let name = CheckpointName::new(Step(step));
        history.observe(&Effect::Persist(JournalRecord::Checkpoint(CheckpointReport {
            name,
            step: Step(step),
            state_digest: format!("d{step}"),
            is_fallback: false,
            cost: CheckpointCost {
                n_bytes: 7,
                ..CheckpointCost::default()
            },
        })));
    }
    history.observe(&Effect::Persist(JournalRecord::CheckpointDropped {
        name: CheckpointName::new(Step(8)),
        why: m2t_coordinator_core::DropReason::Superseded,
    }));
    let annals = serde_json::to_value(history.snapshot()).unwrap();
    let checkpoints = annals["checkpoints"].as_array().unwrap();
    assert_eq!(checkpoints.len(), 1);
    assert_eq!(
        (&checkpoints[0]["step"], &checkpoints[0]["bytes"]),
        (&16.into(), &7.into())
    );
    assert_eq!(history.newest_checkpoint().unwrap().step, Step(16));
}

#[test]
fn a_checkpoint_of_before_this_start_is_as_old_as_its_state_although_it_is_registered_again() {
    let folder = tempfile::tempdir().unwrap();
    let name = CheckpointName::new(Step(8));
    let path = folder.path().join("checkpoints").join(name.as_str());
    std::fs::create_dir_all(&path).unwrap();
    let state = std::fs::File::create(path.join(STATE_FILE)).unwrap();
    let written = UNIX_EPOCH + std::time::Duration::from_millis(1_700_000_000_250);
    state.set_modified(written).unwrap();
    let report = CheckpointReport {
        name,
        step: Step(8),
        state_digest: "d8".into(),
        is_fallback: false,
        cost: CheckpointCost::default(),
    };
    let found = m2t_coordinator_core::FoundCheckpoint {
        report: report.clone(),
        n_samples: 9,
        origin: None,
    };
    let disk = DiskState {
        found: vec![found],
        ..DiskState::default()
    };
    let history = RunHistory::new(folder.path(), &disk);

    let notice = Notice::Checkpoint {
        name: report.name.clone(),
        cost: report.cost,
    };
    history.observe(&Effect::Persist(JournalRecord::Checkpoint(report)));
    history.observe(&Effect::Notify {
        at: Timestamp(1_800_000_000_000),
        notice,
    });
    let newest = history.newest_checkpoint().unwrap();
    assert_eq!(newest.at, Some(Timestamp(1_700_000_000_250)));
}

#[test]
fn lines_are_read_and_what_is_no_evaluation_is_passed_over() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(read_evaluations(folder.path()), []);
    let line = r#"{"step":8,"epoch":1,"generation":1,"encoder":"teacher","method":"knn","top1":0.5,"top5":0.75,"n_correct":2,"n_correct5":3,"n_images":4,"n_memory":9,"seconds":1.5}"#;
    let text = format!(
        "{line}\nnonsense\n{}\n{{\"step\":",
        line.replace("\"step\":8", "\"step\":16")
    );
    std::fs::write(folder.path().join(EVALUATIONS), text).unwrap();
    let read = read_evaluations(folder.path());
    let steps: Vec<Step> = read.iter().map(|line| line.step).collect();
    assert_eq!(steps, [Step(8), Step(16)]);
    assert_eq!(read[0].top1, 0.5);
}
