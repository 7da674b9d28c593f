//! The access logs of web servers and load balancers: the common and combined formats, Envoy's and AWS's.
//!
//! All consist of words, quoted strings and bracketed times. Fields that a server appends are ignored.

use std::net::{IpAddr, SocketAddr};

use super::names;

/// The number of words that are read from a line.
const WORDS: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessFormat {
    /// The common log format and its extension, the combined format, as Apache and nginx write them.
    Common,
    /// Envoy's default format, and Istio's extension of it.
    Envoy,
    /// The format of AWS's Application Load Balancer, and of its Classic Load Balancer.
    LoadBalancer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Field {
    Ip,
    Time,
    /// The time at which a load balancer received the request. Its `time` is that of the response.
    Arrival,
    User,
    Host,
    Method,
    Path,
    Url,
    Request,
    Status,
    Bytes,
    BytesReceived,
    Duration,
    Referer,
    UserAgent,
    ForwardedFor,
    Upstream,
    RequestId,
}

/// The names of each field: ours, then those in the servers' manuals.
const NAMES: [(Field, &[&str]); 18] = [
    (Field::Ip, &["ip", "client", "client_ip", "remote_addr", "remote_host", "address"]),
    (Field::Time, &["time", "timestamp", "time_local", "start_time"]),
    (Field::Arrival, &["request_creation_time"]),
    (Field::User, &["user", "remote_user"]),
    (Field::Host, &["host", "authority", "domain_name", "vhost"]),
    (Field::Method, &["method", "request_method"]),
    (Field::Path, &["path", "uri"]),
    (Field::Url, &["url", "request_uri"]),
    (Field::Request, &["request"]),
    (Field::Status, &["status", "response_code", "elb_status_code"]),
    (Field::Bytes, &["bytes", "bytes_sent", "sent_bytes", "body_bytes_sent", "size"]),
    (Field::BytesReceived, &["bytes_received", "received_bytes"]),
    (Field::Duration, &["duration"]),
    (Field::Referer, &["referer", "referrer", "http_referer"]),
    (Field::UserAgent, &["user_agent", "http_user_agent", "agent"]),
    (Field::ForwardedFor, &["forwarded_for", "x_forwarded_for", "http_x_forwarded_for"]),
    (Field::Upstream, &["upstream", "upstream_host", "target"]),
    (Field::RequestId, &["request_id", "x_request_id", "trace_id"]),
];

/// The fields of one line. A field that the line lacks is empty.
#[derive(Default)]
pub(super) struct Entry<'a>([&'a str; NAMES.len()]);

impl<'a> Entry<'a> {
    fn of<const N: usize>(fields: [(Field, &'a str); N]) -> Entry<'a> {
        let mut entry = Entry::default();
        for (field, text) in fields {
            entry.0[field as usize] = text;
        }
        entry
    }

    pub(super) fn get(&self, field: Field) -> &'a str {
        // A request line that is not HTTP has no method and no path.
        let request = || self.0[Field::Request as usize].split_once(' ').unwrap_or_default();
        let url = || request().1.rsplit_once(' ').map_or(request().1, |(url, _)| url);
        match field {
            Field::Method => request().0,
            Field::Url => url(),
            Field::Path => {
                let url = url().split('?').next().unwrap_or_default();
                match url.split_once("://").filter(|_| !url.starts_with('/')) {
                    Some((_, rest)) => rest.find('/').map_or("/", |start| &rest[start..]),
                    None => url,
                }
            }
            Field::Bytes | Field::BytesReceived if self.0[field as usize] == "-" => "0",
            _ => self.0[field as usize],
        }
    }
}

impl AccessFormat {
    pub(super) const ALL: [AccessFormat; 3] = [AccessFormat::Common, AccessFormat::Envoy, AccessFormat::LoadBalancer];

    pub(super) fn name(self) -> &'static str {
        match self {
            AccessFormat::Common => "common or combined log",
            AccessFormat::Envoy => "Envoy log",
            AccessFormat::LoadBalancer => "AWS load balancer log",
        }
    }

    /// Returns the name of the field that holds a request's arrival.
    pub(super) fn time_name(self) -> &'static str {
        if self == AccessFormat::LoadBalancer { "request_creation_time" } else { "time" }
    }

    fn has(self, field: Field) -> bool {
        match field {
            Field::User | Field::Referer => self == AccessFormat::Common,
            Field::Duration => self == AccessFormat::Envoy,
            Field::Arrival => self == AccessFormat::LoadBalancer,
            Field::ForwardedFor => self != AccessFormat::LoadBalancer,
            Field::BytesReceived | Field::Upstream | Field::RequestId => self != AccessFormat::Common,
            _ => true,
        }
    }

    /// Returns the field called `name`. The error lists the format's fields.
    pub(super) fn field(self, name: &str) -> Result<Field, String> {
        let fields = || NAMES.iter().filter(|(field, _)| self.has(*field));
        match fields().find(|(_, known)| known.iter().any(|known| names::is(known, name))) {
            Some((field, _)) => Ok(*field),
            None => Err(format!(
                "this {} has no field {}; its fields are {}",
                self.name(),
                names::quoted(name),
                fields().map(|(_, known)| known[0]).collect::<Vec<_>>().join(", ")
            )),
        }
    }

    /// Returns the fields of `line`, or `None` if it is not in this format.
    pub(super) fn parse(self, line: &str) -> Option<Entry<'_>> {
        match self {
            AccessFormat::Common => common(line.trim_ascii()),
            AccessFormat::Envoy => envoy(line.trim_ascii()),
            AccessFormat::LoadBalancer => load_balancer(line.trim_ascii()),
        }
    }
}

