//! `quorate cert`: a small certificate authority in a directory. Only revocation needs a cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use quorate_tls::Role;
use quorate_tls::issue::{self, Authority, Pair, Request};

use super::revoke;
use super::runtime::block_on;
use crate::argument_error::ArgumentError;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::views::cert::{CertificateView, CertificatesView};

/// The subcommands of `quorate cert`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a CA and an admin's certificate: ca.crt, ca.key, admin.crt and admin.key
    Init {
        /// Directory to create them in
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIRECTORY)]
        dir: PathBuf,
        /// Lifetime of the CA; the admin's certificate lasts at most a year
        #[arg(long, value_name = "DURATION", default_value = "3650d", value_parser = parse_lifetime)]
        valid_for: Duration,
    },
    /// Issue a node's certificate: NAME.crt and NAME.key
    Node {
        /// The options that nodes and clients share.
        #[command(flatten)]
        common: IssueArgs,
        /// DNS name or IP address by which the node is reached; repeat it for each
        #[arg(long, value_name = "HOST", required = true, value_delimiter = ',')]
        host: Vec<String>,
    },
    /// Issue the certificate of a service or a person: NAME.crt and NAME.key
    Client {
        /// The options that nodes and clients share.
        #[command(flatten)]
        common: IssueArgs,
        /// The calls that the holder may make
        #[arg(long, value_parser = PossibleValuesParser::new(Role::CALLERS.map(Role::as_str)).try_map(parse_role))]
        role: Role,
        /// Restrict a client, viewer or operator to policies that match, such as 'shop-*'; repeat it for each pattern
        #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
        policy: Vec<String>,
    },
    /// Show the name, role, hosts, expiry and fingerprint of certificates
    Inspect {
        /// PEM files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Make all nodes refuse a certificate, for good; its connections end within five seconds
    Revoke {
        /// PEM file, name of a certificate in --dir, or fingerprint from `cert inspect`
        #[arg(value_name = "CERTIFICATE")]
        certificate: String,
        /// Directory that holds NAME.crt
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIRECTORY)]
        dir: PathBuf,
        /// Revoke it even if its CA is unknown, or if nodes use it, which cuts them off
        #[arg(long)]
        force: bool,
    },
    /// List the revoked certificates
    Revoked,
    /// Issue a gateway's certificate, which only serves and gives no access to the cluster: NAME.crt and NAME.key
    Server {
        /// The options that all certificates share.
        #[command(flatten)]
        common: IssueArgs,
        /// DNS name or IP address by which callers reach the gateway; repeat it for each
        #[arg(long, value_name = "HOST", required = true, value_delimiter = ',')]
        host: Vec<String>,
    },
}

impl CertCommand {
    /// Returns whether the command works without a cluster.
    pub(super) fn is_offline(&self) -> bool {
        !matches!(self, CertCommand::Revoke { .. } | CertCommand::Revoked)
    }
}

/// The arguments of the commands that issue one certificate.
#[derive(Debug, Args)]
pub(crate) struct IssueArgs {
    /// Name in the certificate, and of its files
    name: String,
    /// Directory that holds ca.crt and ca.key
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIRECTORY)]
    dir: PathBuf,
    /// Directory for the new files [default: the one of --dir]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Lifetime of the certificate; it ends with the CA's at the latest
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_lifetime)]
    valid_for: Duration,
    /// Replace existing files of this name; the old certificate stays valid until it expires or is revoked
    #[arg(long)]
    force: bool,
}

const DEFAULT_DIRECTORY: &str = "certs";

fn parse_role(text: String) -> Result<Role, quorate_tls::UnknownRole> {
    text.parse()
}

/// Parses a duration. Days are read here, because the durations of policies have a lower maximum.
fn parse_lifetime(text: &str) -> Result<Duration, ArgumentError> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()).filter(|days| *days > 0) {
        Some(days) => Ok(Duration::from_secs(u64::from(days) * 86_400)),
        None => crate::duration::parse_nonzero(text),
    }
}

/// Runs `quorate cert`.
///
/// # Errors
/// Fails if an argument is invalid, a file exists already, a file cannot be read or written, or the cluster
/// rejects a revocation.
pub(crate) fn run(global: &Global, command: CertCommand) -> Outcome {
    let files = match command {
        CertCommand::Init { dir, valid_for } => {
            issue::init_valid_for(&dir, valid_for).map_err(Failure::failed)?;
            note(&format!(
                "created ca.crt, ca.key, admin.crt and admin.key in {}; keep ca.key off the nodes: it can issue any role",
                dir.display()
            ));
            vec![dir.join("ca.crt"), dir.join("admin.crt")]
        }
        CertCommand::Node { common, host } => {
            let mut request = Request::new(&common.name, Role::Node);
            request.hosts = host;
            vec![write(&common, request, Authority::issue)?]
        }
        CertCommand::Client { common, role, policy } => {
            let mut request = Request::new(&common.name, role);
            request.policies = policy;
            vec![write(&common, request, Authority::issue)?]
        }
        CertCommand::Server { common, host } => {
            // It is validated like a node's.
            let mut request = Request::new(&common.name, Role::Node);
            request.hosts = host;
            vec![write(&common, request, |ca, request| ca.server(&request.name, &request.hosts, common.valid_for))?]
        }
        CertCommand::Inspect { files } => files,
        CertCommand::Revoke { certificate, dir, force } => {
            return block_on(revoke::run(global, &certificate, &dir, force));
        }
        CertCommand::Revoked => return block_on(revoke::list(global)),
    };
    let mut certificates = Vec::new();
    for file in &files {
        certificates.extend(describe(file)?);
    }
    let is_usable = certificates.iter().all(CertificateView::is_usable);
    show(global.output, &CertificatesView { certificates })?;
    Ok(if is_usable { Code::Ok } else { Code::Failed })
}

/// Issues a certificate, and returns its path.
fn write(
    IssueArgs { name, dir, out, valid_for, force }: &IssueArgs,
    request: Request,
    issue: impl Fn(&Authority, &Request) -> Result<Pair, quorate_tls::Error>,
) -> Result<PathBuf, Failure> {
    request.validate().map_err(Failure::usage)?;
    let out = out.as_ref().unwrap_or(dir);
    let [certificate, key] = ["crt", "key"].map(|extension| out.join(format!("{name}.{extension}")));
    if let Some(existing) = [&certificate, &key].into_iter().find(|path| !force && path.exists()) {
        let existing = existing.display();
        return Err(Failure::failed(format!("{existing} exists already; pass --force to replace it")));
    }
    let pair =
        Authority::load(dir).and_then(|ca| issue(&ca, &request.valid_for(*valid_for))).map_err(Failure::failed)?;
    let replaced = quorate_tls::inspect(&certificate).ok().and_then(|chain| chain.into_iter().next());
    if *force { pair.replace(out, name) } else { pair.write(out, name) }.map_err(Failure::failed)?;
    note(&format!("created {} and {}", certificate.display(), key.display()));
    if let Some(old) = replaced.filter(|old| old.not_after >= quorate_tls::now()) {
        note(&format!(
            "the replaced certificate stays valid until {}; if its key may have leaked, run `quorate cert revoke {}`",
            quorate_tls::format_time(old.not_after),
            old.fingerprint
        ));
    }
    Ok(certificate)
}

fn describe(file: &Path) -> Result<impl Iterator<Item = CertificateView>, Failure> {
    let found = quorate_tls::inspect(file).map_err(Failure::failed)?;
    Ok(found.into_iter().map(move |info| CertificateView::new(file, info, quorate_tls::now())))
}
