//! The full ledger contains the samples of each rank, in order and only once.

use m2t_common::Rank;
use m2t_common::protocol::report::RankSamples;
use m2t_common::recipe::LedgerDetail;
use m2t_common::recipe::sampler::Sample;

use super::*;

/// Returns a run that trains with a full ledger. Each device hosts one rank, in the order of the devices.
fn training() -> Story {
    let mut settings = settings(1);
    settings.recipe.run.ledger = LedgerDetail::Full;
    let mut story = Story::resumed_at(1_000, settings, vec![], DiskState::default());
    story.join(1, "a");
    story.join(2, "b");
    story.meet();
    story
}

fn consumed(step: u64, rank: u32) -> DeviceEvent {
    DeviceEvent::Stepped(StepReport {
        samples: vec![RankSamples {
            rank: Rank(rank),
            samples: vec![Sample(step), Sample(u64::from(rank))],
            first: 0,
        }],
        ..report(step)
    })
}

#[test]
fn a_step_is_written_when_every_rank_is_told_of_also_where_it_is_committed_before() {
    let mut story = training();
    story.news(1, 0, consumed(1, 0));
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(1)));
    assert_eq!(story.effects(), ["metrics 1", "verify 1"]);
    story.news(1, 1, consumed(1, 1));
    story.news(2, 0, consumed(1, 2));
    story.news(2, 1, consumed(1, 3));
    assert_eq!(story.effects(), ["samples 1 of 4 ranks"]);
    let Some(Effect::WriteSamples(line)) = story.last.first() else {
        panic!("{:?}", story.last)
    };
    assert_eq!(
        (line.epoch, &line.ranks[2]),
        (0, &Some(vec![Sample(1), Sample(2)]))
    );
    story.news(2, 1, consumed(1, 3));
    assert!(
        story.effects().is_empty(),
        "a repeated report is not written again"
    );
}

#[test]
fn what_a_lost_device_took_along_stays_empty_and_what_is_done_again_is_told_again() {
    let mut story = training();
    for (stream, device, rank) in [(1, 0, 0), (1, 1, 1), (2, 0, 2)] {
        story.news(stream, device, consumed(1, rank));
    }
    story.news(1, 0, consumed(2, 0));
    story.fail(2, 1, "killed");
    story.hold(&[(1, 0), (1, 1)], 1);
    story.hold(&[(2, 0)], 1);
    let effects = story.effects();
    // Device a:0 reported step 2 but quiesced at step 1, so only step 1 is committed.
    let lines: Vec<&String> = effects
        .iter()
        .filter(|effect| effect.starts_with("samples"))
        .collect();
    assert_eq!(lines, ["samples 1 of 3 ranks"], "{effects:?}");
    let order = |what: &str| effects.iter().position(|effect| effect.starts_with(what));
    assert!(order("metrics 1") < order("samples 1") && order("samples 1") < order("truncate"));
}
