//! Raft keyspaces as their users see them: through the client, gRPC and the CLI, and with failures.

mod backup;
mod changes;
mod cli;
mod client;
mod distributed;
mod failures;
mod grpc;
mod watches;

use super::node::NodeProcess;
use bytes::Bytes;
use futures_util::future::join_all;
use std::time::Duration;
use treering_server::client::{
    Change, Changes, Client, Error, ErrorReason, Expected, Keyspace, Level, Mutation, Options,
    SortRange, Transaction, Watch,
};

const KEYSPACE: &str = "ledger";

/// Starts a node with a raft keyspace.
fn start_node(flags: &[&str]) -> NodeProcess {
    let node = NodeProcess::start(flags);
    node.cli_ok(&["keyspace", "create", KEYSPACE, "--engine", "raft", "--tablets", "2"]);
    node
}

/// Connects with a timeout that a loaded machine meets.
async fn connect(node: &NodeProcess) -> Client {
    let options = Options { timeout: Duration::from_secs(50), ..Options::default() };
    Client::connect_with([&node.client_address], options).await.unwrap()
}

/// Receives at least `count` changes.
async fn receive(watch: &mut Changes, count: usize) -> Vec<Change> {
    let mut changes = Vec::new();
    while changes.len() < count {
        changes.extend(watch.next_changes().await.unwrap());
    }
    changes
}

/// Formats changes as SORT=VALUE, or as SORT for a deletion.
fn describe(changes: &[Change]) -> Vec<String> {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let describe = |change: &Change| match &change.value {
        Some(value) => format!("{}={}", text(&change.sort), text(&value.value)),
        None => text(&change.sort),
    };
    changes.iter().map(describe).collect()
}

/// Returns the current values that a failed condition reports.
#[track_caller]
fn current<T: std::fmt::Debug>(result: Result<T, Error>) -> Vec<Option<(Bytes, u64)>> {
    let Err(Error::ConditionFailed { current, .. }) = result else { panic!("{result:?}") };
    current.into_iter().map(|value| value.map(|it| (it.value, it.version))).collect()
}

#[tokio::test]
async fn conditions_counters_and_transactions_are_atomic() {
    let node = start_node(&[]);
    let ledger = connect(&node).await.keyspace(KEYSPACE);

    assert_eq!(current(ledger.put_if("oak", "0", Expected::Present).await), [None]);
    let first = ledger.put_if("oak", "1", Expected::Absent).await.unwrap();
    let failed = ledger.put_if("oak", "2", Expected::Absent).await;
    assert_eq!(current(failed), [Some(("1".into(), first))]);
    let second = ledger.put_if("oak", "2", Expected::Version(first)).await.unwrap();
    assert!(second > first);
    let failed = ledger.delete_if("oak", Expected::Version(first)).await;
    assert_eq!(current(failed), [Some(("2".into(), second))]);
    let third = ledger.put("oak", "3").await.unwrap().version;
    let read = ledger.get("oak").await.unwrap();
    assert!(third > second && read.tablet_version() >= third);
    assert_eq!(read.version(), Some(third));
    ledger.delete_if("oak", Expected::Value("3".into())).await.unwrap();
    assert_eq!(ledger.get("oak").await.unwrap().version(), None);

    let counts = join_all((0..100).map(|_| ledger.increment("hits", 1))).await;
    let mut counts: Vec<i64> = counts.into_iter().map(Result::unwrap).collect();
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=100));
    assert_eq!(ledger.increment("hits", -101).await.unwrap(), -1);
    assert!(matches!(ledger.increment("hits", i64::MIN).await, Err(Error::Overflow { step: 0 })));
    assert_eq!(ledger.get("hits").await.unwrap().value(), Some(&b"-1"[..]));

    let open = Transaction::new("ada").put("checking", "100").put("name", "Ada");
    let opened = ledger.transact(open).await.unwrap().version();
    let transfer = Transaction::new("ada")
        .require("savings", Expected::Absent)
        .require("checking", Expected::Version(opened))
        .increment("checking", -30)
        .increment("savings", 30)
        .get("checking")
        .get("loan");
    let committed = ledger.transact(transfer.clone()).await.unwrap();
    assert_eq!([0, 1, 2, 3].map(|it| committed.counter(it)), [Some(70), Some(30), Some(70), None]);
    let version = committed.version();
    let expected = [Some(("30".into(), version)), Some(("70".into(), version))];
    assert_eq!(current(ledger.transact(transfer).await), expected);
    let broken = Transaction::new("ada").delete("savings").increment("name", 1);
    assert!(matches!(ledger.transact(broken).await, Err(Error::NotACounter { step: 1 })));

    // Scans have versions, on a `Pipe` (with a limit) and as a call of their own.
    let session = ledger.session().at(Level::One);
    for limit in [0, 10] {
        let entries = session.scan("ada", "", limit).await.unwrap();
        let versions: Vec<u64> = entries.iter().map(|entry| entry.values[0].version).collect();
        assert_eq!(versions, [version, opened, version]);
    }
    let everything = session.scan("", "", 0).await.unwrap();
    assert_eq!(everything.iter().filter(|entry| entry.values[0].version > 0).count(), 4);
    assert_eq!(session.delete_range("ada", SortRange::all()).await.unwrap(), 3);
    assert_eq!(session.scan("ada", "", 0).await.unwrap(), []);
}

