//! Operations that end without an error and without their result, as after the abort of a peer.

use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, Handle, ReduceOp};
use tch::Tensor;

use super::fake::Fake;
use super::operations::on_all;

#[test]
fn a_proof_holds_and_brings_the_numbers_along() {
    let fake = Fake::new();
    let group = fake.group(3);
    for _ in 0..3 {
        let read = on_all(&group, |member| {
            let numbers = Tensor::from_slice(&[1.5f64, -2.0]);
            member.prove().unwrap().read(vec![numbers]).unwrap()
        });
        assert_eq!(read, [[1.5, -2.0]; 3]);
    }
}

#[test]
fn a_barrier_that_ends_falsely_in_either_round_is_an_error() {
    let fake = Fake::new();
    for round in [1, 2] {
        let group = fake.group(3);
        fake.tell(&[&format!("ncclAllReduce * stale {round}")]);
        for passed in on_all(&group, |member| member.barrier().and_then(Handle::wait)) {
            assert!(matches!(passed, Err(TorchError::Spoiled)), "{round}: {passed:?}");
        }
    }
}

#[test]
fn a_blocking_sum_counts_only_with_its_proof() {
    let fake = Fake::new();
    let group = fake.group(2);
    fake.tell(&["ncclAllReduce * stale 5"]);
    on_all(&group, |member| {
        let member: &dyn Collective = member;
        assert_eq!(member.combine(&[2i64], ReduceOp::Sum).unwrap(), [4]);
        let spoiled = member.combine(&[2i64], ReduceOp::Sum);
        assert!(matches!(spoiled, Err(TorchError::Spoiled)), "{spoiled:?}");
    });
}

/// A share that was queued behind an operation would be sent even if that operation is aborted.
#[test]
fn no_share_is_sent_before_the_earlier_operations_have_ended() {
    let fake = Fake::new();
    let group = fake.group(1);
    fake.tell(&["ncclBroadcast 0 lag 200"]);
    drop(group[0].broadcast(&Tensor::from_slice(&[1i64]), 0).unwrap());
    group[0].prove().unwrap().check().unwrap();
    let calls = fake.calls();
    let position = |start: &str| calls.iter().position(|call| call.starts_with(start)).unwrap();
    assert!(position("cuStreamWaitEvent of 1 on 0") < position("ncclAllReduce"));
}
