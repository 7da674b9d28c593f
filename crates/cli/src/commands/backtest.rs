//! `quorate backtest`: the command-line front end of [`crate::backtest`].

use std::io::{self, ErrorKind, IsTerminal as _, StdoutLock, Write};
use std::path::PathBuf;

use clap::{ArgGroup, Args};
use encoding_rs::Encoding;
use quorate_client::identity::ClientIp;
use quorate_core::ShardVersion;
use quorate_core::text::escape;
use regex::Regex;

use crate::argument_error::ArgumentError;
use crate::assignments::{self, BacktestLayout};
use crate::backtest::log::{Condition, Selection};
use crate::backtest::{Input, Job, RunError};
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::input::date_order::DateOrder;
use crate::input::epoch::TimeUnit;
use crate::input::lines::parse_encoding;
use crate::output::{Format, note};

const LOG_HEADING: &str = "Options for --log";
const LOG_FLAGS: [&str; 12] = [
    "log_where",
    "key",
    "cost",
    "limit",
    "plan",
    "time",
    "pattern",
    "trusted_proxies",
    "ipv6_prefix",
    "policy",
    "date_order",
    "time_unit",
];

/// Arguments of `backtest`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("input").args(["log", "trace"]).required(true))]
#[command(after_help = r#"Examples:
  quorate backtest --policies policies.toml --log access.log --key ip --report report.html
  quorate backtest --policies policies.toml --log access.log --key ip --policy search --where path=/search

A log is a common or combined log, an Envoy, HAProxy, AWS load balancer or W3C log, JSON lines, or CSV or TSV
with a header row. It may be compressed with gzip, and wrapped by Docker, Compose or Kubernetes. For any other
layout, give a regular expression with named groups:
  --pattern '^(?<time>\S+) (?<user>\S+)' --key user

Field names match in any letter case. The standard formats have ip, method, path, status, bytes and more.
Addresses lose their ports. Requests are sorted by time, and a time without a zone is UTC. Each policy checks
every request on its own.

A condition is FIELD=A,B or FIELD!=A,B, and * in a value stands for any characters. A value that starts with /
is compared with the path, without the query string.

A trace has one JSON event per line:
  {"at_us": 0, "policy": "per-user", "key": "alice", "cost": 2}     check (optional: "peek", "limit", "max_delay_us")
  {"at_us": 0, "limits": [{"policy": …, "key": …, "cost": …}, …]}   check of several limits
  {"at_us": 0, "refund": 17}                                        refund the check on line 17, counting from 0
  {"at_us": 0, "renew": 17}                                         renew the permit that line 17 took
  {"at_us": 0, "adjust": {"policy": …, "key": …, "units": -5}}      record usage, or give it back
  {"at_us": 0, "override": {"policy": …, "key": …, "limit": 50}}    set an override (optional: "until_us")
  {"at_us": 0, "assign": {"key": …, "plan": …}}                     assign a plan (optional: "anchor", "from_us")
  {"at_us": 0, "credit": {"policy": …, "key": …, "id": …, …}}       add a lot of "units" (optional: "expires_us")
  {"at_us": 0, "void": {"policy": …, "key": …, "id": …}}            void a lot of credits
  {"at_us": 0, "apply": {"name": …, "algorithm": …, …}}             add or replace a policy
  {"at_us": 0, "forfeit": true}                                     charge every key its escrow, as after a crash

at_us is in microseconds. Time never runs backward: an at_us before the previous event's is treated as equal
to it, with a warning. A check above a policy's max_cost is counted as refused. Costs and the limits of
applied policies can be up to 4000000000000, the bound for exact arithmetic; a cluster accepts only a
quarter of that. Refunding a charge a second time has no effect and reports false.

