//! The gRPC baseline: an echo server in its own process, and its client.

use std::process::Command;

use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};

use crate::measure::Caller;
use crate::servers::{Servers, free_ports};

use wire::EchoMessage;
use wire::echo_client::EchoClient;
use wire::echo_server::{Echo, EchoServer};

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated")]
mod wire {
    tonic::include_proto!("echo");
}

struct EchoService;

#[tonic::async_trait]
impl Echo for EchoService {
    async fn say(&self, request: Request<EchoMessage>) -> Result<Response<EchoMessage>, Status> {
        Ok(Response::new(request.into_inner()))
    }
}

/// Runs the echo server until the process is killed. Like a node, it uses one thread.
pub(crate) fn serve(port: u16) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| error.to_string())?.block_on(async {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await.map_err(|error| error.to_string())?;
        let incoming = TcpListenerStream::new(listener);
        let server = Server::builder().tcp_nodelay(true).add_service(EchoServer::new(EchoService));
        server.serve_with_incoming(incoming).await.map_err(|error| error.to_string())
    })
}

/// Starts the echo server as a child process and returns its port.
pub(crate) async fn start(servers: &mut Servers) -> Result<u16, String> {
    let port = free_ports(1)?[0];
    let mut command = Command::new(crate::this_program()?);
    command.args(["echo", &port.to_string()]);
    servers.start(command, port).await?;
    Ok(port)
}

/// A caller that makes one echo call per key.
pub(crate) struct EchoCaller(EchoClient<Channel>);

impl EchoCaller {
    /// Creates `callers` callers that share one connection.
    pub(crate) async fn connect(port: u16, callers: usize) -> Result<Vec<EchoCaller>, String> {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).map_err(|error| error.to_string())?;
        let channel = endpoint.tcp_nodelay(true).connect().await.map_err(|error| error.to_string())?;
        Ok((0..callers).map(|_| EchoCaller(EchoClient::new(channel.clone()))).collect())
    }
}

impl Caller for EchoCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        for text in keys {
            self.0.say(EchoMessage { text: text.clone() }).await.map_err(|status| status.to_string())?;
        }
        Ok(keys.len())
    }
}
