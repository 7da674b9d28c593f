//! A node and a gateway start, serve and exit although nobody reads their standard error.

use std::future::ready;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};

use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::http_api::{Caller, listen_on_free_ports};

/// A process whose standard error is a full socket, as under a stalled journal. It is killed on drop.
struct Unread {
    process: Child,
    _reader: UnixStream,
}

impl Unread {
    fn start(command: &mut Command) -> Unread {
        let (_reader, mut writer) = UnixStream::pair().expect("sockets can be made");
        writer.set_nonblocking(true).expect("the socket is open");
        while writer.write(b"\n").is_ok() {}
        writer.set_nonblocking(false).expect("the socket is open");
        Unread { process: command.stderr(OwnedFd::from(writer)).spawn().expect("the program starts"), _reader }
    }

    async fn exit_code(mut self) -> Option<i32> {
        until("the process exits", || ready(self.process.try_wait().expect("it can be polled"))).await.code()
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_and_gateway_serve_and_exit_with_a_full_log_stream() {
    let cluster = Cluster::planned(1);
    let (mut node, mut gateway) = (command("quorated"), command("quorate-gateway"));
    node.args(["--listen", &cluster.endpoints()[0], "--data-dir"]).arg(cluster.data_directory(0));
    let port = listen_on_free_ports(gateway.env("QUORATE_ENDPOINTS", &cluster.endpoints()[0]));
    let running = [&mut node, &mut gateway].map(Unread::start);
    apply(&cluster.init(Some(1)).await, &yearly("api", 1_000)).await;
    let caller = Caller { port, headers: String::new() };
    caller.keyed("once").ok("check", &json!({ "policy": "api", "key": "alice" })).await;

    // Second copies fail, because their ports are taken.
    for copy in [&mut node, &mut gateway].map(Unread::start) {
        assert_eq!(copy.exit_code().await, Some(1));
    }
    for one in &running {
        kill_process(Pid::from_child(&one.process), Signal::TERM).expect("the process runs");
    }
    for one in running {
        assert_eq!(one.exit_code().await, Some(0));
    }
}
