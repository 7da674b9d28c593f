//! `quorate permit`: runs a command while holding a permit of a concurrency limit.
//!
//! The command is stopped if the permit is lost, and the permit is released only after the command has ended.

use std::ffi::OsString;
use std::future::pending;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use clap::Args;
use quorate_client::Permit;
use quorate_core::text::number::parse_cost;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use crate::argument_error::ArgumentError;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::{connect, duration, platform};

/// How long a command whose permit is lost has to end after SIGTERM, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time that a client waits for a permit.
const WAIT_MAX: Duration = Duration::from_secs(3_600);

/// Arguments of `permit`.
#[derive(Debug, Args)]
#[command(
    after_help = "The permit is renewed while the command runs, and released when it ends. If the permit is lost, \
                        the command gets SIGTERM, and SIGKILL 5s later.\n\n\
                        Exits with the command's exit code, or with 8 if the permit is denied."
)]
pub(crate) struct PermitArgs {
    /// Name of a concurrency policy
    pub(crate) policy: String,
    /// Key to apply the policy to, such as a customer ID
    pub(crate) key: String,
    /// Units of the limit to hold
    #[arg(long, value_name = "UNITS", default_value_t = 1, value_parser = parse_cost, allow_negative_numbers = true)]
    pub(crate) cost: u64,
    /// Wait this long for a free permit, up to 1h [default: do not wait]
    #[arg(long, value_name = "DURATION", value_parser = parse_wait)]
    pub(crate) wait: Option<Duration>,
    /// The command to run, and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

fn parse_wait(text: &str) -> Result<Duration, ArgumentError> {
    let wait = duration::parse_nonzero(text)?;
    if wait > WAIT_MAX { Err(ArgumentError::Rule("must be at most 1h".into())) } else { Ok(wait) }
}

/// Takes the permit and runs the command, or prints the denial. If the command fails, this process exits with its code.
///
/// # Errors
/// Fails if the cluster returns no decision, the command cannot be started, or the permit is lost.
pub(crate) async fn run(global: &Global, args: PermitArgs) -> Outcome {
    let Some((program, arguments)) = args.command.split_first() else {
        return Err(Failure::usage("no command was given; put it after --"));
    };
    let (client, permit, decision) = connect::permit(global, (&args.policy, &args.key, args.cost), args.wait).await?;
    if !permit.allowed() {
        client.close().await;
        show(global.output, &decision)?;
        return Ok(Code::Denied);
    }
    let ended = supervise(Command::new(program).args(arguments), &permit).await;
    if let Err(error) = permit.release().deadline(global.timeout).await {
        note(&format!("quorate: warning: the permit ends after its ttl, because releasing it failed: {error}"));
    }
    client.close().await;
    match ended {
        Ok(Some(status)) if status.success() => Ok(Code::Ok),
        // As in a shell, a command that a signal ended has the code 128 plus the signal's number.
        Ok(Some(status)) => std::process::exit(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))),
        Ok(None) => Err(Failure::failed(
            "the command was stopped because its permit could not be renewed; check the cluster's health, and whether \
             the key was reset",
        )),
        Err(error) => Err(Failure::failed(format!("cannot run {}: {error}", program.display()))),
    }
}

/// Runs `command` and passes signals on to it. Returns its status, or `None` if it was stopped for a lost permit.
async fn supervise(command: &mut Command, permit: &Permit) -> io::Result<Option<ExitStatus>> {
    let listen = |kind| (!platform::may_ignore(kind)).then(|| unix::signal(kind)).transpose();
    let mut interrupt = listen(SignalKind::interrupt())?;
    let (mut terminate, mut hangup) = (listen(SignalKind::terminate())?, listen(SignalKind::hangup())?);
    let mut child = command.kill_on_drop(true).spawn()?;
    loop {
        tokio::select! {
            biased;
            status = child.wait() => return status.map(Some),
            () = permit.lost() => break,
            () = next(&mut terminate) => send(&child, Signal::TERM),
            () = next(&mut hangup) => send(&child, Signal::HUP),
            // A terminal sends Ctrl-C to the command itself.
            () = next(&mut interrupt) => if !io::stdin().is_terminal() {
                send(&child, Signal::INT);
            },
        }
    }
    send(&child, Signal::TERM);
    if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        child.kill().await?;
    }
    Ok(None)
}

async fn next(signal: &mut Option<unix::Signal>) {
    if let Some(signal) = signal
        && signal.recv().await.is_some()
    {
        return;
    }
    pending().await
}

fn send(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
        // This fails only if the command has just ended.
        let _ = kill_process(pid, signal);
    }
}
