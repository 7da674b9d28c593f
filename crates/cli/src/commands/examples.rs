//! The examples in the help of the most used commands.
//!
//! They use the policies of `quorated dev`, or those of the manual's recipes, so that a reader can paste them. A process
//! test runs those that leave the nodes alone.

use std::fmt::Write as _;

use clap::Command;

/// Each example's arguments and purpose. Its first words select the command whose help shows it.
const EXAMPLES: &[(&str, &str)] = &[
    ("check per-user alice", "Charge one request"),
    ("check per-user alice --cost 5 --also daily-export=acme", "Charge two limits, or neither"),
    ("peek per-user alice --cost 10", "Ask whether 10 units would be granted"),
    ("reserve per-user alice --cost 20 --ttl 10m", "Charge an estimate, and print its handle"),
    ("settle HANDLE 12", "Correct an estimate to 12 units; paste the handle that `reserve` has printed"),
    ("refund HANDLE", "Give back a failed job's estimate; paste the handle that `reserve` has printed"),
    (
        "permit exports acme --wait 10s -- ./export.sh",
        "Run a script once your concurrency policy `exports` has a free permit",
    ),
    ("adjust per-user alice 20", "Record 20 units that are already used"),
    ("explain alice", "Show a key under all policies"),
    ("explain alice --policy login", "Show it under one"),
    ("block login mallory 10m", "Deny a key for ten minutes"),
    ("unblock login mallory", "Let the key try again"),
    ("false-positive login alice --note case-4711", "Record that a real user was locked out"),
    ("reset login alice", "Forget a user's failed logins"),
    ("override set daily-export acme --limit 100 --for 24h --reason migration", "Raise one key's limit for a day"),
    ("override set daily-export acme --limit 100 --until reset", "Raise it for the present window only"),
    ("override set login mallory --limit 0", "Ban a key"),
    ("override ls --policy login", "List the overrides of one policy"),
    ("override rm login mallory", "Lift a ban"),
    ("erase alice --dry-run", "Show what the cluster holds under a key, and would remove"),
    ("plan sync acme pro --anchor 2026-03-01T08:00:00Z", "Set a subscription that renews on the first of each month"),
    ("plan sync acme pro --next free --at period-end", "Keep the plan until its period ends, and then downgrade"),
    ("plan assign globex free", "Give a key a plan"),
    ("plan import customers.csv --dry-run", "Check a file with the columns key and plan"),
    ("plan members pro -o csv", "List the keys of one plan"),
    ("usage ls monthly --over 80%", "Find the customers who are near their quota"),
    ("usage ls monthly --ended -o csv > totals.csv", "Export the totals for invoices"),
    ("usage get monthly acme", "Show one customer's periods"),
    ("credits add monthly acme 50000 --id payment-81", "Sell a pack; a repeat with this ID adds nothing"),
    ("credits add monthly acme 500 --id goodwill-7 --expires period-end", "Give units for this period only"),
    ("credits import monthly lots.csv", "Add the lots of a file with the columns key, id and units"),
    ("credits void monthly acme --id payment-81 --units 20000", "Take back a part of a pack after a refund"),
    ("credits get monthly acme", "Show a balance and its lots"),
    ("credits export monthly -o csv > credits-2026-03.csv", "Keep the books of one month"),
    ("credits reconcile credits-*.csv", "Check that all kept exports add up"),
    ("keys top --denied --window 10m", "Find the keys with the most denials in ten minutes"),
    ("top --once --json", "Print one interval, for a script"),
    ("policy validate policies.toml", "Check a file before you commit it"),
    ("policy diff policies.toml", "Show what a file would change"),
    ("policy diff", "Show the last change"),
    ("policy apply policies.toml -m launch", "Add or change the policies in a file"),
    ("policy apply policies.toml --prune --dry-run", "Show what would change if the file replaced all policies"),
    ("policy ls --json", "List the policies, for a script"),
    ("policy get login", "Print one policy as a file"),
    ("policy log login", "Show who changed one policy, and why"),
    ("policy rollback --dry-run", "Show what undoing the last change would do"),
    ("cluster status --json", "Show nodes and shards, for a script"),
    ("cluster health", "List the problems, with what to do"),
    ("cluster health --probe", "Also send a check to every shard"),
    ("cluster health --production", "Also check replicas, zones, TLS, backups and disks; fails in `quorated dev`"),
    ("cluster init --nodes a.internal:7600,b.internal:7600,c.internal:7600", "Create a cluster of three nodes"),
    ("node info n1", "Show one node"),
    ("node drain n3", "Stop a node for maintenance"),
    ("node remove n3", "Remove a node for good"),
    ("snapshot save quorate.backup", "Write one backup"),
    ("snapshot save . --keep 7", "Back up into this directory, and keep the newest seven"),
    ("snapshot inspect quorate.backup", "Verify a backup; needs no cluster"),
    ("cert init --dir certs", "Create a CA, and a certificate for yourself"),
    ("cert node n1 --host a.internal --host 10.0.0.1", "Issue the certificate of a node with two names"),
    ("cert client shop --role client --policy 'shop-*'", "Let a service check its own policies"),
    (
        "token create shop --role client --policy 'shop-*' --expires 90d",
        "Let a service check its own policies for 90 days",
    ),
    ("token revoke shop", "Refuse a token from now on"),
    ("audit --action policy --since 7d", "Show the policy changes of the last week"),
    ("bench --policy per-user --rate 500 --duration 2s", "Measure the cluster's latency at 500 checks a second"),
    (
        "bench --url http://127.0.0.1:3000/items -H 'Authorization: Bearer token-{caller}' --callers 4",
        "Load your service as four users, and verify its Retry-After",
    ),
    ("debug bundle", "Collect what a bug report needs"),
    ("context set local --endpoints 127.0.0.1:7600,7601,7602", "Save a cluster's address under a name"),
    ("context use local", "Send later commands to that cluster"),
];

