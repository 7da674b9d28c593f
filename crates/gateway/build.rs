//! Compiles Envoy's rate limit protocol without `protoc`, and saves the descriptors for its JSON form.

use std::path::PathBuf;

use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("proto");
    println!("cargo::rerun-if-changed={}", root.display());
    let descriptors = protox::compile([root.join("rls.proto")], [&root])?;
    std::fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .extern_path(".envoy.extensions.common.ratelimit.v3.RateLimitDescriptor.Entry", "crate::envoy::proto::Entry")
        .include_file("packages.rs")
        .compile_fds(descriptors)?;
    Ok(())
}
