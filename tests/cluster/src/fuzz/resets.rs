//! Fuzzes the budget for reset HTTP/2 requests, which follows the frames of every connection to a node or a gateway.
//!
//! The input is a list of reads. They are too short to spend the budget, so none may fail. However they split the frames, the
//! budget must still know where the next one starts: a flood that follows must fail, unless the protocol is another.

use std::sync::LazyLock;

use quorate_http::caps::UNREAD_RESETS;
use quorate_http::server::ResetBudget;

use super::{Target, chunks, joined};

pub(super) const TARGET: Target = Target { name: "resets", run, seeds, load: None };

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;

/// Enough zeros for the longest frame.
static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; HEADER_BYTES + (1 << 24)]);
/// One request, with one reset more than a full budget allows.
static FLOOD: LazyLock<Vec<u8>> =
    LazyLock::new(|| [frame(HEADERS, &[]), frame(RST_STREAM, &[]).repeat(UNREAD_RESETS + 1)].concat());

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).expect("the payload is short");
    [&[0, 0, length, kind, 0, 0, 0, 0, 1], payload].concat()
}

/// Returns the number of zeros that complete the last of `frames`.
fn missing_bytes(frames: &[u8]) -> usize {
    let mut end = 0;
    while end < frames.len() {
        let byte = |at: usize| usize::from(frames.get(end + at).copied().unwrap_or(0));
        end += HEADER_BYTES + (byte(0) << 16 | byte(1) << 8 | byte(2));
    }
    end - frames.len()
}

fn run(bytes: &[u8]) {
    if bytes.len() > UNREAD_RESETS * HEADER_BYTES {
        return;
    }
    let (mut budget, mut stream) = (ResetBudget::default(), Vec::new());
    for read in chunks(bytes) {
        budget.record(read).expect("the budget covers these resets");
        stream.extend_from_slice(read);
    }
    let frames = stream.strip_prefix(PREFACE);
    budget.record(&ZEROS[..frames.map_or(1, missing_bytes)]).expect("the budget covers one more reset");
    assert_eq!(budget.record(&FLOOD).is_err(), frames.is_some());
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let stream = [PREFACE, &frame(HEADERS, &[0x83, 0x86]), &frame(RST_STREAM, &[0, 0, 0, 8])].concat();
    vec![
        ("whole", joined([stream.clone()])),
        ("split", joined(stream.chunks(7).map(<[u8]>::to_vec))),
        ("http-1", joined([b"POST / HTTP/1.1\r\n\r\n".to_vec()])),
    ]
}