Prints a summary per policy. With --output jsonl, prints the result of every request or event instead."#)]
pub(crate) struct BacktestArgs {
    /// Policy file to test
    #[arg(long, value_name = "FILE")]
    policies: PathBuf,
    /// Access log or export, or - for standard input; repeatable
    #[arg(long, value_name = "FILE", num_args = 1.., requires = "key")]
    log: Vec<PathBuf>,
    /// Trace file with one JSON event per line, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = LOG_FLAGS)]
    trace: Option<PathBuf>,
    /// Decide the trace as a cluster does whose version has not been raised yet
    #[arg(long, hide = true, requires = "trace")]
    before_upgrade: bool,
    /// File that gives keys their plans and anchors, as for `plan import`
    #[arg(long, value_name = "FILE")]
    assignments: Option<PathBuf>,
    /// Replay only the requests that meet a condition, such as path=/search. With --assignments, read only that file's
    /// rows that do, such as status=active,trialing. If repeated, all must hold
    #[arg(long = "where", value_name = "FIELD=VALUES")]
    conditions: Vec<String>,
    /// Also write an HTML page with charts, the keys most affected, and suggested limits
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Encoding of the logs or the trace if they have no byte-order mark, such as windows-1252 [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
    /// Field that holds the key, such as ip; if repeated, the values are joined by |
    #[arg(long, value_name = "FIELD", help_heading = LOG_HEADING)]
    key: Vec<String>,
    /// Field that holds the cost [default: each request costs 1]
    #[arg(long, value_name = "FIELD", help_heading = LOG_HEADING)]
    cost: Option<String>,
    /// Field that holds the caller's limit, for policies with caller_limit
    #[arg(long, value_name = "FIELD", help_heading = LOG_HEADING)]
    limit: Option<String>,
    /// Field that holds the key's plan
    #[arg(long, value_name = "FIELD", help_heading = LOG_HEADING)]
    plan: Option<String>,
    /// Field that holds the time; repeat it for separate date and time fields [default: detected]
    #[arg(long, value_name = "FIELD", help_heading = LOG_HEADING)]
    time: Vec<String>,
    /// Regular expression whose named groups are the fields of a line [default: the format is detected]
    #[arg(long, value_name = "REGEX", value_parser = Regex::new, help_heading = LOG_HEADING)]
    pattern: Option<Regex>,
    /// Networks of your proxies, such as 10.0.0.0/8, to find the client as the gateway does; repeatable
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',', help_heading = LOG_HEADING)]
    trusted_proxies: Vec<String>,
    /// Leading bits of an IPv6 address that form the key, with --trusted-proxies [default: 64]
    #[arg(long, value_name = "BITS", requires = "trusted_proxies", help_heading = LOG_HEADING)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=128))]
    ipv6_prefix: Option<u8>,
    /// Like --where, but always selects the log's requests, also with --assignments
    #[arg(long, value_name = "FIELD=VALUES", value_parser = Condition::parse, help_heading = LOG_HEADING)]
    log_where: Vec<Condition>,
    /// Policy to run; repeatable [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',', help_heading = LOG_HEADING)]
    policy: Vec<String>,
    /// Order of day and month in dates such as 02/03/2026 [default: detected]
    #[arg(long, value_name = "ORDER", ignore_case = true, help_heading = LOG_HEADING)]
    date_order: Option<DateOrder>,
    /// Unit of times that are numbers [default: detected for Unix times]
    #[arg(long, value_name = "UNIT", ignore_case = true, help_heading = LOG_HEADING)]
    time_unit: Option<TimeUnit>,
    #[command(flatten)]
    layout: Box<BacktestLayout>,
}

