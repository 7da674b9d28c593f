//! The items that the simulator, the tests and the benchmarks use. They can change in any release.

pub mod backup {
    pub use crate::backup::{Contents, RestoreOptions, Salvage, restore};
}

pub mod caps {
    pub use crate::caps::{
        APPEND_TIMEOUT, CAUGHT_UP_LAG_ENTRIES, CLOCK_MAX_UNCERTAINTY, CLOCK_SAMPLE_TTL, LEADER_BACKOFF_MAX,
        LEADER_MIN_UPTIME, LINK_MESSAGE_CALLS, LOG_QUEUE_BYTES, MEMORY_BYTES_PER_KEY, PEER_SILENCE_TIMEOUT,
        REBALANCE_INTERVAL, SESSION_MIN_BYTES, SNAPSHOT_CHECK_INTERVAL, TLS_HANDSHAKE_BYTES, TLS_HANDSHAKES,
    };
}

pub mod clock {
    pub use crate::clock::{Clock, Monotonic, SystemClock, Wall};
}

pub mod control {
    pub use crate::control::{
        COMMANDS_VERSION, ControlAnswer, ControlCommand, ControlState, ControlStore, Genesis, MembershipState,
        MemoryControlStore, NodeInfo, PutPolicies, SERVING_VERSION, ShardInfo,
    };

    pub mod parts {
        pub use crate::control::parts::Parts;
    }
}

pub mod disk {
    pub use crate::disk::{Device, Disk, File, Files, Job, MemoryDisk, RealDisk, Space, torn};

    pub mod memory {
        pub use crate::disk::memory::Faults;
    }
}

pub mod identity {
    pub use crate::identity::{ClusterId, Identity};
}

pub mod log {
    pub use crate::log::{Ballot, Entry, EntryId, EntryKind, GroupLog, Log, LogSettings, Marks, SegmentId};

    pub mod dump {
        pub use crate::log::dump::{LogDump, Payload, decode_payload};
    }
}

pub mod metrics {
    pub use crate::metrics::{MemberReading, Reading, text};
}

pub mod node {
    pub use crate::node::{Environment, MemberFile, Node};

    pub mod process {
        pub use crate::node::process::run;
    }
}

pub mod platform {
    pub use crate::platform::own_executable;
}

pub mod raft {
    pub use crate::raft::{
        Entry, Membership, Payload, Proposal, SnapshotMeta, StoredMembership, TypeConfig, Vote, log_id,
    };

    pub mod codec {
        pub use crate::raft::codec::{from_log, to_log};
    }

    pub mod messages {
        pub use crate::raft::messages::{AppendEntriesResponse, Appended, Message};
    }

    pub mod runtime {
        pub use crate::raft::runtime::seed_thread;
    }

    pub mod snapshots {
        pub use crate::raft::snapshots::SnapshotFiles;
    }
}

pub mod random {
    pub use crate::random::SeededRandom;
}

pub mod server {
    pub use crate::server::connection_limit;
}

pub mod services {
    pub use crate::services::{Admin, Cluster, Frames, NO_CLUSTER};

    pub mod admin {
        pub use crate::services::admin::assemble;
    }

    pub mod fuzzing {
        pub use crate::services::fuzzing::forwarded_commands;
    }
}

pub mod settings {
    pub use crate::settings::{FormingSettings, RaftSettings, SETTINGS, Setting, Settings, Sources, Sync, load};
}

pub mod tls {
    pub use crate::tls::NodeTls;
}

pub mod transport {
    pub use crate::transport::{
        Call, CallError, Directory, Handler, JoinError, JoinTransport, SnapshotOut, TonicJoinTransport, Transport,
    };
}
