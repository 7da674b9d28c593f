//! Warns of a load balancer that nginx does not trust.
//!
//! nginx sends one address in `X-Forwarded-For`: its peer's or, if it trusts that peer, one out of the peer's header. The
//! shipped configuration repeats the peer's header in `X-Original-Forwarded-For`. If that lacks the client's address,
//! nginx has ignored it. Callers can forge the header, so it never affects a key.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quorate_client::identity::{ClientIp, Parts, is_private};
use quorate_http::throttle::Throttle;

const ORIGINAL: &str = "x-original-forwarded-for";
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct UnlistedProxies(Throttle);

impl UnlistedProxies {
    /// Warns if `request` counts under the address of a proxy, at most once per [`LOG_INTERVAL`].
    pub(super) fn observe(&self, request: &Parts, client_ip: &ClientIp) {
        let Some(proxy) = unlisted_proxy(request, client_ip) else { return };
        if self.0.admits_every(LOG_INTERVAL) {
            tracing::warn!(
                "{proxy} sends X-Forwarded-For but is not a trusted proxy, so its callers share one limit; if it is \
                 your load balancer, list it in nginx's set_real_ip_from"
            );
        }
    }
}

/// Returns the client's address if it is private, and has sent a forwarding header that nginx ignored.
fn unlisted_proxy(request: &Parts, client_ip: &ClientIp) -> Option<IpAddr> {
    let original = request.headers.get(ORIGINAL)?;
    let client = client_ip.address(request).filter(|client| is_private(*client))?;
    let original = String::from_utf8_lossy(original.as_bytes());
    let is_forwarded = original.split([',', ' ']).any(|entry| address(entry) == Some(client));
    (!is_forwarded).then_some(client)
}

fn address(entry: &str) -> Option<IpAddr> {
    let address = entry.parse().or_else(|_| entry.parse().map(|socket: SocketAddr| socket.ip()));
    Some(address.ok()?.to_canonical())
}

#[cfg(test)]
mod tests {
    use quorate_client::identity::Peer;

    use super::*;

    fn is_reported(client: &str, original: Option<&str>) -> bool {
        let mut request = http::Request::builder().extension(Peer(([127, 0, 0, 1], 4711).into()));
        request = request.header("x-forwarded-for", client);
        if let Some(original) = original {
            request = request.header(ORIGINAL, original);
        }
        let (request, ()) = request.body(()).unwrap().into_parts();
        unlisted_proxy(&request, &ClientIp::trusted(["127.0.0.1"]).unwrap()).is_some()
    }

    #[test]
    fn private_client_whose_header_was_ignored_is_reported() {
        for client in ["172.18.0.2", "169.254.0.2", "fd00::2"] {
            assert!(is_reported(client, Some("192.0.2.1")), "{client}");
        }
    }

    #[test]
    fn direct_public_and_forwarded_clients_are_not_reported() {
        assert!(!is_reported("10.1.2.3", None));
        assert!(!is_reported("203.0.113.7", Some("192.0.2.1")));
        assert!(!is_reported("10.1.2.3", Some("192.0.2.1, 10.1.2.3:4711")));
        assert!(!is_reported("fd00::2", Some("[FD00:0::2]:4711, 10.0.0.10")));
    }
}
