//! The access logs of web servers and load balancers: the common and combined formats, Envoy's, HAProxy's and AWS's.
//!
//! All consist of words, quoted strings and bracketed times. Fields that a server appends are ignored.

use super::address::{self, Route};
use super::first_column::FirstColumn;
use super::words::words;
use crate::input::names;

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
    /// HAProxy's HTTP, HTTPS and TCP formats, with or without a syslog header.
    Haproxy,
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
    /// The address of the connection. `Ip` differs from it if the line starts with a forwarded list, and for Envoy.
    Peer,
    Frontend,
    Backend,
    /// The request headers that HAProxy has captured, in order.
    Capture1,
    Capture2,
    Capture3,
}

/// The names of each field: ours, then those in the servers' manuals.
const NAMES: [(Field, &[&str]); 24] = [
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
    (Field::Upstream, &["upstream", "upstream_host", "target", "server"]),
    (Field::RequestId, &["request_id", "x_request_id", "trace_id"]),
    (Field::Peer, &["peer"]),
    (Field::Frontend, &["frontend"]),
    (Field::Backend, &["backend"]),
    (Field::Capture1, &["capture_1"]),
    (Field::Capture2, &["capture_2"]),
    (Field::Capture3, &["capture_3"]),
];

/// The fields of one line. A field that the line lacks is empty.
#[derive(Default)]
pub(super) struct Entry<'a>([&'a str; NAMES.len()], FirstColumn);

impl<'a> Entry<'a> {
    fn of<const N: usize>(fields: [(Field, &'a str); N]) -> Entry<'a> {
        let mut entry = Entry::default();
        for (field, text) in fields {
            entry.0[field as usize] = text;
        }
        entry
    }

    pub(super) fn first_column(&self) -> FirstColumn {
        self.1
    }

    pub(super) fn get(&self, field: Field) -> &'a str {
        // A request line that is not HTTP has no method and no path.
        let request = || self.0[Field::Request as usize].split_once(' ').unwrap_or_default();
        let url = || request().1.rsplit_once(' ').map_or(request().1, |(url, _)| url);
        match field {
            Field::Method => request().0,
            Field::Url => url(),
            Field::Path => path(url()),
            Field::Bytes | Field::BytesReceived if self.0[field as usize] == "-" => "0",
            // Servers also append other values to the combined format.
            Field::ForwardedFor if address::first(self.0[field as usize]).is_none() => "",
            _ => self.0[field as usize],
        }
    }
}

impl AccessFormat {
    pub(super) const ALL: [AccessFormat; 4] =
        [AccessFormat::Common, AccessFormat::Envoy, AccessFormat::LoadBalancer, AccessFormat::Haproxy];

    pub(super) fn name(self) -> &'static str {
        match self {
            AccessFormat::Common => "common or combined log",
            AccessFormat::Envoy => "Envoy log",
            AccessFormat::LoadBalancer => "AWS load balancer log",
            AccessFormat::Haproxy => "HAProxy log",
        }
    }

    /// Returns the name of the field that holds a request's arrival.
    pub(super) fn time_name(self) -> &'static str {
        if self == AccessFormat::LoadBalancer { "request_creation_time" } else { "time" }
    }

    fn has(self, field: Field) -> bool {
        match field {
            Field::User | Field::Referer => self == AccessFormat::Common,
            Field::Duration => matches!(self, AccessFormat::Envoy | AccessFormat::Haproxy),
            Field::Arrival => self == AccessFormat::LoadBalancer,
            Field::ForwardedFor | Field::Peer => matches!(self, AccessFormat::Common | AccessFormat::Envoy),
            Field::BytesReceived | Field::RequestId => matches!(self, AccessFormat::Envoy | AccessFormat::LoadBalancer),
            Field::Upstream => self != AccessFormat::Common,
            Field::Host | Field::UserAgent => self != AccessFormat::Haproxy,
            Field::Frontend | Field::Backend | Field::Capture1 | Field::Capture2 | Field::Capture3 => {
                self == AccessFormat::Haproxy
            }
            _ => true,
        }
    }

    /// Returns the fields that give a request's hops, if the format has them and `key` names the client.
    pub(super) fn route(self, key: &[String]) -> Option<Route> {
        let part = key.iter().position(|name| matches!(self.field(name), Ok(Field::Ip | Field::ForwardedFor)))?;
        self.has(Field::ForwardedFor).then(|| Route { part, forwarded: "forwarded_for".into(), peer: "peer".into() })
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
    /// `has_host` says that the lines of a common log start with the virtual host.
    pub(super) fn parse(self, line: &str, has_host: bool) -> Option<Entry<'_>> {
        match self {
            AccessFormat::Common => common(line.trim_ascii(), has_host),
            AccessFormat::Envoy => envoy(line.trim_ascii()),
            AccessFormat::LoadBalancer => load_balancer(line.trim_ascii()),
            AccessFormat::Haproxy => haproxy(line.trim_ascii()),
        }
    }
}

/// Returns `url` without its scheme, host and query.
pub(super) fn path(url: &str) -> &str {
    let url = url.split('?').next().unwrap_or_default();
    match url.split_once("://").filter(|_| !url.starts_with('/')) {
        Some((_, rest)) => rest.find('/').map_or("/", |start| &rest[start..]),
        None => url,
    }
}

