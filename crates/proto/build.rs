//! Compiles `proto/quorate/v1/*.proto` without `protoc`, and saves the descriptors for gRPC reflection.

use std::path::PathBuf;

use prost::Message as _;
use prost_build::{Config, Service, ServiceGenerator};
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::{Label, Type};

const FILES: [&str; 12] = [
    "common",
    "checks",
    "topology",
    "admin",
    "control",
    "peer",
    "security",
    "keys",
    "keys_peer",
    "monitoring",
    "limits",
    "plans",
];

/// The requests in which an unknown field is an error, because ignoring it would store less than the caller asked for.
const STRICT: [&str; 8] = [
    "PolicyApplyRequest",
    "PolicyCommitRequest",
    "TokenCreateRequest",
    "OverrideSetRequest",
    "CertificateRevokeRequest",
    "PlanAssignRequest",
    "PlanChangeRequest",
    "CreditsChangeRequest",
];

/// The messages that were released with `Eq` and `Hash`, and now contain repeated messages, for which prost derives neither.
/// The messages in them need both traits too.
const HASHABLE: &[&str] = &[
    "AssignmentOutcome",
    "IdentifyResponse",
    "PlanChangeResult",
    "Policy",
    "PolicyEdit",
    "PolicyGetResponse",
    "SettleRequest",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("proto");
    let files: Vec<PathBuf> = FILES.iter().map(|name| root.join(format!("quorate/v1/{name}.proto"))).collect();
    for file in &files {
        println!("cargo::rerun-if-changed={}", file.display());
    }
    let descriptors = protox::compile(&files, [&root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(out, descriptors.encode_to_vec())?;
    std::fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("shapes.rs"), shapes(&descriptors))?;
    let mut config = Config::new();
    for name in HASHABLE {
        config.message_attribute(format!(".quorate.v1.{name}"), "#[derive(Eq, Hash)]");
    }
    config.btree_map([".quorate.v1.Plan.limits"]).bytes(["."]).service_generator(Box::new(Services));
    Ok(config.compile_fds(descriptors)?)
}

/// Generates tonic's clients and servers, so that programs written for earlier releases build without warnings.
struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, mut service: Service, code: &mut String) {
        // `#[deprecated]` would fail a build that denies warnings. The comments and the descriptors keep the notice.
        for method in &mut service.methods {
            method.options.deprecated = None;
        }
        // These have gained methods. In a service with streams, defaults would remove the associated types.
        let mut tonic = tonic_prost_build::configure()
            .codec_path("crate::codec::CountingCodec")
            .generate_default_stubs(matches!(&*service.name, "Requests" | "Keys" | "Plans"))
            .service_generator();
        tonic.generate(service, code);
        tonic.finalize(code);
    }
}

/// Generates the `Shaped` impl of every message. A shape lists the numbers of all fields, and the fields that the codec
/// counts: nested messages (with their own shapes) and repeated strings or bytes.
fn shapes(descriptors: &FileDescriptorSet) -> String {
    let mut code = "use crate::codec::{Shape, Shaped};\nuse crate::v1;\n".to_owned();
    let messages = || descriptors.file.iter().flat_map(|file| &file.message_type);
    for message in messages() {
        let counted = message.field.iter().filter_map(|field| {
            let shape = match field.r#type() {
                // Map entries are also messages, but have no top-level type and therefore no shape.
                Type::Message => messages()
                    .find(|other| field.type_name() == format!(".quorate.v1.{}", other.name()))
                    .map_or("None".to_owned(), |other| format!("Some(<v1::{} as Shaped>::SHAPE)", other.name())),
                Type::String | Type::Bytes if field.label() == Label::Repeated => "None".to_owned(),
                _ => return None,
            };
            Some(format!("({}, {shape})", field.number()))
        });
        let parts = counted.collect::<Vec<_>>().join(", ");
        let numbers: Vec<i32> = message.field.iter().map(|field| field.number()).collect();
        let (name, strict) = (message.name(), STRICT.contains(&message.name()));
        let shape = format!("Shape {{ name: {name:?}, numbers: &{numbers:?}, parts: &[{parts}], strict: {strict} }}");
        code += &format!("impl Shaped for v1::{name} {{ const SHAPE: &'static Shape = &{shape}; }}\n");
    }
    code
}
