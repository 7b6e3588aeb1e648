//! Machines that list other versions of a bucket's objects.

use m2t_common::protocol::machine::ObjectVersions;

use super::*;

fn join_with(story: &mut Story, stream: u64, machine: &str, objects: &str, etags: &str) {
    let versions = vec![ObjectVersions {
        address: format!("s3://{objects}"),
        objects: objects.into(),
        etags: etags.into(),
    }];
    story.hello(stream, machine, 2);
    story.say(stream, FromMachine::Listed { versions });
    story.say(stream, FromMachine::Ready(facts()));
}

#[test]
fn replaced_objects_are_refused_also_by_the_next_coordinator_and_copies_elsewhere_are_not() {
    let mut story = Story::new(4);
    for (stream, machine) in [(1, "a"), (2, "b")] {
        join_with(&mut story, stream, machine, "lab", "old");
        story.warm(stream, 2);
    }
    story.meet();
    story.step();
    story.checkpoint();
    join_with(&mut story, 3, "c", "lab", "new");
    assert_eq!(story.notices(), ["machine_unable"]);
    join_with(&mut story, 4, "d", "copy", "new");
    assert_eq!(story.notices(), ["machine_ready"]);

    story.journal.push(JournalRecord::Ended);
    let disk = DiskState {
        found: vec![found(1)],
        ..DiskState::default()
    };
    let mut story = Story::resumed(2, story.journal, disk);
    join_with(&mut story, 1, "a", "lab", "new");
    assert_eq!(story.effects().last().unwrap(), "exit Refused");
    assert!(
        story
            .phase_and_reason()
            .contains("objects in s3://lab were replaced")
    );
}

#[test]
fn before_the_first_generation_the_versions_change_once_no_machine_has_the_earlier_ones() {
    let mut story = Story::new(4);
    join_with(&mut story, 1, "a", "lab", "old");
    join_with(&mut story, 2, "b", "lab", "new");
    assert_eq!(story.notices(), ["machine_unable"]);
    story.say(1, FromMachine::Leaving);
    join_with(&mut story, 3, "a", "lab", "new");
    assert_eq!(story.effects()[..2], ["persist versions new", "to 2: welcome"]);
}
