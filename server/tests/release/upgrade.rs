//! The data directories of a release keep its formats until the upgrade is finalized.
//!
//! `tests/compat/rollback.py` checks the way back with the released binary.

use crate::contents::verify_keyspaces;
use crate::fixture::Fixture;
use crate::process::{ServerProcess, free_addresses, output, program, wait_until};
use serde_json::{Value, json};
use std::path::Path;
use treering_client::proto::FinalizeUpgradeRequest;
use treering_client::proto::upgrade_admin_client::UpgradeAdminClient;
use treering_lsm::{Db, FormatVersion, Options};

fn upgrade_status(node: &ServerProcess) -> Value {
    serde_json::from_str(&output(&mut node.command("upgrade status --json"))).unwrap()
}

/// Returns the engine format of a running node, from a checkpoint of its database.
fn engine_format(node: &ServerProcess) -> FormatVersion {
    let path = output(&mut node.command("checkpoint format"));
    let db = Db::open_read_only(path.trim(), Options::default()).unwrap();
    let format = db.format_version();
    db.close().unwrap();
    std::fs::remove_dir_all(path.trim()).unwrap();
    format
}

fn await_newest_format(node: &ServerProcess) {
    wait_until("the engine format is raised", || engine_format(node) == FormatVersion::NEWEST);
}

fn join(data: &Path, member: &ServerProcess) -> ServerProcess {
    let (status, addresses) = (member.status(), free_addresses());
    let mut command = ServerProcess::serve_command(data, &addresses);
    command.args(["--cluster", status["cluster"].as_str().unwrap(), "--weight", "0"]);
    command.args(["--join", status["nodes"][0]["peer_address"].as_str().unwrap()]);
    let mut node = ServerProcess::spawn(command, &addresses[0]);
    node.wait_until_serving();
    node
}

#[tokio::test]
async fn formats_rise_only_after_a_confirmed_finalize_with_all_nodes_up() {
    let mut fixture = Fixture::unpack("0.3.0/cluster");
    let [first, second] = fixture.start([0, 1]);
    let refusal = first.command("upgrade finalize --yes").output().unwrap();
    let error = String::from_utf8_lossy(&refusal.stderr);
    assert!(!refusal.status.success() && error.contains("node 3 does not respond"), "{error}");
    // The command checks the nodes itself, but other callers do not.
    let mut admin = UpgradeAdminClient::new(first.channel().await);
    for (cluster_version, cause) in [(4, "node 3 does not"), (3, "no finalizing"), (99, "not 99")] {
        let refusal = admin.finalize_upgrade(FinalizeUpgradeRequest { cluster_version }).await;
        assert!(refusal.as_ref().unwrap_err().message().contains(cause), "{refusal:?}");
    }

    let [third] = fixture.start([2]);
    let nodes = [join(&fixture.path().join("joined"), &first), first, second, third];
    wait_until("all nodes respond", || upgrade_status(&nodes[1])["obstacle"].is_null());
    // There is no terminal.
    let unconfirmed = nodes[1].command("upgrade finalize").output().unwrap();
    let plan = String::from_utf8_lossy(&unconfirmed.stderr);
    assert!(unconfirmed.status.code() == Some(2) && plan.contains("\n  prevent  "), "{plan}");
    let status = upgrade_status(&nodes[1]);
    assert_eq!((&status["cluster_version"], &status["is_finalized"]), (&json!(3), &json!(false)));
    assert_eq!(status["oldest_release"], "0.3.0");
    assert!(output(&mut nodes[1].command("upgrade")).contains("enable   engine format 4"));
    assert!(output(&mut nodes[1].command("status")).contains("upgrade is not finalized"));
    assert_eq!(nodes.each_ref().map(engine_format), [FormatVersion::V3; 4]);

    for node in &nodes[2..] {
        output(&mut node.command("upgrade finalize --yes"));
    }
    for node in &nodes {
        assert_eq!(upgrade_status(node)["is_finalized"], true);
        assert_eq!(node.status()["upgrade"], Value::Null);
        await_newest_format(node);
    }
    assert_eq!(upgrade_status(&nodes[0])["nodes"][1]["stored_version"], 4);
    verify_keyspaces(&nodes[1], &fixture.expected).await;
}

#[test]
fn cluster_of_an_earlier_release_reaches_version_3_by_itself() {
    for name in ["single", "0.2.0/single"] {
        let fixture = Fixture::unpack(name);
        let node = ServerProcess::start(&fixture.data(0));
        wait_until("the version is 3", || upgrade_status(&node)["cluster_version"] == 3);
        assert_eq!(engine_format(&node), FormatVersion::V3, "{name}");
    }
}

#[test]
fn new_cluster_starts_with_the_newest_formats() {
    let directory = tempfile::tempdir().unwrap();
    let node = ServerProcess::start(directory.path());
    assert_eq!(upgrade_status(&node)["is_finalized"], true);
    await_newest_format(&node);
}

#[tokio::test]
async fn finalizing_requires_the_admin_permission() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), free_addresses());
    let token = program("treering").args(["token", "writer"]).output().unwrap();
    let tokens = directory.path().join("tokens");
    std::fs::write(&tokens, token.stdout).unwrap();
    let mut command = ServerProcess::serve_command(&directory.path().join("data"), &addresses);
    command.arg("--tokens").arg(tokens);
    let mut node = ServerProcess::spawn(command, &addresses[0]);
    node.wait_until_serving();

    let secret = String::from_utf8(token.stderr).unwrap();
    let bearer = format!("Bearer {}", secret.split_whitespace().last().unwrap());
    let mut request = tonic::Request::new(FinalizeUpgradeRequest { cluster_version: 4 });
    request.metadata_mut().insert("authorization", bearer.parse().unwrap());
    let refusal = UpgradeAdminClient::new(node.channel().await).finalize_upgrade(request).await;
    assert_eq!(refusal.unwrap_err().code(), tonic::Code::PermissionDenied);
}
