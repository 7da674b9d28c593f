//! The gRPC clients of the services for operators, each with its limits on the size of a message.

use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::backups_client::BackupsClient;
use quorate_proto::v1::certificates_client::CertificatesClient;
use quorate_proto::v1::keys_client::KeysClient;
use quorate_proto::v1::monitoring_client::MonitoringClient;
use quorate_proto::v1::plans_client::PlansClient;
use quorate_proto::v1::policy_history_client::PolicyHistoryClient;
use quorate_proto::v1::security_client::SecurityClient;
use quorate_proto::v1::shards_client::ShardsClient;
use quorate_proto::v1::versions_client::VersionsClient;
use tonic::transport::Channel;

use crate::caps::ADMIN_BYTES;

/// The client of one gRPC service.
pub(super) trait Service {
    fn on(channel: Channel) -> Self;
}

impl Service for AdminClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES)
    }
}

impl Service for KeysClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES)
    }
}

impl Service for PlansClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES)
    }
}

impl Service for PolicyHistoryClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES)
    }
}

impl Service for MonitoringClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES)
    }
}

impl Service for SecurityClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for CertificatesClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for ShardsClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for VersionsClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for BackupsClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}