fn common(line: &str, has_host: bool) -> Option<Entry<'_>> {
    let (end, _) = line.match_indices(']').find(|(end, _)| line[*end..].starts_with("] \""))?;
    let (prefix, time) = line[..end].rsplit_once('[')?;
    let (words, count) = split(&line[end + 2..]);
    if count < 3 || !is_status(words[1]) {
        return None;
    }
    let (first_column, host, rest) = split_host(prefix.trim_ascii_end(), has_host)?;
    let (client, rest) = split_list(rest)?;
    let client = without_file_name(client);
    // A forwarded list can precede the peer's address, follow it, replace it, or end the line.
    let second = split_list(rest).filter(|(second, after)| after.contains(' ') && address::starts(second));
    let (forwarded, peer, rest) = match second {
        Some((second, after)) if !client.contains(',') && (second.contains(',') || rest.starts_with(['"', '('])) => {
            (second, client, after)
        }
        Some((second, after)) => (client, second, after),
        None if client.contains(',') => (client, "", rest),
        None => (words[5], client, rest),
    };
    let user = rest.split_once("- ").or(rest.split_once(' '))?.1;
    let Entry(fields, _) = Entry::of([
        (Field::Ip, client),
        (Field::Peer, peer),
        (Field::Host, host),
        (Field::User, if user == "\"\"" { "" } else { user }),
        (Field::Time, time),
        (Field::Request, words[0]),
        (Field::Status, words[1]),
        (Field::Bytes, words[2]),
        (Field::Referer, words[3]),
        (Field::UserAgent, words[4]),
        (Field::ForwardedFor, forwarded),
    ]);
    Some(Entry(fields, first_column))
}

/// Splits the text before a common log's time into the virtual host, if there is one, and the part from the client's
/// address on. A log collector's prefix is dropped.
fn split_host(text: &str, has_host: bool) -> Option<(FirstColumn, &str, &str)> {
    // A syslog header ends with a tag, and can have the server's address.
    let text = text.split_once(": ").filter(|(tag, _)| !tag.ends_with(':')).map_or(text, |(_, rest)| rest);
    if text.bytes().filter(|byte| *byte == b' ').count() <= 2 {
        return Some((FirstColumn::Absent, "", text));
    }
    let (first, rest) = text.split_once(' ')?;
    let column = FirstColumn::of(without_file_name(first), rest.split(' ').next()?);
    if column == FirstColumn::Host || has_host && column == FirstColumn::Address {
        return Some((column, first, rest));
    }
    match text.split(' ').position(|word| address::starts(without_file_name(word))) {
        Some(1) if !first.ends_with([',', '"']) => Some((column, first, rest)),
        Some(place) => Some((column, "", text.splitn(place + 1, ' ').last()?)),
        None => Some((column, "", text)),
    }
}

/// Splits `text` after its first word, or after a list of words with commas. Drops quotes and parentheses around it.
fn split_list(text: &str) -> Option<(&str, &str)> {
    let (end, _) = text.match_indices(' ').find(|(end, _)| !text[..*end].ends_with(','))?;
    Some((text[..end].trim_matches(['"', '(', ')']), &text[end + 1..]))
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
    let peer = if is_istio { tail[12] } else { "" };
    Some(Entry::of([
        (Field::Ip, if tail[4] == "-" { peer } else { tail[4] }),
        (Field::Peer, peer),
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
    Some(Entry::of([
        (Field::Ip, without_port(words[2])?),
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

fn haproxy(line: &str) -> Option<Entry<'_>> {
    let (start, _) = line.match_indices(" [").find(|(start, _)| line.as_bytes().get(start + 4) == Some(&b'/'))?;
    let client = without_port(line[..start].rsplit(' ').next()?)?;
    let (time, rest) = line[start + 2..].split_once("] ")?;
    // HAProxy encodes the quotes and braces in headers. Syslog can cut off the end of the request.
    let (head, request) = rest.split_once(" \"").unwrap_or((rest, ""));
    let (head, captured) = head.split_once(" {").unwrap_or((head, ""));
    let (words, count) = split(head);
    let (backend, server) = words[1].split_once('/')?;
    // An HTTP line has five timers, and a TCP line has three and no status.
    let (status, bytes) = match words[2].split('/').count() {
        5 if count >= 10 => (words[3], words[4]),
        3 if count >= 7 => ("", words[3]),
        _ => return None,
    };
    let mut captures = captured.split('}').next()?.split('|');
    Some(Entry::of([
        (Field::Ip, without_file_name(client)),
        (Field::Time, time),
        (Field::Frontend, words[0].trim_end_matches('~')),
        (Field::Backend, backend),
        (Field::Upstream, server),
        (Field::Duration, words[2].rsplit('/').next()?.trim_start_matches('+')),
        (Field::Status, status),
        (Field::Bytes, bytes.trim_start_matches('+')),
        (Field::Request, request.split('"').next()?),
        (Field::Capture1, captures.next().unwrap_or_default()),
        (Field::Capture2, captures.next().unwrap_or_default()),
        (Field::Capture3, captures.next().unwrap_or_default()),
    ]))
}

/// Returns the address of a word that always has a port, which follows the last colon even if IPv6 has no brackets.
fn without_port(word: &str) -> Option<&str> {
    let (host, _) = word.rsplit_once(':').filter(|(_, port)| is_number(port))?;
    Some(host.trim_matches(['[', ']']))
}

/// Removes the file name that `grep` puts before the address at the start of a line.
fn without_file_name(word: &str) -> &str {
    if !word.contains(':') {
        return word;
    }
    let mut endings = std::iter::successors(Some(word), |rest| {
        rest.split_once(':').filter(|(file, _)| !file.contains(',')).map(|(_, ending)| ending)
    });
    endings.find(|ending| address::starts(ending)).unwrap_or(word)
}

fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_status(word: &str) -> bool {
    word == "-" || word.len() <= 3 && is_number(word)
}

/// Returns the first [`words`] of `text` and their number.
fn split(text: &str) -> ([&str; WORDS], usize) {
    let (mut first, mut count) = ([""; WORDS], 0);
    for (slot, word) in first.iter_mut().zip(words(text)) {
        *slot = word;
        count += 1;
    }
    (first, count)
}
