//! Finds a listener on which a caller on another machine reaches Envoy's rate limit service without authentication.

use quorate_http::server::{Address, TlsFiles};
use tokio::net::lookup_host;

use crate::error::Error;
use crate::settings::Listeners;

const GRPC: &str = "the gRPC listener is open to other machines; set GRPC_HOST=127.0.0.1, require client certificates with \
                    QUORATE_GATEWAY_TLS_CLIENT_CA, or set QUORATE_GATEWAY_INSECURE=true";
const JSON: &str = "/json is open to other machines; set QUORATE_GATEWAY_SERVE_JSON=false or HOST=127.0.0.1, require client \
                    certificates with QUORATE_GATEWAY_TLS_CLIENT_CA, or set QUORATE_GATEWAY_INSECURE=true";
const BOTH: &str = "the gRPC listener and /json are open to other machines; set GRPC_HOST and HOST to 127.0.0.1, require client \
                    certificates with QUORATE_GATEWAY_TLS_CLIENT_CA, or set QUORATE_GATEWAY_INSECURE=true";

/// Describes the open listeners and the ways to close them. Returns `None` if there are none, or the operator accepts them.
pub(crate) async fn describe(settings: &Listeners) -> Result<Option<&'static str>, Error> {
    if settings.insecure {
        return Ok(None);
    }
    let http_tls = settings.http_tls()?;
    let grpc_tls = settings.grpc_tls()?;
    let is_grpc_open =
        settings.grpc_uds.is_none() && is_open(&settings.grpc(), grpc_tls.as_ref().or(http_tls.as_ref())).await;
    let is_json_open = settings.serve_json && is_open(&settings.http(), http_tls.as_ref()).await;
    Ok(match (is_grpc_open, is_json_open) {
        (true, true) => Some(BOTH),
        (true, false) => Some(GRPC),
        (false, true) => Some(JSON),
        (false, false) => None,
    })
}

async fn is_open(address: &Address, tls: Option<&TlsFiles>) -> bool {
    if tls.is_some_and(|files| files.client_ca.is_some()) {
        return false;
    }
    let addresses = lookup_host((&*address.host, address.port)).await;
    !addresses.is_ok_and(|mut addresses| addresses.all(|address| address.ip().is_loopback()))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[tokio::test]
    async fn each_listener_needs_loopback_or_client_certificates() {
        let tls = "--listen-tls-cert c --listen-tls-key k";
        let grpc_tls = "--grpc-server-use-tls --grpc-server-tls-cert c --grpc-server-tls-key k";
        for (flags, expected) in [
            ("", Some(BOTH)),
            (tls, Some(BOTH)),
            ("--host 127.0.0.1 --grpc-host ::", Some(GRPC)),
            ("--serve-json false", Some(GRPC)),
            ("--grpc-host ::1", Some(JSON)),
            ("--grpc-uds socket", Some(JSON)),
            (&format!("{grpc_tls} --grpc-client-tls-cacert ca"), Some(JSON)),
            (&format!("{tls} --listen-tls-client-ca ca {grpc_tls}"), Some(GRPC)),
            (&format!("{tls} --listen-tls-client-ca ca"), None),
            ("--host 127.0.0.1 --grpc-host 127.0.0.2", None),
            ("--insecure", None),
        ] {
            let command = Listeners::augment_args(clap::Command::new("test").no_binary_name(true));
            let matches = command.mut_args(|arg| arg.env(None)).try_get_matches_from(flags.split_whitespace());
            let settings = Listeners::from_arg_matches(&matches.unwrap()).unwrap();
            assert_eq!(describe(&settings).await.unwrap(), expected, "{flags}");
        }
    }
}
