//! Compiles the `.proto` files without protoc: protox creates the descriptors, tonic-prost-build the Rust
//! code. The descriptors are also saved, for gRPC reflection.

use std::path::PathBuf;

use prost::Message;

const FILES: [&str; 6] = [
    "m2t/v1/checkpoints.proto",
    "m2t/v1/control.proto",
    "m2t/v1/machine.proto",
    "m2t/v1/report.proto",
    "m2t/v1/status.proto",
    "m2t/v1/survey.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");

    let descriptors = protox::compile(FILES, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("m2t.v1.bin"), descriptors.encode_to_vec())?;

    // Pieces of checkpoints are not copied when they are decoded.
    let builder = tonic_prost_build::configure().bytes(".m2t.v1.CheckpointPiece");
    builder.compile_fds(descriptors)?;
    Ok(())
}
