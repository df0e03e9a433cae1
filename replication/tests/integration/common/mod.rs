//! Shared helpers for building requests and unpacking responses in [`TestCluster`] tests.

pub(crate) use treering_replication::sim::TestCluster;

use treering_replication::base::ids::NodeId;
use treering_replication::cluster::Command;
use treering_replication::node::Input;
use treering_replication::placement::NodeSpec;
use treering_replication::protocol::{Engine, Now, Output};
use treering_replication::raft::{Raft, RaftLimits};
use treering_replication::request::{
    Entry, Level, Page, Read, ReadTarget, Request, RequestError, Response, Write,
};
use treering_replication::storage::Key;

pub(crate) fn key(partition: &str, sort: &str) -> Key {
    Key::new(partition.as_bytes(), sort.as_bytes()).unwrap()
}

/// Returns an entry without a causal context or TTL. A `value` of `None` deletes the key.
pub(crate) fn entry(key: &Key, value: Option<&'static str>) -> Entry {
    let value = value.map(|value| value.as_bytes().into());
    Entry { key: key.clone(), value, seen: None, expires: None }
}

pub(crate) fn write(entries: Vec<Entry>, level: Level, is_synced: bool) -> Request {
    let mut write = Write::new(entries, level);
    write.is_synced = is_synced;
    write.into()
}

pub(crate) fn read(target: ReadTarget, level: Level) -> Request {
    Read::new(target, level).into()
}

/// Returns the result of an engine factory for [`TestCluster::new`].
pub(crate) fn raft_with(limits: RaftLimits) -> Option<Box<dyn Engine + Send>> {
    Some(Box::new(Raft::with_limits(limits)))
}

/// Passes `inputs` to a node as one burst, and returns its outputs without performing them.
pub(crate) fn process(
    mini: &mut TestCluster,
    node: NodeId,
    inputs: impl IntoIterator<Item = Input>,
) -> Vec<Output> {
    let now = Now { steady_us: mini.now_us, wall_us: mini.wall_ms(node) * 1000 };
    mini.nodes.get_mut(&node).unwrap().0.process(now, inputs).drain().collect()
}

/// Sets the weight of a node. Tablets start to move to or from it as time advances.
pub(crate) fn set_weight(mini: &mut TestCluster, node: u64, weight: u32) {
    let current = mini.cluster.node(NodeId(node)).unwrap().clone();
    mini.command(&Command::ChangeNode(NodeSpec { weight, ..current }));
    mini.broadcast_state();
}

/// Returns the page of a read response. Panics on any other response.
pub(crate) fn page(response: Response) -> Page {
    let Response::Read(page) = response else { panic!("expected a read result, got {response:?}") };
    page
}

/// Returns the latest value of each entry as text.
pub(crate) fn values(page: &Page) -> Vec<Option<&str>> {
    let latest = page.entries.iter().map(|entry| entry.values.first());
    latest.map(|value| value.map(|value| std::str::from_utf8(&value.value).unwrap())).collect()
}

/// Returns the message of an invalid-request error. Panics on any other response.
pub(crate) fn invalid_message(response: Response) -> String {
    match response {
        Response::Error(RequestError::Invalid { detail }) => detail,
        response => panic!("expected an invalid-request error, got {response:?}"),
    }
}

/// Checks that `scenario` panics with the text `failure` if the planted `bug` is enabled. A bug
/// affects its whole process, so the calling test, which `filter` selects, runs again in a child.
#[cfg(planted)]
pub(crate) fn assert_catches((bug, filter): (&str, &str), scenario: fn(), failure: &str) {
    const VARIABLE: &str = "TREERING_PLANTED";
    if std::env::var_os(VARIABLE).is_some_and(|name| name == bug) {
        assert!(treering_replication::base::planted::wake(Some(bug)));
        return scenario();
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let output = child
        .args([filter, "--include-ignored", "--nocapture"])
        .env(VARIABLE, bug)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains(failure), "{output:?}");
}
