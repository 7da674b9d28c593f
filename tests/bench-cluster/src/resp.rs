//! A minimal client for the Redis protocol (RESP), sufficient for scripts and small replies.
//!
//! The `redis` crate is deliberately not used. Here each caller owns its connection, sends a call's commands in one
//! write and parses the replies in place, without channels, tasks or value trees. The other contenders' figures
//! therefore include no avoidable client overhead.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// A connection with one call in flight at a time. A call may pipeline several commands.
pub(crate) struct Connection {
    stream: TcpStream,
    out: Vec<u8>,
    input: Vec<u8>,
    /// All integers in the current call's replies, in order, including those nested in arrays.
    integers: Vec<i64>,
}

impl Connection {
    pub(crate) async fn to(port: u16) -> Result<Connection, String> {
        let describe = |error: std::io::Error| format!("127.0.0.1:{port}: {error}");
        let stream = TcpStream::connect(("127.0.0.1", port)).await.map_err(describe)?;
        stream.set_nodelay(true).map_err(describe)?;
        Ok(Connection { stream, out: Vec::new(), input: Vec::new(), integers: Vec::new() })
    }

    /// Queues a command for the next call.
    pub(crate) fn add(&mut self, words: &[&str]) {
        self.out.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
        for word in words {
            self.out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            self.out.extend_from_slice(word.as_bytes());
            self.out.extend_from_slice(b"\r\n");
        }
    }

    /// Queues a command that is already encoded, given as consecutive pieces.
    pub(crate) fn add_encoded(&mut self, parts: &[&[u8]]) {
        parts.iter().for_each(|part| self.out.extend_from_slice(part));
    }

    /// Sends the queued commands, waits for `replies` replies, and returns the integers in them.
    pub(crate) async fn call(&mut self, replies: usize) -> Result<&[i64], String> {
        let describe = |error: std::io::Error| format!("connection to the server failed: {error}");
        self.stream.write_all(&self.out).await.map_err(describe)?;
        self.out.clear();
        self.input.clear();
        self.integers.clear();
        let (mut got, mut at) = (0, 0);
        while got < replies {
            match read(&self.input[at..], &mut self.integers)? {
                Some(used) => {
                    got += 1;
                    at += used;
                }
                None => {
                    if self.stream.read_buf(&mut self.input).await.map_err(describe)? == 0 {
                        return Err("the server has closed the connection".to_owned());
                    }
                }
            }
        }
        Ok(&self.integers)
    }

    /// Sends one command and returns its string reply.
    pub(crate) async fn text(&mut self, words: &[&str]) -> Result<String, String> {
        self.add(words);
        self.call(1).await?;
        Ok(String::from_utf8_lossy(&self.input).lines().last().unwrap_or_default().to_owned())
    }
}

/// Parses one reply and appends its integers. Returns its length in bytes, or `None` if it is incomplete.
fn read(input: &[u8], integers: &mut Vec<i64>) -> Result<Option<usize>, String> {
    let Some(end) = input.windows(2).position(|two| two == b"\r\n") else { return Ok(None) };
    let (line, used) = (String::from_utf8_lossy(&input[1..end]), end + 2);
    let number = || line.parse::<i64>().map_err(|_| format!("invalid integer in a reply: {line}"));
    match input[0] {
        b'+' => Ok(Some(used)),
        b'-' => Err(format!("the server returned an error: {line}")),
        b':' => {
            integers.push(number()?);
            Ok(Some(used))
        }
        b'$' => {
            let all = used + usize::try_from(number()?).map_or(0, |length| length + 2);
            Ok((input.len() >= all).then_some(all))
        }
        b'*' => {
            let before = integers.len();
            let mut at = used;
            for _ in 0..number()?.max(0) {
                match read(&input[at..], integers)? {
                    Some(used) => at += used,
                    None => {
                        integers.truncate(before);
                        return Ok(None);
                    }
                }
            }
            Ok(Some(at))
        }
        other => Err(format!("unknown reply type: {}", char::from(other))),
    }
}
