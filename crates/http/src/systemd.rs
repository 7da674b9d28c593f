//! Notifications to systemd, for a service of `Type=notify`. The crate `sd-notify` cannot reach an abstract socket, which
//! container runtimes hand out.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends `assignments`, such as `READY=1`, if a service manager supervises the process.
pub fn notify(assignments: &[&str]) -> io::Result<()> {
    std::env::var_os("NOTIFY_SOCKET").map_or(Ok(()), |socket| send(&socket, assignments))
}

fn send(socket: &OsStr, assignments: &[&str]) -> io::Result<()> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name),
        _ => SocketAddr::from_pathname(socket),
    };
    let message = assignments.join("\n") + "\n";
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address?).map(drop)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::linux::net::SocketAddrExt as _;

    use super::*;

    #[test]
    fn abstract_socket_gets_the_notification() {
        let name = format!("quorate-test-{}", std::process::id());
        let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        send(format!("@{name}").as_ref(), &["READY=1", "STATUS=serving"]).unwrap();
        let mut message = [0; 64];
        let length = manager.recv(&mut message).unwrap();
        assert_eq!(&message[..length], b"READY=1\nSTATUS=serving\n");
    }
}
