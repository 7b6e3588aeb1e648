//! Machines that are refused, with the reason.

use testbed::pretend_data;

use crate::{assert_finished, held_at, patient};

#[test]
fn machines_with_a_taken_name_other_data_or_none_are_told_why_and_the_run_goes_on() {
    let mut cluster = held_at(5, patient());
    let other = cluster.path("other-data");
    pretend_data(&other, 322);
    for (name, options, words) in [
        ("a", &[][..], ["called a is already attached", "--name"]),
        ("c", &["--data", other.to_str().unwrap()], ["322", "323"]),
    ] {
        let mut refused = cluster.daemon_process(name, "cpu:1", options);
        refused.expect_exit(2);
        let said = refused.output();
        assert!(words.iter().all(|word| said.contains(word)), "{said}");
    }

    let waiting = cluster.daemon_process("d", "cpu:1", &["--data", "/nowhere"]);
    waiting.wait_for_text("/nowhere");
    cluster.wait_for("the reason in the status", |status| {
        status.events.iter().any(|event| event.text.contains("/nowhere"))
    });
    cluster.control.release();
    assert_finished(&mut cluster);
}