#[tokio::test]
async fn watches_see_writes_and_expiries_in_order_and_report_gaps() {
    let node = start_node(&[]);
    let ledger = connect(&node).await.keyspace(KEYSPACE);
    let before = ledger.transact(Transaction::new("jobs").put("old", "0")).await.unwrap().version();
    let mut partition = ledger.watch(Watch::partition("jobs")).await.unwrap();
    let mut prefix = ledger.watch(Watch::prefix("jobs", "lock")).await.unwrap();
    let mut entry = ledger.watch(Watch::entry("jobs", "lock")).await.unwrap();

    ledger.put("other", "partition").await.unwrap();
    let both = Transaction::new("jobs").put("lock2", "1").delete("old");
    ledger.transact(both).await.unwrap();
    let lock = Transaction::new("jobs").put_with_ttl("lock", "me", Duration::from_millis(300));
    let locked = ledger.transact(lock).await.unwrap().version();

    let changes = receive(&mut partition, 4).await;
    assert_eq!(describe(&changes), ["lock2=1", "old", "lock=me", "lock"]);
    assert_eq!((changes[0].version, changes[2].version), (changes[1].version, locked));
    assert!(changes[3].version > locked && partition.version() >= changes[3].version);
    assert_eq!(describe(&receive(&mut prefix, 3).await), ["lock2=1", "lock=me", "lock"]);
    assert_eq!(describe(&receive(&mut entry, 2).await), ["lock=me", "lock"]);
    let mut resumed = ledger.watch(Watch::partition("jobs").after(before)).await.unwrap();
    assert_eq!(receive(&mut resumed, 4).await, changes);
    drop((partition, prefix, entry, resumed));

    let oldest_version = overflow_history(&ledger, before).await;
    assert!(oldest_version > locked);
    let after = before.to_string();
    let output = node.cli(&["watch", "jobs", "-k", KEYSPACE, "--after", &after]);
    assert_eq!(output.status.code(), Some(9), "{output:?}");
}

/// Writes until the changes after `version` are gone, and returns the oldest available version.
async fn overflow_history(ledger: &Keyspace, version: u64) -> u64 {
    let value = Some(Bytes::from(vec![7; 1 << 20]));
    let large = Mutation { sort: "large".into(), value, ..Mutation::default() };
    for _ in 0..500 {
        ledger.write("jobs", vec![large.clone()]).await.unwrap();
        match ledger.watch(Watch::key("jobs").after(version)).await {
            Err(Error::WatchGap { oldest_version }) => return oldest_version,
            result => drop(result.unwrap()),
        }
    }
    panic!("the log was never truncated");
}

#[tokio::test]
async fn quorum_keyspace_refuses_and_names_the_engine() {
    let node = NodeProcess::start(&[]);
    let trees = connect(&node).await.keyspace("default");
    assert_eq!(trees.put("oak", "1").await.unwrap().version, 0);
    let session = trees.session().at(Level::One);
    assert_eq!(session.get("oak").await.unwrap().version(), None);
    let errors = [
        trees.put_if("oak", "2", Expected::Present).await.unwrap_err(),
        trees.increment("oak", 1).await.unwrap_err(),
        trees.watch(Watch::key("oak")).await.unwrap_err(),
    ];
    for error in errors {
        let Error::Refused { reason: ErrorReason::Invalid, message } = error else {
            panic!("{error:?}")
        };
        assert!(message.contains("--engine raft"), "{message}");
    }
    for arguments in [&["delete", "oak", "--if-present"][..], &["get", "oak", "--min-version", "1"]]
    {
        assert!(node.cli_err(arguments).contains("--engine raft"));
    }
    assert_eq!(node.cli_ok(&["get", "oak"]), "1\n");
}
