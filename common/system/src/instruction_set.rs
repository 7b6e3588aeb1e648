//! The vector instructions of the processor, as far as they can change the bits of a result.

/// Names the vendor and the widest set that libtorch and oneDNN use, such as `AMD AVX2`. The vendor counts because MKL
/// chooses other kernels on Intel's processors. What follows a plus only changes computations in bfloat16.
pub fn instruction_set() -> String {
    of(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default())
}

fn of(cpuinfo: &str) -> String {
    let line = cpuinfo.lines().find(|line| line.starts_with("flags"));
    let has = |flag: &str| line.is_some_and(|line| line.split_whitespace().any(|word| word == flag));
    let avx512 = ["avx512f", "avx512bw", "avx512dq", "avx512vl"];
    let widest = match avx512.into_iter().all(has) {
        true if has("amx_bf16") => "AVX-512+AMX",
        true if has("avx512_bf16") => "AVX-512+bfloat16",
        true => "AVX-512",
        false if has("avx2") => "AVX2",
        false => std::env::consts::ARCH,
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
