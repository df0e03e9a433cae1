//! Released flags, environment variables and configuration keys still produce the same settings.

use crate::lists::{Lines, assert_kept};
use crate::process::{ServerProcess, free_addresses, output, program};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use std::process::Command;
use tempfile::TempDir;

/// Every released key, with a value other than its default. `treering config` binds no address.
const CONFIG: &str = r#"
data = "elsewhere"
listen = "127.46.83.9:1"
peer-listen = "127.46.83.9:3"
advertise = "localhost"
join = ["127.46.83.9:5", "127.46.83.9:7"]
replace = 7
cluster = "forest"
datacenter = "north"
rack = "shelf"
weight = 42
memory = "384MiB"
threads = 5
tls-certificate = "node.crt"
tls-key = "node.key"
tls-peer-ca = "ca.crt"
tls-peer-name = "node.treering"
tls-client-ca = "ca.crt"
tokens = "tokens.toml"
insecure = true
log = "warn,treering_lsm=debug"
log-json = true
founders = ["127.46.83.9:11", "127.46.83.9:13"]
balance = false
move-bandwidth = "48MiB"
cpu-limit = 0.5
provisioner = "none"
auto-split = false
tablet-size = "64MiB"
rebuild-after = "2h"
dynamodb-listen = "127.46.83.9:15"
s3-config = "s3.toml"
archive-key = "archive.key"
"#;

/// A token file in the released format. The secret is "password".
const TOKENS: &str = r#"
[[token]]
name = "shop"
sha256 = "5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8"
rights = "write"
keyspaces = ["default"]

[[access-key]]
name = "tables"
id = "TREE0123456789ABCDEF"
secret = "0123456789abcdef0123456789abcdef"
rights = "read"
"#;

/// Every released key of an S3 configuration. Nothing listens at the endpoint.
const S3_CONFIG: &str = r#"
endpoint = "https://127.46.83.9:17"
region = "north"
access_key_id = "dummy"
secret_access_key = "dummy"
session_token = "dummy"
ca_file = "ca.crt"
virtual_hosted = false
instance_credentials = false
"#;

/// Returns a directory with `CONFIG` and the files that it names.
fn configured_directory() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let write = |name, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
    let mut authority = CertificateParams::new([]).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let [authority_key, key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    write("ca.crt", &authority.self_signed(&authority_key).unwrap().pem());
    let node = CertificateParams::new(["127.0.0.1", "node.treering"].map(str::to_owned)).unwrap();
    write("node.crt", &node.signed_by(&key, &Issuer::new(authority, authority_key)).unwrap().pem());
    write("node.key", &key.serialize_pem());
    write("tokens.toml", TOKENS);
    write("s3.toml", S3_CONFIG);
    write("archive.key", &"0f".repeat(32));
    write("treering.toml", CONFIG);
    directory
}

/// Formats a value as a flag or an environment variable takes it.
fn plain(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

#[test]
fn every_source_of_settings_has_its_released_effect() {
    let directory = configured_directory();
    let mut lines = Lines::new();
    let mut observe = |source: &str, configure: &dyn Fn(&mut Command) -> &mut Command| {
        let printed = output(configure(program("treering").arg("config").current_dir(&directory)));
        let settings: toml::Table = toml::from_str(&printed).unwrap();
        lines.extend(settings.iter().map(|(key, value)| format!("{source}: {key} = {value}")));
    };
    let given: toml::Table = toml::from_str(CONFIG).unwrap();
    let flags = || given.iter().map(|(key, value)| format!("--{key}={}", plain(value)));
    let variable = |key: &str| format!("TREERING_{}", key.to_uppercase().replace('-', "_"));
    let variables = || given.iter().map(|(key, value)| (variable(key), plain(value)));
    observe("flags", &|it| it.args(flags()));
    observe("environment", &|it| it.envs(variables()));
    observe("--config", &|it| it.args(["--config", "treering.toml"]));
    observe("TREERING_CONFIG", &|it| it.env("TREERING_CONFIG", "treering.toml"));
    observe("precedence", &|it| {
        it.args(["--config", "treering.toml", "--rack", "from-flag"]);
        it.envs(["TREERING_RACK", "TREERING_CLUSTER"].map(|name| (name, "from-environment")))
    });
    observe("default", &|it| it);
    // The first two depend on the machine, and the log is meant for people.
    let varying = ["default: memory ", "default: threads ", "default: log "];
    lines.retain(|line| !varying.iter().any(|prefix| line.starts_with(prefix)));
    assert_kept("settings", &lines);
}

#[test]
fn client_variables_and_the_token_file_still_grant_access() {
    let directory = configured_directory();
    let addresses = free_addresses();
    let mut serve = ServerProcess::serve_command(&directory.path().join("data"), &addresses);
    serve.args(["--tls-certificate=node.crt", "--tls-key=node.key", "--tls-peer-ca=ca.crt"]);
    serve.args(["--tls-client-ca=ca.crt", "--tls-peer-name=node.treering", "--tokens=tokens.toml"]);
    serve.args(["--s3-config=s3.toml", "--archive-key=archive.key"]);
    serve.current_dir(&directory);
    let mut node = ServerProcess::spawn(serve, &addresses[0]);
    node.wait_until_serving();

    let mut put = node.command("put oak 600");
    put.current_dir(&directory).env("TREERING_CA", "ca.crt");
    put.env("TREERING_CERTIFICATE", "node.crt").env("TREERING_KEY", "node.key");
    assert!(!put.output().unwrap().status.success(), "the node requires no token");
    output(put.env("TREERING_TOKEN", "password"));
}
