//! Compiles Envoy's rate limit and discovery protocols without `protoc`, and saves the descriptors for JSON.

use std::path::PathBuf;

use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("proto");
    println!("cargo::rerun-if-changed={}", root.display());
    let descriptors = protox::compile([root.join("rls.proto")], [&root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    std::fs::write(out.join("rules.bin"), protox::compile([root.join("rules.proto")], [&root])?.encode_to_vec())?;
    tonic_prost_build::configure()
        .build_transport(false)
        .compile_fds(protox::compile([root.join("xds.proto")], [&root])?)?;
    tonic_prost_build::configure()
        .extern_path(".envoy.extensions.common.ratelimit.v3.RateLimitDescriptor.Entry", "crate::envoy::proto::Entry")
        .codec_path("crate::envoy::proto::codec::SmallCodec")
        .include_file("packages.rs")
        .compile_fds(descriptors)?;
    Ok(())
}
