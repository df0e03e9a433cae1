//! The settings of change streams in the cluster metadata.

use super::words;
use crate::node::{NodeProcess, wait_until};
use crate::raft::cli::run;
use crate::raft::{KEYSPACE, start_node};
use serde_json::{Value, json};
use treering_client::proto::KeepChangesRequest;
use treering_client::proto::change_admin_client::ChangeAdminClient;

fn json_lines(node: &NodeProcess, line: &str) -> Vec<Value> {
    node.cli_ok(&words(line)).lines().map(|it| serde_json::from_str(it).unwrap()).collect()
}

/// Returns the JSON that describes the change stream of the keyspace.
fn stream(node: &NodeProcess) -> Value {
    let keyspaces = json_lines(node, "keyspace list --json");
    keyspaces.iter().find(|it| it["name"] == KEYSPACE).unwrap()["changes"].clone()
}

fn settings(node: &NodeProcess) -> Value {
    let stream = stream(node);
    json!([stream["keep_ms"], stream["old_values"], stream["bytes_max"]])
}

/// Writes 20 partitions in one transaction.
fn write_all(node: &NodeProcess) {
    let steps = (0..20).map(|key| json!({"key": key.to_string(), "increment": ""}));
    let input = json!({"then": Value::from_iter(steps)}).to_string();
    let (code, _, stderr) = run(node, "transaction", &input);
    assert_eq!(code, 0, "{stderr}");
}

#[test]
fn stream_starts_with_the_next_write_and_survives_a_restart() {
    let mut node = start_node(&[]);
    write_all(&node);
    assert_eq!(stream(&node), Value::Null);
    node.cli_ok(&words("keyspace keep-changes ledger 24h --old-values --changes-size 1MiB"));
    write_all(&node);
    node.kill();
    node.launch();
    assert_eq!(settings(&node), json!([86_400_000, true, 1 << 20]));
    write_all(&node);
    assert_eq!(json_lines(&node, "changes -k ledger --json").len(), 40);
    wait_until("the size is reported", || stream(&node)["bytes"] != 0);
    for line in ["status", "keyspace list"] {
        let text = node.cli_ok(&words(line));
        assert!(text.contains("24 h with old values (") && text.contains("of 1.0 MiB)"), "{text}");
    }

    node.cli_ok(&words("keyspace keep-changes ledger 30m"));
    assert_eq!(settings(&node), json!([1_800_000, true, 1 << 20]));
    node.cli_ok(&words("keyspace keep-changes ledger 30m --no-old-values --changes-size 2MiB"));
    assert_eq!(settings(&node), json!([1_800_000, false, 2 << 20]));
    std::thread::scope(|scope| {
        for flag in ["--old-values", "--changes-size=3MiB"] {
            let node = &node;
            scope.spawn(move || node.cli_ok(&["keyspace", "keep-changes", "ledger", "30m", flag]));
        }
    });
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let address = format!("http://{}", node.client_address);
        let mut admin = ChangeAdminClient::connect(address).await.unwrap();
        for (keep_ms, old_values, cause) in [(Some(0), None, "than 0"), (None, Some(false), "off")]
        {
            let request =
                KeepChangesRequest { name: KEYSPACE.into(), keep_ms, bytes_max: None, old_values };
            let status = admin.keep_changes(request).await.unwrap_err();
            assert!(status.message().contains(cause), "{status}");
        }
    });
    assert_eq!(settings(&node), json!([1_800_000, true, 3 << 20]));
    node.cli_ok(&words("keyspace keep-changes ledger off"));
    assert_eq!(stream(&node), Value::Null);
    node.cli_err(&words("changes -k ledger"));
}

#[test]
fn invalid_settings_change_nothing() {
    let node = NodeProcess::start(&[]);
    let create = |rest: &str| format!("create --engine raft --keep-changes 1h {rest}");
    for (line, cause) in [
        ("create a --keep-changes 1h", "requires the raft engine"),
        ("create a --engine raft --old-values", "--keep-changes"),
        ("create a --engine raft --changes-size 1GiB", "--keep-changes"),
        ("create a --engine raft --keep-changes 24", "a unit"),
        (&create("a --changes-size 0"), "above 0"),
        (&create("a --last-writer-wins"), "does not apply"),
        (&create("a --tablets 3"), "power of two"),
        (&create("a\tb"), "control character"),
        (&create("default"), "already"),
        ("keep-changes default 1h", "requires the raft engine"),
        ("keep-changes default 0s", "above 0"),
        ("keep-changes default off --old-values", "cannot be used"),
        ("keep-changes default off --no-old-values", "cannot be used"),
        ("keep-changes default 1h --old-values --no-old-values", "cannot be used"),
        ("keep-changes missing 1h", "does not exist"),
    ] {
        let error = node.cli_err(&words(&format!("keyspace {line}")));
        assert!(error.contains(cause), "{line}: {error}");
    }
    assert_eq!(json_lines(&node, "keyspace list --json").len(), 1);
}

#[test]
fn settings_survive_the_recovery_of_the_metadata() {
    let mut first = NodeProcess::start(&[]);
    first.cli_ok(&words("keyspace drop default"));
    let second = NodeProcess::start(&["--join", &first.peer_address]);
    second.cli_ok(&words("keyspace create ledger --engine raft --tablets 2 --keep-changes 1h"));
    write_all(&second);
    assert_eq!(json_lines(&second, "changes -k ledger --json").len(), 20);
    first.kill();
    let recover = words("recover --dead 1 --yes");
    wait_until("the cluster is recovered", || second.cli(&recover).status.success());
    second.wait_for_rebalancing();
    assert_eq!(settings(&second), json!([3_600_000, false, 16_u64 << 30]));
    write_all(&second);
    assert_eq!(json_lines(&second, "changes -k ledger --json").len(), 20);
}