/// Replays the logs or the trace, and prints the results.
///
/// # Errors
/// Fails if a file is unreadable, invalid or ambiguous.
pub(crate) fn run(global: &Global, args: BacktestArgs) -> Outcome {
    check_paths(&args)?;
    let proxies = proxies(&args)?;
    let (conditions, row_conditions) = conditions(&args)?;
    let BacktestArgs {
        policies,
        log,
        trace,
        assignments,
        report,
        encoding,
        key,
        plan,
        cost,
        limit,
        time,
        pattern,
        policy,
        date_order,
        time_unit,
        layout,
        before_upgrade,
        ..
    } = args;
    let assignments = assignments.map(|path| (path, layout.into_layout(row_conditions, date_order)));
    let selection = Box::new(Selection {
        key,
        time,
        cost,
        date_order,
        time_unit,
        limit,
        plan,
        plans: Vec::new(),
        encoding,
        pattern,
        proxies,
        conditions,
    });
    let input =
        trace.map_or(Input::Logs { files: log, selection, policies: policy }, |file| Input::Trace { file, encoding });
    let version = if before_upgrade { ShardVersion::SERVING } else { ShardVersion::NEWEST };
    // A bar would mix with the results that scroll by.
    let shows_progress = !(global.output == Format::Jsonl && io::stdout().is_terminal());
    let mut out = Stdout { lock: io::stdout().lock(), outlasts_reader: report.is_some() };
    match (Job { policies, input, assignments, output: global.output, report, shows_progress, version }).run(&mut out) {
        Ok(messages) => {
            messages.notes.iter().for_each(|line| note(&format!("quorate: {line}")));
            messages.warnings.iter().for_each(|line| note(&format!("quorate: warning: {line}")));
            Ok(Code::Ok)
        }
        Err(RunError::Write(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(Code::Ok),
        Err(error @ RunError::UnknownPolicy(_)) => Err(Failure::new(Code::NotFound, error)),
        Err(error) => Err(Failure::failed(error)),
    }
}

/// Returns the conditions on the log's requests, and those on the rows of the assignments.
fn conditions(args: &BacktestArgs) -> Result<(Vec<Condition>, Vec<assignments::Condition>), Failure> {
    let (mut on_requests, mut on_rows) = (args.log_where.clone(), Vec::new());
    for text in &args.conditions {
        let invalid = |error: ArgumentError| {
            Failure::usage(format!("invalid value '{}' for --where: {error}", escape::line(text)))
        };
        if args.assignments.is_some() {
            on_rows.push(assignments::Condition::parse(text).map_err(invalid)?);
        } else if args.trace.is_some() {
            return Err(Failure::usage(
                "--where selects the requests of --log or the rows of --assignments, not a trace",
            ));
        } else {
            on_requests.push(Condition::parse(text).map_err(invalid)?);
        }
    }
    Ok((on_requests, on_rows))
}

/// Returns the resolver for the trusted proxies, if there are any. Fails if a network is malformed.
fn proxies(args: &BacktestArgs) -> Result<Option<ClientIp>, Failure> {
    if args.trusted_proxies.is_empty() {
        return Ok(None);
    }
    let proxies = ClientIp::trusted(&args.trusted_proxies);
    let proxies = proxies.map_err(|error| Failure::usage(format!("--trusted-proxies: {error}")))?;
    Ok(Some(match args.ipv6_prefix {
        Some(bits) => proxies.ipv6_prefix(bits),
        None => proxies,
    }))
}

/// Standard output, which can discard what it gets once its reader has gone, so that a report is still written.
struct Stdout {
    lock: StdoutLock<'static>,
    outlasts_reader: bool,
}

impl Stdout {
    fn unless_closed<T>(&self, result: io::Result<T>, discarded: T) -> io::Result<T> {
        match result {
            Err(error) if self.outlasts_reader && error.kind() == ErrorKind::BrokenPipe => Ok(discarded),
            result => result,
        }
    }
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.lock.write(bytes);
        self.unless_closed(written, bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let flushed = self.lock.flush();
        self.unless_closed(flushed, ())
    }
}

/// Fails if standard input is named twice, or if the report would replace an input.
fn check_paths(args: &BacktestArgs) -> Result<(), Failure> {
    let inputs = || args.log.iter().chain(&args.trace).chain(&args.assignments).chain([&args.policies]);
    if inputs().filter(|path| path.as_os_str() == "-").count() > 1 {
        return Err(Failure::usage("only one file can be -, since standard input can be read only once"));
    }
    let Some(report) = &args.report else { return Ok(()) };
    if report.as_os_str() == "-" {
        return Err(Failure::usage("--report needs a file, since standard output has the summary"));
    }
    match report.canonicalize() {
        Ok(report) if inputs().any(|input| input.canonicalize().is_ok_and(|input| input == report)) => {
            Err(Failure::usage("--report names one of the input files; choose another path"))
        }
        _ => Ok(()),
    }
}
