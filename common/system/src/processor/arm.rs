//! Names an ARM processor after `/proc/cpuinfo`.
//!
//! The vector instructions alone do not decide the bits: libtorch's libraries also choose their kernels by the kind of
//! core. Stored runs have these names, so the tables must not change, not even by a row. A core that they lack is named
//! by its numbers.

use std::collections::BTreeSet;

const VENDORS: [(&str, &str); 7] = [
    ("0x41", "Arm"),
    ("0x46", "Fujitsu"),
    ("0x48", "HiSilicon"),
    ("0x4e", "NVIDIA"),
    ("0x51", "Qualcomm"),
    ("0x61", "Apple"),
    ("0xc0", "Ampere"),
];
/// The cores that Arm designs for servers.
const ARMS_CORES: [(&str, &str); 6] = [
    ("0xd0c", "Neoverse-N1"),
    ("0xd40", "Neoverse-V1"),
    ("0xd49", "Neoverse-N2"),
    ("0xd4f", "Neoverse-V2"),
    ("0xd84", "Neoverse-V3"),
    ("0xd8e", "Neoverse-N3"),
];
/// The kernel's name of each set of instructions and the usual one, the newest first.
const VECTORS: [(&str, &str); 4] = [
    ("sme", "SME"),
    ("sve2", "SVE2"),
    ("sve", "SVE"),
    ("asimd", "NEON"),
];

/// Returns a name such as `Arm Neoverse-V2 SVE2`, or `None` for another architecture. It has each kind of core once.
pub(super) fn name(cpuinfo: &str) -> Option<String> {
    let features = values(cpuinfo, "Features").next()?;
    let has = |feature: &str| features.split_whitespace().any(|word| word == feature);
    let (_, vectors) = VECTORS.into_iter().find(|(feature, _)| has(feature))?;

    let numbers = values(cpuinfo, "CPU implementer").zip(values(cpuinfo, "CPU part"));
    let cores: BTreeSet<String> = numbers.map(|(vendor, part)| core(vendor, part)).collect();
    Some(format!("{} {vectors}", Vec::from_iter(cores).join(" and ")))
}

fn core(vendor: &str, part: &str) -> String {
    match named(&VENDORS, vendor) {
        "Arm" => format!("Arm {}", named(&ARMS_CORES, part)),
        other => format!("{other} {part}"),
    }
}

fn named<'a>(table: &[(&str, &'a str)], number: &'a str) -> &'a str {
    let row = table.iter().find(|(known, _)| *known == number);
    row.map_or(number, |(_, name)| name)
}

/// Returns a field's value for each core.
fn values<'a>(cpuinfo: &'a str, field: &'a str) -> impl Iterator<Item = &'a str> {
    let fields = cpuinfo.lines().filter_map(|line| line.split_once(':'));
    let own = fields.filter(move |(key, _)| key.trim() == field);
    own.map(|(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpuinfo(features: &str, cores: &[(&str, &str)]) -> String {
        let blocks = cores.iter().map(|(vendor, part)| {
            format!(
                "processor\t: 0\nFeatures\t: fp {features}\nCPU implementer\t: {vendor}\nCPU part\t: {part}\n"
            )
        });
        Vec::from_iter(blocks).join("\n")
    }

    #[test]
    fn a_name_has_the_cores_and_the_newest_vectors() {
        let big = ("0x41", "0xd85");
        let little = ("0x41", "0xd87");
        for (features, cores, expected) in [
            ("asimd", &[("0x41", "0xd0c"); 2][..], "Arm Neoverse-N1 NEON"),
            ("asimd sve svebf16", &[("0x41", "0xd40")], "Arm Neoverse-V1 SVE"),
            ("asimd sve sve2", &[("0x41", "0xd4f")], "Arm Neoverse-V2 SVE2"),
            ("asimd sme sme2", &[("0x61", "0x000")], "Apple 0x000 SME"),
            ("asimd", &[("0x77", "0xd0c")], "0x77 0xd0c NEON"),
            ("asimd", &[little, big, little], "Arm 0xd85 and Arm 0xd87 NEON"),
        ] {
            assert_eq!(name(&cpuinfo(features, cores)).as_deref(), Some(expected));
        }
    }

    #[test]
    fn other_architectures_have_none() {
        assert_eq!(name("vendor_id\t: GenuineIntel\nflags\t\t: fpu avx2\n"), None);
    }
}
