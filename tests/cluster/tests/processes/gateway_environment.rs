//! Variables for xDS and traces never stop a gateway that takes its rules from files, whatever their values.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Command;

use quorate_tests::harness::command;
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::end;
use quorate_tests::wait::until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const XDS_AND_TRACES: [&str; 19] = [
    "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS",
    "CONFIG_GRPC_XDS_CLIENT_TLS_CERT",
    "CONFIG_GRPC_XDS_CLIENT_TLS_KEY",
    "CONFIG_GRPC_XDS_NODE_ID",
    "CONFIG_GRPC_XDS_NODE_METADATA",
    "CONFIG_GRPC_XDS_SERVER_TLS_CACERT",
    "CONFIG_GRPC_XDS_SERVER_TLS_SAN",
    "CONFIG_GRPC_XDS_SERVER_URL",
    "CONFIG_GRPC_XDS_SERVER_USE_TLS",
    "OTEL_EXPORTER_OTLP_ENDPOINT",
    "TRACING_ENABLED",
    "TRACING_EXPORTER_PROTOCOL",
    "TRACING_SAMPLING_RATE",
    "TRACING_SERVICE_INSTANCE_ID",
    "TRACING_SERVICE_NAME",
    "TRACING_SERVICE_NAMESPACE",
    "XDS_CLIENT_BACKOFF_INITIAL_INTERVAL",
    "XDS_CLIENT_BACKOFF_MAX_INTERVAL",
    "XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES",
];

const IGNORING_XDS: &str = "ignoring CONFIG_GRPC_XDS_* and XDS_CLIENT_*: rules come from files";

/// Returns a gateway with one file of rules in `root`.
fn gateway(root: &Path) -> Command {
    fs::create_dir_all(root.join("config")).expect("the directory can be made");
    fs::write(root.join("config/edge.yaml"), "domain: edge\n").expect("the file can be written");
    let mut gateway = command("quorate-gateway");
    gateway.env("RUNTIME_ROOT", root);
    gateway
}

#[test]
fn commands_accept_any_value() {
    let root = tempfile::tempdir().expect("a temporary directory can be made");
    for name in XDS_AND_TRACES {
        for value in [&b"{10%"[..], b"\xff"] {
            for subcommand in ["validate", "policies"] {
                let output = end(gateway(root.path()).arg(subcommand).env(name, OsStr::from_bytes(value)));
                assert_eq!(output.code, 0, "{name}: {output:?}");
            }
        }
    }
}

#[test]
fn mistake_in_the_settings_of_traces_is_a_warning() {
    let root = tempfile::tempdir().expect("a temporary directory can be made");
    for (name, value, expected) in [
        ("TRACING_ENABLED", "maybe", "true or false"),
        ("TRACING_SAMPLING_RATE", "10%", "a number from 0 to 1"),
        ("TRACING_EXPORTER_PROTOCOL", "zipkin", "http/protobuf or grpc"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json", "http/protobuf or grpc"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317", "a URL such as http://collector:4318"),
    ] {
        let output = end(gateway(root.path()).arg("validate").env("TRACING_ENABLED", "true").env(name, value));
        let warning = format!("traces are off: {name}: it must be {expected}\n");
        assert!(output.code == 0 && output.stderr.ends_with(&warning), "{output:?}");
    }
}

#[test]
fn mistake_in_the_settings_of_xds_is_an_error_only_if_xds_is_on() {
    let root = tempfile::tempdir().expect("a temporary directory can be made");
    let validate = |source| {
        let variables = [("CONFIG_TYPE", source), ("CONFIG_GRPC_XDS_SERVER_USE_TLS", "maybe")];
        end(gateway(root.path()).arg("validate").envs(variables))
    };
    let (off, on) = (validate("FILE"), validate("GRPC_XDS_SOTW"));
    assert!(off.code == 0 && off.stderr.contains(IGNORING_XDS), "{off:?}");
    assert_eq!((on.code, on.stderr.as_str()), (1, "CONFIG_GRPC_XDS_SERVER_USE_TLS: it must be true or false\n"));
}

#[tokio::test]
async fn gateway_serves_despite_invalid_values() {
    let root = tempfile::tempdir().expect("a temporary directory can be made");
    let (log, port) = (root.path().join("log"), three_ports());
    // The gateway listens before its cluster answers.
    let cluster = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let mut gateway = gateway(root.path());
    gateway.env("QUORATE_ENDPOINTS", cluster.local_addr().expect("the listener has an address").to_string());
    for (prefix, port) in [("", port), ("GRPC_", port + 1), ("DEBUG_", port + 2)] {
        gateway.env(format!("{prefix}HOST"), "127.0.0.1").env(format!("{prefix}PORT"), port.to_string());
    }
    gateway.envs(XDS_AND_TRACES.map(|name| (name, "{10%"))).env("TRACING_ENABLED", "true");
    gateway.stderr(File::create(&log).expect("the log can be created"));
    let _gateway = tokio::process::Command::from(gateway).kill_on_drop(true).spawn().expect("the gateway starts");

    let probe = || async {
        let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", port)).await.ok()?, String::new());
        stream.write_all(b"GET /livez HTTP/1.1\r\nHost: gateway\r\nConnection: close\r\n\r\n").await.ok()?;
        stream.read_to_string(&mut response).await.ok().map(|_| response)
    };
    let response = until("the gateway to serve", probe).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    let log = fs::read_to_string(log).expect("the log can be read");
    assert!(log.contains(IGNORING_XDS) && log.contains("traces are off: TRACING_SAMPLING_RATE"), "{log}");
}