/// The commands whose examples need more than the policies of `quorated dev`, and where the reader finds that.
const RECIPES: &[(&str, &str)] = &[
    ("plan ", "the plans of docs/recipes/paid-quotas.md"),
    ("usage ", "the policy of docs/recipes/paid-quotas.md"),
    ("credits ", "the policy of docs/recipes/prepaid-credits.md"),
];

/// Adds the examples to the help of the commands below `root`.
pub(super) fn attach(root: Command) -> Command {
    root.mut_subcommands(|command| attach_below("", command))
}

/// Adds the examples to `command` or its subcommands. `parents` holds the words before its name.
fn attach_below(parents: &str, command: Command) -> Command {
    let words = format!("{parents}{} ", command.get_name());
    if command.has_subcommands() {
        return command.mut_subcommands(|command| attach_below(&words, command));
    }
    let mut text = String::new();
    for (line, purpose) in EXAMPLES.iter().filter(|(line, _)| format!("{line} ").starts_with(&words)) {
        let _ = write!(text, "\n  # {purpose}\n  quorate {line}");
    }
    if text.is_empty() {
        return command;
    }
    let notes = command.get_after_help().map(|notes| format!("{notes}\n\n")).unwrap_or_default();
    let recipe = RECIPES.iter().find(|(group, _)| words.starts_with(group));
    let recipe = recipe.map(|(_, needs)| format!(", with {needs}")).unwrap_or_default();
    command.after_help(format!("{notes}Examples{recipe}:{text}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::commands::cli::Cli;

    #[test]
    fn every_example_parses_and_is_in_the_help_of_its_command() {
        let mut commands = BTreeSet::new();
        let root = Cli::definition();
        for (line, _) in EXAMPLES {
            let command = line.split(" > ").next().unwrap();
            // Every second part is between quotes, and so is one word.
            let split = |(at, part)| str::split(part, move |letter| letter == ' ' && at % 2 == 0);
            let words = || command.split('\'').enumerate().flat_map(split).filter(|word| !word.is_empty());
            if let Err(error) = Cli::read_from(["quorate"].into_iter().chain(words())) {
                panic!("{line}: {error}");
            }
            let (mut command, mut path) = (&root, Vec::new());
            for word in words() {
                let Some(subcommand) = command.find_subcommand(word) else { break };
                command = subcommand;
                path.push(command.get_name());
            }
            assert!(command.get_after_help().is_some_and(|help| help.to_string().contains(line)), "{line}");
            commands.insert(path);
        }
        assert!(commands.len() >= 50, "{commands:?}");
    }
}
