//! Tests of the bytes reserved for calls and for partially received messages.

use std::convert::Infallible;
use std::future::{poll_fn, ready};

use super::*;

/// A body that yields one byte per frame, starting from the end of the vector.
struct Trickle(Vec<u8>);

impl HttpBody for Trickle {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.pop().map(|byte| Ok(Frame::data(vec![byte].into()))))
    }
}

#[tokio::test]
async fn open_calls_reserve_their_base_size() {
    let open_at_once = async |path: &str| {
        // The body must not be empty, or the response would be complete at once.
        let response = |_: Request<Body>| ready(Ok::<_, Infallible>(Response::new(Body::new(Trickle(vec![0])))));
        let budget = || PerAddressBudget::new(4 * caps::PEER_CALL_BYTES);
        let mut service = MemoryBudget::new(tower::service_fn(response), budget(), budget());
        let mut open = Vec::new();
        loop {
            let response = service.call(Request::post(path).body(Body::empty()).unwrap()).await.unwrap();
            if response.headers().contains_key("grpc-status") {
                return open.len();
            }
            open.push(response);
        }
    };
    assert_eq!(open_at_once("/quorate.v1.Peer/FetchSnapshot").await, 2, "one address gets half of the budget");
    assert_eq!(open_at_once("/quorate.v1.Limits/Check").await, 2 * caps::PEER_CALL_BYTES / caps::CALL_BYTES);
}

#[tokio::test]
async fn nodes_and_operators_are_served_when_the_client_budget_is_exhausted() {
    let response = |_: Request<Body>| ready(Ok::<_, Infallible>(Response::new(Body::empty())));
    let (taken, privileged) = (PerAddressBudget::new(0), PerAddressBudget::new(4 * caps::PEER_CALL_BYTES));
    let mut service = MemoryBudget::new(tower::service_fn(response), taken, privileged);
    let mut is_served = async |call: http::request::Builder| {
        let response = service.call(call.body(Body::empty()).unwrap()).await.unwrap();
        !response.headers().contains_key("grpc-status")
    };
    for path in ["/quorate.v1.Checks/Frames", "/quorate.v1.Topology/Watch", "/grpc.health.v1.Health/Watch"] {
        assert!(!is_served(Request::post(path)).await, "{path}");
        assert!(is_served(Request::post(path).header(NODE, "true")).await, "{path} called by a node");
    }
    for path in ["/quorate.v1.Peer/Exchange", "/quorate.v1.Admin/ClusterStatus", "/grpc.health.v1.Health/Check"] {
        assert!(is_served(Request::post(path)).await, "{path}");
    }
}

#[tokio::test]
async fn small_frames_of_a_unary_request_are_merged() {
    let allotment = PerAddressBudget::new(1_000).empty_allotment(Ipv6Addr::LOCALHOST.into());
    let body = Body::new(Trickle((0..200).rev().collect()));
    let mut unary = UnaryBody { body, chunks: VecDeque::new(), received: 0, is_complete: false, allotment };
    let whole = poll_fn(|context| Pin::new(&mut unary).poll_frame(context)).await.unwrap().unwrap();
    assert_eq!(whole.into_data().unwrap(), (0..200).collect::<Vec<u8>>());
    assert!(poll_fn(|context| Pin::new(&mut unary).poll_frame(context)).await.is_none());
}

#[test]
fn partial_message_size_is_tracked_for_any_chunking() {
    let unary = |length: u32| [&[1][..], &length.to_be_bytes(), &vec![7; length as usize]].concat();
    let lengths = [0, 3, 300, 0, 0, 70_000, 1];
    let (mut stream, mut ends) = (Vec::new(), Vec::new());
    for length in lengths {
        stream.extend(unary(length));
        ends.push(stream.len());
    }
    for chunk in [1, 2, 5, 6, 1_000, stream.len()] {
        let (mut message, mut at) = (MessageProgress::default(), 0);
        for bytes in stream.chunks(chunk) {
            message.advance(bytes);
            at += bytes.len();
            let message_start = ends.iter().rfind(|end| **end <= at).copied().unwrap_or(0);
            assert_eq!(message.received, at - message_start, "after {at} bytes in chunks of {chunk}");
        }
    }
}
