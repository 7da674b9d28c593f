//! Calls that time out while a server is paused cost it no connection, but a flood of resets does.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;

use quorate_tests::faults::raw_h2::{field, frame, message, opening};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};

use crate::http_api::listen_on_free_ports;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const GO_AWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: [u8; 4] = [0, 0, 0, 8];
/// The method POST, the scheme http and the path `/`, from HPACK's static table.
const SHORTEST_HEADERS: [u8; 3] = [0x83, 0x86, 0x84];

/// Returns `count` calls with these `headers` that are reset, and then a health check that is not.
fn calls(count: u32, headers: Option<&[u8]>) -> Vec<u8> {
    let fields = [(":path", "/grpc.health.v1.Health/Check"), (":authority", "q"), ("content-type", "application/grpc")];
    let health = [&SHORTEST_HEADERS[..2], &fields.map(|(name, value)| field(name, value)).concat()].concat();
    let mut bytes = Vec::new();
    for stream in (0..count).map(|nth| 2 * nth + 1) {
        bytes.extend(frame(HEADERS, END_HEADERS, stream, headers.unwrap_or(&health)));
        bytes.extend(frame(RESET, 0, stream, &CANCEL));
    }
    bytes.extend(frame(HEADERS, END_HEADERS, 2 * count + 1, &health));
    bytes.extend(frame(DATA, END_STREAM, 2 * count + 1, &message(false, &[])));
    bytes
}

/// Sends such calls to the process `server`, which is paused at first. Returns whether it answers the last one.
#[expect(clippy::disallowed_methods, reason = "the sockets block, and the server is a real process")]
fn answers_after(server: Pid, address: &str, resets: u32, headers: Option<&[u8]>) -> bool {
    let mut socket = TcpStream::connect(address).expect("the server listens");
    socket.write_all(&opening()).expect("the connection is open");
    let (mut writer, bytes) = (socket.try_clone().expect("a socket can be cloned"), calls(resets, headers));
    kill_process(server, Signal::STOP).expect("the server runs");
    let writing = std::thread::spawn(move || writer.write_all(&bytes));
    // The socket's buffers may be too small for all calls.
    std::thread::sleep(std::time::Duration::from_millis(200));
    kill_process(server, Signal::CONT).expect("the server runs");
    let mut head = [0; 9];
    while socket.read_exact(&mut head).is_ok() && head[3] != GO_AWAY {
        if head[3] == HEADERS && head[5..] == (2 * resets + 1).to_be_bytes() {
            return writing.join().is_ok();
        }
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        drop(std::io::copy(&mut (&socket).take(length.into()), &mut std::io::sink()));
    }
    false
}

#[tokio::test]
async fn pause_drops_no_connection_but_a_flood_of_resets_does() {
    let cluster = Cluster::start(1);
    let mut gateway = command("quorate-gateway");
    let port = listen_on_free_ports(gateway.env("QUORATE_ENDPOINTS", &cluster.endpoints()[0]).stderr(Stdio::null()));
    let mut gateway = gateway.spawn().expect("the gateway can be started");
    let node = cluster.pid(0).and_then(|pid| Pid::from_raw(pid.cast_signed())).expect("the node runs");
    let servers =
        [(node, cluster.endpoints().remove(0)), (Pid::from_child(&gateway), format!("127.0.0.1:{}", port + 1))];
    let mut answers = Vec::new();
    for (server, address) in servers {
        until("the server listens", || async { TcpStream::connect(&address).ok() }).await;
        answers.push(answers_after(server, &address, 8_000, None));
        answers.push(answers_after(server, &address, 100_000, Some(&SHORTEST_HEADERS)));
    }
    gateway.kill().and_then(|()| gateway.wait()).expect("the gateway runs");
    assert_eq!(answers, [true, false, true, false]);
}
