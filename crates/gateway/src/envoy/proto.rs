//! The code generated from `proto/`: the messages, server and client of Envoy's rate limit protocol.

mod codec;
mod entry;

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
mod packages {
    include!(concat!(env!("OUT_DIR"), "/packages.rs"));
}

pub use entry::Entry;
pub use packages::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
pub use packages::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::RateLimitOverride;
pub use packages::envoy::service::ratelimit::v3::rate_limit_response::rate_limit::Unit;
pub use packages::envoy::service::ratelimit::v3::rate_limit_response::{Code, DescriptorStatus, RateLimit};
pub use packages::envoy::service::ratelimit::v3::rate_limit_service_client::RateLimitServiceClient;
pub use packages::envoy::service::ratelimit::v3::rate_limit_service_server::{
    RateLimitService, RateLimitServiceServer,
};
pub use packages::envoy::service::ratelimit::v3::{HeaderValue, RateLimitRequest, RateLimitResponse};

/// The encoded `FileDescriptorSet` of the protocol.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
