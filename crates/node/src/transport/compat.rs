//! Names from release 0.1.0.

renamed! {
    super::JoinTransport as Newcomers;
    super::TonicJoinTransport as TonicNewcomers;
}

pub(super) mod for_tonic {
    renamed! { crate::transport::TonicJoinTransport as TonicNewcomers; }
}
