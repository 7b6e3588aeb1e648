//! Admission and loss, without a survey or a run.

use super::*;
use crate::tests::hello;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Machine a has said hello on stream 1, at the time 0.
fn with_one_daemon() -> (Connections, MachineName) {
    let mut connections = Connections::new("1".into(), TIMEOUT);
    connections.admit(StreamId(1), &hello("a", 7, 1), Timestamp(0));
    (connections, "a".parse().unwrap())
}

#[test]
fn a_name_belongs_to_one_daemon_until_its_stream_ends() {
    let (mut connections, name) = with_one_daemon();
    let restarted = hello("a", 8, 1);
    assert_eq!(
        connections.check(StreamId(2), &hello("a", 7, 1)),
        Ok(connections.contact(&name))
    );
    assert_eq!(
        connections.check(StreamId(2), &restarted),
        Err(JoinRefusal::NameTaken { name: name.clone() })
    );
    assert_eq!(
        connections.check(StreamId(1), &hello("b", 7, 1)),
        Err(JoinRefusal::StreamTaken { name })
    );

    connections.end(StreamId(1), Timestamp(0));
    assert_eq!(connections.check(StreamId(2), &restarted), Ok(None));
}

#[test]
fn a_machine_is_lost_one_timeout_after_its_last_message_or_the_end_of_its_stream() {
    let (mut connections, name) = with_one_daemon();
    connections.hear(StreamId(1), Timestamp(1_000));
    assert_eq!(connections.overdue(Timestamp(3_999)), []);
    assert_eq!(
        connections.overdue(Timestamp(4_000)),
        [(name.clone(), LossCause::Silence(TIMEOUT))]
    );

    connections.end(StreamId(1), Timestamp(2_000));
    assert_eq!(connections.next_loss(), Some(Timestamp(5_000)));
    assert_eq!(
        connections.overdue(Timestamp(5_000)),
        [(name.clone(), LossCause::Disconnection(TIMEOUT))]
    );

    connections.remove(&name);
    assert_eq!(connections.next_loss(), None);
}

#[test]
fn a_replaced_stream_no_longer_speaks_for_its_machine() {
    let (mut connections, name) = with_one_daemon();
    connections.admit(StreamId(2), &hello("a", 7, 1), Timestamp(0));

    assert_eq!(connections.hear(StreamId(1), Timestamp(1)), None);
    assert_eq!(connections.end(StreamId(1), Timestamp(1)), None);
    assert_eq!(connections.hear(StreamId(2), Timestamp(1)), Some(name));
}
