//! Passes on the facts that cargo tells only to build scripts.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    for name in ["RUSTC", "HOST"] {
        let value = std::env::var(name).expect("cargo sets it for build scripts");
        println!("cargo::rustc-env=M2T_{name}={value}");
    }
}
