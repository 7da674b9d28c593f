//! The parameters that identify a run: the seed, and overrides for values that are otherwise drawn from it.

use std::time::Duration;

use clap::ValueEnum as _;

use super::theme::Theme;

/// The parameters of one run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The seed from which all random choices are derived.
    pub seed: u64,
    /// Whether to keep the lines of the trace.
    pub keep_trace: bool,
    /// Whether to hash the trace even if its lines are not kept.
    pub hashed: bool,
    /// The theme of the fault schedule. Random if `None`.
    pub theme: Option<Theme>,
    /// The initial number of nodes. Random if `None`.
    pub nodes: Option<usize>,
    /// The number of clients. The default if `None`.
    pub clients: Option<usize>,
    /// The duration of the fault phase. Random if `None`.
    pub fault_duration: Option<Duration>,
    /// The numbers of the strikes to inject; the others are skipped. All if `None`.
    pub strikes: Option<Vec<u32>>,
    /// The planted fault to enable in the product code.
    #[cfg(feature = "planted")]
    pub planted: Option<quorate_core::planted::Planted>,
}

impl Options {
    /// Returns whether only the seed is set, so that every parameter is random.
    pub fn is_fully_random(&self) -> bool {
        self.arguments().len() == 1
    }

    /// Returns the command-line arguments that reproduce this run.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![self.seed.to_string()];
        let mut push = |name: &str, value: Option<String>| {
            arguments.extend(value.into_iter().flat_map(|value| [format!("--{name}"), value]));
        };
        push("theme", self.theme.and_then(|theme| Some(theme.to_possible_value()?.get_name().to_owned())));
        push("nodes", self.nodes.map(|nodes| nodes.to_string()));
        push("clients", self.clients.map(|clients| clients.to_string()));
        push("lasts", self.fault_duration.map(|lasts: Duration| lasts.as_millis().to_string()));
        let list = |strikes: &Vec<u32>| strikes.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        // No strike has the number 0, so `--strikes 0` injects none.
        push(
            "strikes",
            self.strikes.as_ref().map(|strikes| if strikes.is_empty() { "0".to_owned() } else { list(strikes) }),
        );
        #[cfg(feature = "planted")]
        push("planted", self.planted.map(|fault| format!("{fault:?}")));
        arguments
    }
}
