//! Shrinks a failing run: tries fewer strikes, a shorter fault phase, and fewer clients and nodes, and keeps each
//! change if the same checker still fails.

use std::time::Duration;

use clap::ValueEnum as _;

use crate::world::{Options, Outcome};

/// The maximum number of runs spent on shrinking one seed.
const TRIES: usize = 60;

/// Returns the name of the checker that failed first.
fn promise(outcome: &Outcome) -> Option<&str> {
    outcome.wrongs.first().map(|wrong| wrong.split(':').next().unwrap_or(wrong))
}

struct Shrinking<'r, R> {
    run: &'r R,
    promise: String,
    best: (Options, Outcome),
    tries: usize,
}

impl<R: Fn(&Options) -> Outcome> Shrinking<'_, R> {
    /// Runs the best options so far with `change` applied. Keeps the change and returns true if the same checker fails.
    fn attempt(&mut self, change: impl FnOnce(&mut Options)) -> bool {
        if self.tries == TRIES {
            return false;
        }
        self.tries += 1;
        let mut options = self.best.0.clone();
        change(&mut options);
        let outcome = (self.run)(&options);
        let is_same = promise(&outcome) == Some(&self.promise);
        if is_same {
            self.best = (options, outcome);
        }
        is_same
    }

    /// Tries to remove each half of the strikes, then ever smaller chunks, down to single strikes.
    fn strikes(&mut self) {
        let mut part = self.best.1.struck.len().div_ceil(2);
        while part > 0 {
            let mut from = 0;
            while from < self.best.1.struck.len() {
                let mut left = self.best.1.struck.clone();
                left.drain(from..left.len().min(from + part));
                if !self.attempt(|options| options.strikes = Some(left)) {
                    from += part;
                }
            }
            part = if part == 1 { 0 } else { part.div_ceil(2) };
        }
    }
}

/// Returns the options and the result of the smallest failing run found.
pub fn shrink(options: &Options, outcome: Outcome, run: impl Fn(&Options) -> Outcome) -> (Options, Outcome) {
    let Some(promise) = promise(&outcome).map(str::to_owned) else { return (options.clone(), outcome) };
    let mut shrinking = Shrinking { run: &run, promise, best: (options.clone(), outcome), tries: 0 };
    let all = shrinking.best.1.struck.clone();
    if !shrinking.attempt(|options| options.strikes = Some(all)) {
        return shrinking.best;
    }
    let lasted = shrinking.best.1.lasted;
    let _shorter = [4, 2].into_iter().any(|part| shrinking.attempt(|options| options.lasts = Some(lasted / part)));
    shrinking.strikes();
    let _fewer = (1..4).any(|clients| shrinking.attempt(|options| options.clients = Some(clients)));
    let _smaller = (1..4).any(|nodes| shrinking.attempt(|options| options.nodes = Some(nodes)));
    shrinking.best
}

impl Options {
    /// Returns whether only the seed is set, so that every parameter is random.
    pub fn draws_all(&self) -> bool {
        self.arguments().len() == 1
    }

    /// Returns the command-line arguments that reproduce this run.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![self.seed.to_string()];
        let mut say = |name: &str, value: Option<String>| {
            arguments.extend(value.into_iter().flat_map(|value| [format!("--{name}"), value]));
        };
        say("theme", self.theme.and_then(|theme| Some(theme.to_possible_value()?.get_name().to_owned())));
        say("nodes", self.nodes.map(|nodes| nodes.to_string()));
        say("clients", self.clients.map(|clients| clients.to_string()));
        say("lasts", self.lasts.map(|lasts: Duration| lasts.as_millis().to_string()));
        let list = |strikes: &Vec<u32>| strikes.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        // No strike has the number 0, so `--strikes 0` injects none.
        say(
            "strikes",
            self.strikes.as_ref().map(|strikes| if strikes.is_empty() { "0".to_owned() } else { list(strikes) }),
        );
        #[cfg(feature = "planted")]
        say("planted", self.planted.map(|fault| format!("{fault:?}")));
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fired::Fired;

    /// A fake run that fails if strikes 3 and 7 are injected and there are at least two clients.
    fn run(options: &Options) -> Outcome {
        let struck: Vec<u32> =
            (1..10).filter(|strike| options.strikes.as_ref().is_none_or(|strikes| strikes.contains(strike))).collect();
        let fails =
            [3, 7].iter().all(|strike| struck.contains(strike)) && options.clients.is_none_or(|clients| clients > 1);
        let wrongs = if fails { vec!["never over: example".to_owned()] } else { Vec::new() };
        Outcome { wrongs, struck, fired: Fired::default(), ..Outcome::failed(options.seed, String::new()) }
    }

    #[test]
    fn shrinking_removes_irrelevant_strikes_clients_and_nodes() {
        let options = Options { seed: 5, ..Options::default() };
        let (least, outcome) = shrink(&options, run(&options), run);
        assert_eq!((least.strikes, least.clients, least.nodes), (Some(vec![3, 7]), Some(2), Some(1)));
        assert_eq!(outcome.wrongs, ["never over: example"]);
    }
}
