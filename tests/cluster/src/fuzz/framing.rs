//! Fuzzes the node's side of a framed connection. What it reads must not depend on how the bytes are split into reads,
//! and its buffers must grow with the bytes that have arrived, not with a length prefix.
//!
//! The input is what a client sends, starting with the preface.

use std::future::poll_fn;
use std::time::Duration;

use http::HeaderMap;
use prost::Message as _;
use quorate_proto::framing::{Framed, FramingError, PREFACE};
use quorate_proto::v1;
use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};

use super::{Target, block_on};

pub(super) const TARGET: Target = Target { name: "framing", run, seeds, load: None };

const MAX_DATA_BYTES: usize = 1 << 20;
/// An upper bound on the buffers of a connection that has received nothing.
const IDLE_BYTES: usize = 8 << 10;

/// Everything that the node read from a connection.
#[derive(Debug, Default, PartialEq)]
struct Received {
    headers: Option<HeaderMap>,
    frames: Vec<v1::Frame>,
    error: Option<String>,
}

fn run(bytes: &[u8]) {
    let at_once = block_on(receive(bytes, bytes.len().max(1)));
    for read_bytes in [1, 7] {
        assert_eq!(block_on(receive(bytes, read_bytes)), at_once, "in reads of {read_bytes} bytes");
    }
}

/// Passes `bytes` through a connection that delivers at most `read_bytes` per read.
async fn receive(bytes: &[u8], read_bytes: usize) -> Received {
    let (mut client, node) = duplex(read_bytes);
    // The write fails if the node stops reading at an error.
    let write = async move { drop(client.write_all(bytes).await) };
    let read = async move {
        let (mut framed, mut received) =
            (Framed::new(node, MAX_DATA_BYTES, Duration::from_secs(60)), Received::default());
        received.error = read_to_end(&mut framed, &mut received).await.err().map(|error| error.to_string());
        assert!(framed.buffer_bytes() <= IDLE_BYTES + 2 * bytes.len(), "{} bytes of buffers", framed.buffer_bytes());
        received
    };
    tokio::join!(write, read).1
}

async fn read_to_end(framed: &mut Framed<DuplexStream>, received: &mut Received) -> Result<(), FramingError> {
    received.headers = Some(framed.receive_request().await?);
    while let Some(frame) = poll_fn(|cx| framed.poll_receive(cx)).await? {
        received.frames.push(frame);
    }
    Ok(())
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let message = |kind: u8, payload: &[u8]| [&[kind][..], &(payload.len() as u32).to_be_bytes(), payload].concat();
    let [headers, data, ping, pong, close] = [0, 1, 2, 3, 4];
    let opening = [&PREFACE[..], &message(headers, b"authorization: Bearer x\nquorate-cluster: 01\n")].concat();
    let frame = |key_bytes| v1::Frame { tag: 1, keys: vec![b'k'; key_bytes].into(), ..v1::Frame::default() };
    let [small, large] = [9, 10_000].map(|key_bytes| message(data, &frame(key_bytes).encode_to_vec()));
    let seeds = [
        ("frames", [&small[..], &message(ping, b""), &message(pong, b""), &small].concat()),
        ("large", large),
        ("closed", [small, message(close, b"done")].concat()),
        ("truncated", [&[data][..], &(MAX_DATA_BYTES as u32).to_be_bytes(), b"k"].concat()),
    ];
    seeds.into_iter().map(|(name, rest)| (name, [&opening[..], &rest].concat())).collect()
}
