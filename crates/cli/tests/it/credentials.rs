//! `quorate cert` and `quorate context`, run in a temporary home directory.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use quorate_tls::Role;
use quorate_tls::issue::{Authority, Request};
use serde_json::{Value, json};

struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Home {
        Home(tempfile::tempdir().unwrap())
    }

    /// Runs `quorate` with the words of `line`, of which those like `A=b` are variables. Returns its output.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> (String, String) {
        let (variables, arguments): (Vec<_>, Vec<_>) = line.split(' ').partition(|word| word.contains('='));
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(arguments).current_dir(self.0.path()).env_clear().env("HOME", self.0.path());
        let output = command.envs(variables.iter().filter_map(|word| word.split_once('='))).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(output.status.code(), Some(code), "{line}: {stdout}{stderr}");
        (stdout, stderr)
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, message: &str) {
        let (_, stderr) = self.run(line, code);
        assert!(stderr.contains(message) && !stderr.contains("s3cret"), "{line}: {stderr}");
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} -o json"), 0).0).unwrap()
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.path().join(path)).unwrap()
    }

    fn mode(&self, path: &str) -> u32 {
        fs::metadata(self.0.path().join(path)).unwrap().permissions().mode() & 0o777
    }
}

const CONTEXTS: &str = ".config/quorate/config.toml";

#[test]
fn certificates_state_their_identity_and_are_replaced_only_by_force() {
    let home = Home::new();
    home.fails("cert node a --host a.internal", 1, "there is no CA in certs");
    home.run("cert init --dir certs", 0);
    home.run("cert node a --dir certs --host a.internal --host 10.0.0.1", 0);
    home.run("cert client shop --role client --policy shop-* --valid-for 12h", 0);
    let shown = home.json("cert inspect certs/admin.crt certs/a.crt certs/shop.crt");
    let fields = |one: &Value| json!([one["name"], one["role"], one["hosts"], one["policies"], one["problem"]]);
    assert_eq!(
        shown["certificates"].as_array().unwrap().iter().map(fields).collect::<Vec<_>>(),
        [
            json!(["admin", "admin", [], [], null]),
            json!(["a", "node", ["a.internal", "10.0.0.1"], [], null]),
            json!(["shop", "client", [], ["shop-*"], null]),
        ]
    );
    let mut expired = Request::new("old", Role::Client);
    expired.not_after = expired.not_before + 1;
    let certs = home.0.path().join("certs");
    Authority::load(&certs).unwrap().issue(&expired).unwrap().write(&certs, "old").unwrap();
    assert!(home.run("cert inspect certs/a.crt certs/old.crt", 1).0.contains("old.crt: the certificate has expired"));
    assert_eq!(["certs/ca.key", "certs/admin.key", "certs/a.key"].map(|key| home.mode(key)), [0o600; 3]);

    let keys = || ["certs/ca.key", "certs/admin.key"].map(|key| home.read(key));
    let before = keys();
    home.fails("cert init", 1, "exists already");
    home.fails("cert client admin --role admin", 1, "pass --force");
    home.fails("cert client ca --role admin --force", 2, "belongs to the CA");
    assert_eq!(keys(), before);
    home.run("cert client admin --role admin --force", 0);
    assert!(keys()[0] == before[0] && keys()[1] != before[1]);
}

/// Ports 1 to 4 are privileged and unused, so the error names the endpoint that was chosen.
#[test]
fn context_supplies_what_flags_and_variables_leave_open() {
    let home = Home::new();
    home.run("cert init", 0);
    home.run("QUORATE_TOKEN=other context set one --endpoints 127.0.0.1:1 --tls-ca certs/ca.crt", 0);
    home.run("context set one --token s3cret", 0);
    home.run("context set two --endpoints 127.0.0.1:2", 0);
    home.fails("context use three", 6, "there is no context \"three\"");
    home.run("context use one", 0);
    assert_eq!((home.mode(CONTEXTS), home.read(CONTEXTS).contains("other")), (0o600, false));
    let (table, listed) = (home.run("context ls", 0).0, home.json("context ls"));
    assert!(!format!("{table}{listed}").contains("s3cret"));
    let one = &listed["contexts"][0];
    assert_eq!(json!([one["current"], one["endpoints"], one["has_token"]]), json!([true, "127.0.0.1:1", true]));
    assert!(one["tls_ca"].as_str().unwrap().starts_with('/'), "{one}");

    home.fails("policy ls", 3, "(127.0.0.1:1: ");
    home.fails("QUORATE_CONTEXT=two policy ls", 3, "(127.0.0.1:2: ");
    home.fails("QUORATE_CONTEXT=two policy ls --context one", 3, "(127.0.0.1:1: ");
    home.fails("QUORATE_ENDPOINTS=127.0.0.1:3 policy ls --context one", 3, "replaces the nodes of context one");
    home.fails("QUORATE_ENDPOINTS=127.0.0.1:3 policy ls --endpoints 127.0.0.1:4", 3, "(127.0.0.1:4: ");
    home.fails("QUORATE_TOKEN=s3cret policy ls --context two", 4, "the token would be sent in plaintext");

    home.run("context rm one", 0);
    assert!(!home.read(CONTEXTS).contains("one") && home.read(CONTEXTS).contains("two"));
}

#[test]
fn damaged_file_of_contexts_is_kept_and_stops_only_commands_that_connect() {
    let (home, text) = (Home::new(), "[contexts.a]\ntoken = \"s3cret\n");
    home.run("context set a --endpoints 127.0.0.1:1", 0);
    fs::write(home.0.path().join(CONTEXTS), text).unwrap();
    home.fails("policy ls --endpoints 127.0.0.1:1", 2, "config.toml, line 2: ");
    home.fails("context set b --endpoints 127.0.0.1:2", 2, "config.toml, line 2: ");
    home.fails("snapshot inspect nowhere", 1, "nowhere");
    home.run("version", 0);
    assert_eq!(home.read(CONTEXTS), text);
}
