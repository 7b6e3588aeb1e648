//! Compiles the C++ shim against the libtorch that torch-sys found, and tells the binaries where it is.

use std::path::Path;

/// kernels.cpp and convolutions.cpp are compiled for each of these, and the shim uses the set that libtorch uses.
/// ARM has only the first, which is NEON there.
const INSTRUCTION_SETS: [(&str, &str); 3] = [
    ("plain", ""),
    ("avx2", "-mavx2 -mfma"),
    (
        "avx512",
        "-mavx2 -mfma -mavx512f -mavx512bw -mavx512vl -mavx512dq -mprefer-vector-width=512",
    ),
];

fn main() {
    println!("cargo:rerun-if-changed=cpp");
    println!("cargo:rerun-if-env-changed=M2T_DENY_WARNINGS");
    let lib = std::env::var("DEP_TCH_LIBTORCH_LIB").expect("torch-sys says where libtorch lies");
    println!("cargo:libtorch_lib={lib}");
    println!("cargo:rustc-link-arg=-Wl,-rpath,{lib}");

    // Cargo runs this script again for clippy, which links nothing.
    if std::env::var("RUSTC_WORKSPACE_WRAPPER").is_ok_and(|wrapper| wrapper.contains("clippy")) {
        return;
    }

    let include = Path::new(&lib).with_file_name("include");
    let is_x86 = std::env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == "x86_64");
    let mut cpp = cc::Build::new();
    cpp.cpp(true).std("c++17").include("cpp");
    // Only in CI, so that a newer compiler stops no user.
    let is_strict = std::env::var_os("M2T_DENY_WARNINGS").is_some();
    cpp.warnings(is_strict).warnings_into_errors(is_strict);
    // Each compiler would fuse other products, and so round differently. On ARM, that goes for the shim as well.
    cpp.flag("-ffp-contract=off");
    if is_x86 {
        cpp.define("M2T_X86", None);
    }

    cpp.clone()
        .define("_GLIBCXX_USE_CXX11_ABI", "1")
        .define("USE_C10D_GLOO", None)
        .flag("-isystem")
        .flag(&include)
        .flag("-isystem")
        .flag(include.join("torch/csrc/api/include"))
        .opt_level(2)
        // GCC reports this of libtorch's SmallVector after inlining, although it is in a system header.
        .flag_if_supported("-Wno-maybe-uninitialized")
        .file("cpp/shim.cpp")
        .compile("m2t_torch_shim");

    // On ARM, GCC would move loads ahead until the sums of a product no longer fit in the registers.
    if !is_x86 {
        cpp.flag_if_supported("-fno-schedule-insns");
    }

    let n_sets = if is_x86 { INSTRUCTION_SETS.len() } else { 1 };
    for (name, flags) in &INSTRUCTION_SETS[..n_sets] {
        cpp.clone()
            .flags(flags.split_whitespace())
            .flags(["-O3", "-fno-math-errno", "-fno-trapping-math"])
            .define("M2T_KERNELS", format!("kernels_{name}").as_str())
            .define("M2T_CONVOLUTIONS", format!("convolutions_{name}").as_str())
            .files(["cpp/kernels.cpp", "cpp/convolutions.cpp"])
            .compile(&format!("m2t_kernels_{name}"));
    }
}
