//! The banner that `quorated dev` prints once the cluster is ready: the nodes, and commands to try. It is the command's
//! only output on standard output; everything else goes to standard error.

use std::io::Write as _;

use crate::commands::dev::bootstrap::Started;

/// The details of a running development cluster.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) data_dir: String,
    /// The number, process ID and port of each node. The process ID is `None` if the node is not running.
    pub(super) nodes: Vec<(u8, Option<u32>, u16)>,
    pub(super) started: Started,
    /// Whether the cluster uses the CLI's default endpoints.
    pub(super) default_port: bool,
    pub(super) endpoints: String,
    /// The shell command that invokes the CLI.
    pub(super) cli: String,
    /// The shell commands that set the admin's credentials. Empty without TLS.
    pub(super) exports: Vec<String>,
    /// The URL of the HTTP API, unless that is off.
    pub(super) http: Option<String>,
}

/// Returns the shell command that invokes the CLI: its path if it is next to this program and needs no quoting,
/// otherwise `quorate`.
pub(super) fn cli() -> String {
    let beside = std::env::current_exe().ok().map(|program| program.with_file_name("quorate"));
    let Some(path) = beside.filter(|path| path.is_file()) else { return "quorate".to_owned() };
    let here = std::env::current_dir().ok().and_then(|here| Some(path.strip_prefix(here).ok()?.to_owned()));
    let path = here.unwrap_or(path).display().to_string();
    let plain = path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
    if plain { path } else { "quorate".to_owned() }
}

/// Prints the banner, ignoring a closed standard output.
pub(super) fn show(running: &Running) {
    let _ = write!(std::io::stdout().lock(), "{}", text(running));
}

fn text(running: &Running) -> String {
    let nodes: Vec<String> = running
        .nodes
        .iter()
        .map(|(number, pid, port)| match pid {
            Some(pid) => format!("  n{number}  127.0.0.1:{port}  pid {pid}"),
            None => format!("  n{number}  127.0.0.1:{port}  not running"),
        })
        .collect();
    let origin = if running.started.is_resumed { "resumed" } else { "created" };
    let policies = match &running.started.policies[..] {
        [] => "none".to_string(),
        names => names.join(", "),
    };
    let cli = if running.default_port {
        running.cli.clone()
    } else {
        format!("{} --endpoints {}", running.cli, running.endpoints)
    };
    let try_policy =
        running.started.policies.iter().find(|name| *name == "per-user").or(running.started.policies.first());
    let check = match try_policy {
        Some(policy) => format!("{cli} check {policy} alice --cost 3"),
        None => format!("{cli} policy apply -f FILE"),
    };
    let (credentials, token) = match &running.exports[..] {
        [] => Default::default(),
        exports => (
            format!("It requires TLS and authentication. To act as its admin:\n  {}\n\n", exports.join("\n  ")),
            format!("  TOKEN=$({cli} token create my-service --role client)\n"),
        ),
    };
    let curl = running.http.as_ref().map(|url| curl(url, try_policy, !running.exports.is_empty())).unwrap_or_default();
    format!(
        "A Quorate cluster is running; {origin} in {}\n{}\n  policies: {policies}\n\n\
         {credentials}Try next:\n  {check}\n  {cli} cluster status\n  {cli} policy ls\n{token}{curl}\n\
         Each node's log: {}/nN/quorated.log. Ctrl-C stops the cluster; a killed node is restarted.\n",
        running.data_dir,
        nodes.join("\n"),
        running.data_dir,
    )
}

/// Returns the line that calls the HTTP API. With TLS it uses the variables that earlier lines set.
fn curl(url: &str, policy: Option<&String>, has_tls: bool) -> String {
    let credentials = if has_tls { r#"--cacert "$QUORATE_TLS_CA" -H "Authorization: Bearer $TOKEN" "# } else { "" };
    match policy {
        Some(policy) => {
            format!("  curl {credentials}-d '{{\"policy\": \"{policy}\", \"key\": \"alice\"}}' {url}/v1/check\n")
        }
        None => format!("  curl {credentials}{url}/openapi.json\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banner_lists_nodes_and_commands_to_try() {
        let running = Running {
            data_dir: "/home/me/quorate-dev".into(),
            nodes: vec![(1, Some(11), 7700), (2, None, 7701)],
            started: Started { is_resumed: false, policies: vec!["login".into(), "per-user".into()] },
            default_port: false,
            endpoints: "127.0.0.1:7700,127.0.0.1:7701".into(),
            cli: "target/release/quorate".into(),
            exports: Vec::new(),
            http: Some("http://127.0.0.1:8080".into()),
        };
        assert_eq!(
            text(&running),
            "A Quorate cluster is running; created in /home/me/quorate-dev
  n1  127.0.0.1:7700  pid 11
  n2  127.0.0.1:7701  not running
  policies: login, per-user

Try next:
  target/release/quorate --endpoints 127.0.0.1:7700,127.0.0.1:7701 check per-user alice --cost 3
  target/release/quorate --endpoints 127.0.0.1:7700,127.0.0.1:7701 cluster status
  target/release/quorate --endpoints 127.0.0.1:7700,127.0.0.1:7701 policy ls
  curl -d '{\"policy\": \"per-user\", \"key\": \"alice\"}' http://127.0.0.1:8080/v1/check

Each node's log: /home/me/quorate-dev/nN/quorated.log. Ctrl-C stops the cluster; a killed node is restarted.
"
        );
    }
}
