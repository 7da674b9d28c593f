//! Quorate's wire protocol: the messages, services and descriptors generated from `proto/quorate/v1/*.proto`, and
//! conversions to and from the types of `quorate_core`. The only other logic is the validation of decoded messages,
//! the placeholders for policies that a caller cannot read, and the framing that replaces gRPC for the Rust client's
//! frames.

pub mod capabilities;
pub mod codec;
pub mod convert;
pub mod framing;
pub mod problem;
#[doc(hidden)]
pub mod rpc;
#[doc(hidden)]
pub mod timeout;
pub mod trailers;

/// Version 1 of the protocol.
///
/// Messages gain fields in later releases, so end a struct literal with `..Default::default()`.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod v1 {
    include!("generated/quorate.v1.rs");
}

/// Metadata key whose value is a cluster ID (32 hex digits). On a request it names the cluster that the caller expects;
/// on a response, the cluster of the responding node.
pub const CLUSTER: &str = "quorate-cluster";
/// Metadata key on a `DEADLINE_EXCEEDED` status. It means that the change was committed and the cluster is still
/// carrying it out; only the wait timed out.
pub const AGREED: &str = "quorate-agreed";
/// Metadata key that marks a client call made by a node on behalf of one of its own callers.
pub const NODE: &str = "quorate-node";
/// The value of `authorization` with which a caller gives up the rights of its connection's client certificate.
pub const ANONYMOUS: &str = "Anonymous";
/// The maximum length of an idempotency key, in bytes.
pub const IDEMPOTENCY_KEY_BYTES: usize = 255;
/// The maximum length of a handle's text, in bytes.
pub const HANDLE_BYTES: usize = 4096;
/// The maximum number of calls in a `LimitsBatch`.
pub const BATCHED_CALLS: usize = 64;

/// The generated `Shaped` impls, which the codec uses to count the parts of a message.
mod shapes {
    include!("generated/shapes.rs");
}

/// The encoded `FileDescriptorSet` of all `.proto` files, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");
