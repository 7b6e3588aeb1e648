//! Which build a machine gets, and what each one pins.

use super::*;
use crate::installer::with_hashes;

#[test]
fn driver_and_cards_choose_the_build() {
    for (listed, expected) in [
        ("", Variant::Cpu),
        ("580.65.06, 9.0\n580.65.06, 9.0\n", Variant::Cuda13),
        ("590.48.01, 12.0\n", Variant::Cuda13),
        ("580.65.06, 7.5\n", Variant::Cuda13),
        ("580.65.06, 7.0\n", Variant::Cuda126),
        ("580.65.06, 8.6\n580.65.06, 6.1\n", Variant::Cuda126),
        ("535.183.01, 8.0\n", Variant::Cuda126),
    ] {
        assert_eq!(Variant::of_cards(listed).unwrap(), expected, "{listed}");
    }
}

#[test]
fn gpus_that_no_build_serves_are_not_taken_for_none() {
    for (listed, reason) in [
        (
            "570.86.10, 10.0\n",
            "driver 580 or newer, and the machine has 570",
        ),
        (
            "515.105.01, 8.0\n",
            "driver 525 or newer, and the machine has 515",
        ),
        (
            "580.65.06, 7.0\n580.65.06, 12.0\n",
            "none has kernels for all GPUs",
        ),
        ("580.65.06, [N/A]\n", "nvidia-smi printed \"580.65.06, [N/A]\""),
    ] {
        let refusal = Variant::of_cards(listed).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn every_package_has_a_hash_except_the_one_from_the_index_of_pytorch() {
    let all = Variant::ALL.map(Variant::packages).concat();
    let unpinned = Vec::from_iter(
        all.lines()
            .filter(|package| !with_hashes(package).contains("--hash")),
    );
    assert_eq!(unpinned, [format!("torch=={}+cu126", torch_version())]);
}
