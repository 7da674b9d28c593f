//! The options that every command accepts.

use std::time::Duration;

use clap::Args;
use quorate_client::admin::ClusterPin;

use crate::credentials::Credentials;
use crate::duration;
use crate::endpoints::Endpoints;
use crate::output::Format;

/// Options that every command accepts.
#[derive(Clone, Debug, Args)]
pub(crate) struct Global {
    /// The nodes to contact, if `--endpoints`, `QUORATE_ENDPOINTS` or a context names them.
    #[arg(
        long,
        global = true,
        help_heading = COMMON_HEADING,
        value_name = "NODES",
        env = "QUORATE_ENDPOINTS",
        hide_env_values = true,
        help = format!(
            "Nodes to contact, as host:port,host:port; a bare port reuses the previous host \
             [default: {DEFAULT_ENDPOINTS}]"
        )
    )]
    pub(crate) endpoints: Option<Endpoints>,
    /// True if `endpoints` came from the command line rather than from the environment.
    #[arg(skip)]
    pub(crate) endpoints_from_flag: bool,
    /// How long to wait for a response, such as 500ms or 10s
    #[arg(
        long,
        global = true,
        help_heading = COMMON_HEADING,
        value_name = "DURATION",
        env = "QUORATE_TIMEOUT",
        default_value = "10s",
        value_parser = duration::parse_nonzero,
        hide_env_values = true
    )]
    pub(crate) timeout: Duration,
    /// Format of the data on standard output; messages and errors go to standard error
    #[arg(
        short,
        long,
        global = true,
        help_heading = COMMON_HEADING,
        value_enum,
        ignore_case = true,
        value_name = "FORMAT",
        default_value_t
    )]
    pub(crate) output: Format,
    /// The certificates and the token.
    #[command(flatten)]
    pub(crate) credentials: Credentials,
    /// Pins all admin calls of one command to the first cluster that responds.
    #[arg(skip)]
    pub(crate) cluster: ClusterPin,
}

/// Help heading for the options that every command accepts.
pub(crate) const COMMON_HEADING: &str = "Common options";

/// The addresses on which `quorated dev` runs its nodes.
const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7600,7601,7602";

impl Global {
    /// Returns the `host:port` of each node to contact. Defaults to the addresses of `quorated dev`.
    pub(crate) fn nodes(&self) -> Vec<String> {
        let default = || DEFAULT_ENDPOINTS.parse().expect("the default endpoints are valid");
        self.endpoints.clone().unwrap_or_else(default).addresses()
    }

    /// Returns these options with `nodes` as the endpoints.
    pub(crate) fn with_nodes(&self, nodes: Vec<String>) -> Global {
        Global { endpoints: Some(Endpoints(nodes)), ..self.clone() }
    }
}
