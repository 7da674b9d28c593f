//! The throttlecrab-server contender. It is called over the Redis protocol, the fastest one that it supports.

use std::process::Command;

use crate::cases::{CAPACITY, REFILL_PER_MINUTE};
use crate::measure::Caller;
use crate::resp::Connection;
use crate::servers::{Servers, free_ports};

/// Starts the server and returns its port.
pub(crate) async fn start(servers: &mut Servers) -> Result<u16, String> {
    let port = free_ports(1)?[0];
    let mut command = Command::new("throttlecrab-server");
    command.args(["--redis", "--redis-host", "127.0.0.1", "--redis-port", &port.to_string(), "--log-level", "error"]);
    servers.start(command, port).await?;
    Ok(port)
}

/// A caller with its own connection, which sends one `THROTTLE` command per check.
pub(crate) struct ThrottlecrabCaller {
    connection: Connection,
    burst: String,
    per_minute: String,
}

impl ThrottlecrabCaller {
    /// Creates `callers` callers.
    pub(crate) async fn connect(port: u16, callers: usize) -> Result<Vec<ThrottlecrabCaller>, String> {
        let mut all = Vec::with_capacity(callers);
        for _ in 0..callers {
            let connection = Connection::to(port).await?;
            let (burst, per_minute) = (CAPACITY.to_string(), REFILL_PER_MINUTE.to_string());
            all.push(ThrottlecrabCaller { connection, burst, per_minute });
        }
        Ok(all)
    }
}

impl Caller for ThrottlecrabCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        for text in keys {
            self.connection.add(&["THROTTLE", text, &self.burst, &self.per_minute, "60", "1"]);
        }
        let integers = self.connection.call(keys.len()).await?;
        Ok(integers.iter().step_by(5).filter(|allowed| **allowed == 1).count())
    }
}