fn common(line: &str) -> Option<Entry<'_>> {
    let (end, _) = line.match_indices(']').find(|(end, _)| line[*end..].starts_with("] \""))?;
    let (prefix, time) = line[..end].rsplit_once('[')?;
    let (words, count) = split(&line[end + 2..]);
    if count < 3 || !is_status(words[1]) {
        return None;
    }
    // The client's address is the first word, unless a virtual host or a log collector's prefix precedes it.
    let (mut host, mut rest) = ("", prefix.trim_ascii_end());
    if rest.bytes().filter(|byte| *byte == b' ').count() > 2
        && let Some(place) = rest.split(' ').position(|word| address(word).parse::<IpAddr>().is_ok())
    {
        host = rest.split(' ').next().filter(|_| place == 1).unwrap_or_default();
        rest = rest.splitn(place + 1, ' ').last()?;
    }
    let (client, rest) = rest.split_once(' ')?;
    let user = rest.split_once("- ").or(rest.split_once(' '))?.1;
    Some(Entry::of([
        (Field::Ip, without_file_name(address(client))),
        (Field::Host, host),
        (Field::User, if user == "\"\"" { "" } else { user }),
        (Field::Time, time),
        (Field::Request, words[0]),
        (Field::Status, words[1]),
        (Field::Bytes, words[2]),
        (Field::Referer, words[3]),
        (Field::UserAgent, words[4]),
        (Field::ForwardedFor, words[5]),
    ]))
}

fn envoy(line: &str) -> Option<Entry<'_>> {
    let (time, rest) = line.strip_prefix('[')?.split_once("] ").filter(|(_, rest)| rest.starts_with('"'))?;
    let (words, count) = split(rest);
    // Istio has three more fields before the byte counts, and the peer's address near the end.
    let is_istio = !is_number(words[3]) && is_number(words[6]);
    let tail = &words[if is_istio { 6 } else { 3 }..];
    if count < 12 || !is_status(words[1]) || !is_number(tail[0]) {
        return None;
    }
    let client = if is_istio && tail[4] == "-" { tail[12] } else { tail[4] };
    Some(Entry::of([
        (Field::Ip, address(client)),
        (Field::Time, time),
        (Field::Request, words[0]),
        (Field::Status, words[1]),
        (Field::BytesReceived, tail[0]),
        (Field::Bytes, tail[1]),
        (Field::Duration, tail[2]),
        (Field::ForwardedFor, tail[4]),
        (Field::UserAgent, tail[5]),
        (Field::RequestId, tail[6]),
        (Field::Host, tail[7]),
        (Field::Upstream, tail[8]),
    ]))
}

fn load_balancer(line: &str) -> Option<Entry<'_>> {
    let (words, count) = split(line);
    // A Classic Load Balancer's lines lack the first field, the type of the request.
    let skipped = usize::from(["http", "https", "h2", "grpc", "grpcs", "ws", "wss"].contains(&words[0]));
    let words = &words[skipped..];
    if count < skipped + 13 || !is_status(words[7]) || !is_number(words[9]) || !words[0].contains('T') {
        return None;
    }
    // The port follows the last colon, even if an IPv6 address has no brackets.
    let (client, _) = words[2].rsplit_once(':').filter(|(_, port)| is_number(port))?;
    Some(Entry::of([
        (Field::Ip, client.trim_matches(['[', ']'])),
        (Field::Time, words[0]),
        (Field::Arrival, if words[20].len() > 1 { words[20] } else { words[0] }),
        (Field::Upstream, words[3]),
        (Field::Status, words[7]),
        (Field::BytesReceived, words[9]),
        (Field::Bytes, words[10]),
        (Field::Request, words[11]),
        (Field::UserAgent, words[12]),
        (Field::RequestId, words[16]),
        (Field::Host, words[17]),
    ]))
}

/// Returns the first address of a list, without its port.
fn address(list: &str) -> &str {
    let first = list.split(',').next().unwrap_or_default().trim_ascii();
    match first.rsplit_once(':') {
        Some((host, _)) if first.parse::<SocketAddr>().is_ok() => host.trim_matches(['[', ']']),
        _ => first,
    }
}

/// Removes the file name that `grep` puts before the address at the start of a line.
fn without_file_name(word: &str) -> &str {
    if !word.contains(':') {
        return word;
    }
    let mut endings = std::iter::successors(Some(word), |rest| Some(rest.split_once(':')?.1));
    endings.find(|ending| ending.parse::<IpAddr>().is_ok()).unwrap_or(word)
}

fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_status(word: &str) -> bool {
    word == "-" || word.len() <= 3 && is_number(word)
}

/// Returns the first words of `text` and their number. A quoted string is one word, without its quotes. A string that
/// does not end is left out.
fn split(mut text: &str) -> ([&str; WORDS], usize) {
    let (mut words, mut count) = ([""; WORDS], 0);
    while count < WORDS && !text.is_empty() {
        let (word, rest) = match text.strip_prefix('"') {
            Some(quoted) => match closing_quote(quoted.as_bytes()) {
                Some(end) => (&quoted[..end], &quoted[end + 1..]),
                None => break,
            },
            None => text.split_at(text.bytes().position(|byte| byte.is_ascii_whitespace()).unwrap_or(text.len())),
        };
        words[count] = word;
        (count, text) = (count + 1, rest.trim_ascii_start());
    }
    (words, count)
}

/// Finds the quote that ends a string. Apache escapes the quotes in a header, but Envoy does not, so white space or the
/// end of the line must follow too.
fn closing_quote(text: &[u8]) -> Option<usize> {
    let mut index = 0;
    loop {
        match text.get(index)? {
            b'\\' => index += 2,
            b'"' if text.get(index + 1).is_none_or(u8::is_ascii_whitespace) => return Some(index),
            _ => index += 1,
        }
    }
}
