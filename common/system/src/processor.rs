//! The processor: its cores, and its vector instructions as far as they can change the bits of a result.

mod arm;

use std::fs;
use std::os::unix::fs::MetadataExt;

/// Counts the cores that this process may use; 1 if the system does not say.
pub fn n_cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

/// Returns a name that is equal in processes whose [`n_cores`] are the same cores: they have one kernel, one affinity
/// and, if a quota limits them, one control group.
pub fn core_pool() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let allowed = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
    let pool = format!("{} {}", boot.trim(), allowed.trim());
    if rustix::thread::sched_getaffinity(None).ok()?.count() == n_cores() {
        return Some(pool);
    }

    // Containers all call their own group "/", so only its inode tells them apart.
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let group = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
    let inode = fs::metadata(format!("/sys/fs/cgroup{group}")).ok()?.ino();
    Some(format!("{pool} {inode}"))
}

/// Names the vendor and the widest set that libtorch and oneDNN use, such as `AMD AVX2`. The vendor counts because MKL
/// chooses other kernels on Intel's processors. What follows a plus only changes computations in bfloat16.
///
/// An ARM processor is also named by its cores, as in `Arm Neoverse-V2 SVE2`.
pub fn instruction_set() -> String {
    let cpuinfo = cpuinfo();
    arm::name(&cpuinfo).unwrap_or_else(|| of(&cpuinfo))
}

/// Names the processor's model, such as `AMD EPYC 7543 32-Core Processor`.
pub fn processor_model() -> String {
    let cpuinfo = cpuinfo();
    let named = cpuinfo.lines().find(|line| line.starts_with("model name"));
    let name = named.and_then(|line| line.split_once(':'));
    name.map_or_else(instruction_set, |(_, name)| name.trim().to_owned())
}

/// Whether m2t computes in bfloat16 with instructions for that. On ARM it does not.
pub fn has_bfloat16() -> bool {
    matches!(widest(&cpuinfo()), Vectors::Amx | Vectors::Avx512Bfloat16)
}

enum Vectors {
    Amx,
    Avx512Bfloat16,
    Avx512,
    Avx2,
    Narrower,
}

fn cpuinfo() -> String {
    fs::read_to_string("/proc/cpuinfo").unwrap_or_default()
}

fn widest(cpuinfo: &str) -> Vectors {
    let line = cpuinfo.lines().find(|line| line.starts_with("flags"));
    let has = |flag: &str| line.is_some_and(|line| line.split_whitespace().any(|word| word == flag));
    let avx512 = ["avx512f", "avx512bw", "avx512dq", "avx512vl"];

    // The arms go from the widest set to the narrowest, and the first that fits counts.
    match avx512.into_iter().all(has) {
        true if has("amx_bf16") => Vectors::Amx,
        true if has("avx512_bf16") => Vectors::Avx512Bfloat16,
        true => Vectors::Avx512,
        false if has("avx2") => Vectors::Avx2,
        false => Vectors::Narrower,
    }
}

fn of(cpuinfo: &str) -> String {
    let widest = match widest(cpuinfo) {
        Vectors::Amx => "AVX-512+AMX",
        Vectors::Avx512Bfloat16 => "AVX-512+bfloat16",
        Vectors::Avx512 => "AVX-512",
        Vectors::Avx2 => "AVX2",
        Vectors::Narrower => std::env::consts::ARCH,
    };

    let vendor = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("vendor_id")?.split(' ').next_back());
    let vendor = vendor
        .unwrap_or("generic")
        .trim_start_matches("Genuine")
        .trim_start_matches("Authentic");
    format!("{vendor} {widest}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_told_apart_by_their_widest_vectors() {
        for (flags, set) in [
            ("fpu avx2 avx512f", "AVX2"),
            ("avx2 avx512f avx512bw avx512dq avx512vl", "AVX-512"),
            (
                "avx512f avx512bw avx512dq avx512vl avx512_bf16",
                "AVX-512+bfloat16",
            ),
            (
                "avx512f avx512bw avx512dq avx512vl avx512_bf16 amx_bf16",
                "AVX-512+AMX",
            ),
            ("fpu", std::env::consts::ARCH),
        ] {
            for (id, vendor) in [("GenuineIntel", "Intel"), ("AuthenticAMD", "AMD")] {
                let cpuinfo = format!("processor\t: 0\nvendor_id\t: {id}\nflags\t\t: {flags}\n");
                assert_eq!(of(&cpuinfo), format!("{vendor} {set}"));
            }
        }
    }
}
