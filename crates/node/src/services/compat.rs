//! Names from release 0.1.0.

renamed! {
    super::ShardHandle as Door;
    super::ShardRegistry as Front;
    super::Subscribers as Followers;
    crate::server::connection_limit as room;
    crate::server::serve as serve;
    crate::server::serve_metrics as serve_scrapers;
}

#[doc(hidden)]
pub mod front {
    renamed! {
        crate::services::ShardRegistry as Front;
        crate::services::topology::TopologySender as TopologySender;
    }
}

#[doc(hidden)]
pub mod server {
    renamed! {
        crate::server::serve as serve;
        crate::services::Health as Health;
        crate::services::routes::routes as routes;
    }
}

pub(super) mod for_ingress {
    renamed! { crate::services::ShardHandle as Door; }
}

pub(super) mod for_topology {
    renamed! {
        crate::services::topology::Subscribers as Followers;
        crate::services::topology::TopologyReceiver as Newest;
        crate::services::topology::TopologySnapshot as News;
        crate::services::topology::publish_topology as keep_telling;
    }
}
