//! Variables for xDS and traces never stop a gateway that takes its rules from files, whatever their values.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Command;

use quorate_tests::harness::command;
use quorate_tests::harness::tool::end;
use quorate_tests::wait::until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::http_api::listen_on_free_ports;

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

/// Returns the log of `validate`, with a collector's address and these variables.
fn validate_traces(variables: &[(&str, &str)]) -> String {
    let root = tempfile::tempdir().expect("a temporary directory can be made");
    let mut gateway = gateway(root.path());
    gateway.arg("validate").env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector");
    let output = end(gateway.envs(variables.iter().copied()));
    assert_eq!(output.code, 0, "{output:?}");
    output.stderr
}

#[test]
fn usual_settings_of_traces_get_no_warning() {
    for variable in [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://[::1]/prefix"),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://otel_collector.monitoring.svc.:4318/v1/traces"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Basic%20YQ==, x-team = a,"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "100000"),
        ("OTEL_TRACES_EXPORTER", "console, otlp"),
        ("OTEL_TRACES_EXPORTER", "none"),
        ("TRACING_EXPORTER_PROTOCOL", "GRPC"),
    ] {
        assert_eq!(validate_traces(&[variable]), "", "{variable:?}");
    }
}

#[test]
fn mistake_in_the_settings_of_traces_is_a_warning() {
    const URL: &str = "a URL such as http://collector:4318";
    for (name, value, expected) in [
        ("TRACING_ENABLED", "maybe", "true or false"),
        ("TRACING_SAMPLING_RATE", "10%", "a number from 0 to 1"),
        ("TRACING_EXPORTER_PROTOCOL", "zipkin", "http, http/protobuf or grpc"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json", "http, http/protobuf or grpc"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317", URL),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:431800", URL),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://$(HOST_IP):4318", URL),
        ("OTEL_EXPORTER_OTLP_HEADERS", "Authorization: Basic YQ==", "NAME=VALUE pairs, separated by commas"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s", "a number of milliseconds from 0 to 86400000"),
        ("OTEL_BSP_SCHEDULE_DELAY", "0", "a number of milliseconds from 1 to 86400000"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "2147483647", "a number of spans from 1 to 100000"),
        ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "0", "a number of spans from 1 to 100000"),
        ("OTEL_TRACES_EXPORTER", "console", "otlp or none"),
    ] {
        let log = validate_traces(&[(name, value)]);
        assert!(log.ends_with(&format!("traces are off: {name}: it must be {expected}\n")), "{name}: {log}");
    }
}

#[test]
fn mistake_in_a_file_for_the_collector_names_its_variable() {
    for (name, expected) in [
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "cannot read the CA file /missing"),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", "it needs OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE"),
    ] {
        let log = validate_traces(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "https://collector"), (name, "/missing")]);
        assert!(log.contains(&format!("traces are off: {name}: {expected}")), "{name}: {log}");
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
    let log = root.path().join("log");
    // The gateway listens before its cluster answers.
    let cluster = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let mut gateway = gateway(root.path());
    gateway.env("QUORATE_ENDPOINTS", cluster.local_addr().expect("the listener has an address").to_string());
    let port = listen_on_free_ports(&mut gateway);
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
