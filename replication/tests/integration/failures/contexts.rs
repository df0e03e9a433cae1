//! Causal contexts, timestamps and read repair: which values a write replaces.
//!
//! The tests drive a `TestCluster`. The last argument of `write` is `is_synced`. `held` collects
//! the messages sent over links that are down. The field `seen` is the causal context.

use super::helpers::{all_values, gauge, get, put, receipt};
use crate::common::{TestCluster, entry, key, page, read, values, write};
use treering_replication::base::ids::NodeId;
use treering_replication::base::time::Timestamp;
use treering_replication::cluster::Settings;
use treering_replication::node::builtin_engine;
use treering_replication::request::{Entry, Level, ReadTarget, Request, Response, Write};
use treering_replication::storage::Key;
use treering_replication::version::{CausalContext, Conflict, Dot};

#[test]
fn write_replaces_values_that_its_coordinator_missed() {
    // A client overwrites or deletes its own write through a second coordinator. That coordinator
    // has not received the first write, and its clock is behind.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    mini.clock_offsets_ms.insert(NodeId(3), -3_600_000);
    let tree_key = key("tree", "");
    let write = |value, causal_context, after| {
        let entry = Entry { seen: causal_context, ..entry(&tree_key, value) };
        let mut write = Write::new(vec![entry], Level::Quorum);
        write.after = after;
        write
    };
    mini.cut = [(NodeId(1), NodeId(3))].into();
    let old = receipt(mini.execute(1, keyspace, write(Some("old"), None, Timestamp(0))));
    mini.cut.clear();
    let new = receipt(mini.execute(3, keyspace, write(Some("new"), None, old.time)));
    assert_eq!(all_values(mini.execute(2, keyspace, get(&tree_key, Level::All))), ["new"]);

    // The receipt's context covers the replaced values, so passing it back must not resurrect them.
    mini.cut = [(NodeId(3), NodeId(1))].into();
    let newer = write(Some("newer"), new.seen.into_iter().next(), new.time);
    let newer = receipt(mini.execute(3, keyspace, newer));
    mini.cut.clear();
    receipt(mini.execute(1, keyspace, write(None, None, newer.time)));
    assert_eq!(all_values(mini.execute(2, keyspace, get(&tree_key, Level::All))), [""; 0]);
}

#[test]
fn receipt_context_does_not_cover_unread_siblings() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    let mut put = |value, causal_context| {
        let entry = Entry { seen: Some(causal_context), ..entry(&tree_key, Some(value)) };
        let response = mini.execute(1, keyspace, write(vec![entry], Level::Quorum, true));
        receipt(response).seen.remove(0)
    };
    put("of another client", CausalContext::EMPTY);
    let causal_context = put("first", CausalContext::EMPTY);
    let causal_context = put("second", causal_context);
    put("third", causal_context);
    let result = all_values(mini.execute(2, keyspace, get(&tree_key, Level::All)));
    assert_eq!(result, ["of another client", "third"]);
}

#[test]
fn multi_key_read_of_equal_replicas_triggers_no_read_repair() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let mut keys: Vec<Key> = (0..20).map(|number| key("tree", &format!("{number:02}"))).collect();
    let entries = keys.iter().map(|key| entry(key, Some("oak"))).collect();
    receipt(mini.execute(1, keyspace, write(entries, Level::All, true)));
    keys.reverse();
    let result =
        page(mini.execute(2, keyspace, read(ReadTarget::Keys(keys.clone().into()), Level::All)));
    assert_eq!(values(&result), [Some("oak"); 20]);
    assert!(result.entries.iter().map(|result| &result.key).eq(&keys));
    assert_eq!(gauge(&mini, "read repairs"), 0);
}

#[test]
fn merged_siblings_above_the_limit_can_be_read_and_replaced() {
    // Each isolated replica accepts the maximum number of siblings, so the merged record exceeds
    // the limit.
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    for (one, other) in [(1, 2), (2, 3), (3, 1)] {
        mini.partition(&[one], &[other]);
    }
    for node in 1..=3 {
        for _ in 0..100 {
            let entry = Entry { seen: Some(CausalContext::EMPTY), ..entry(&tree_key, Some("oak")) };
            receipt(mini.execute(node, keyspace, write(vec![entry], Level::ONE, true)));
        }
    }
    mini.cut.clear();
    mini.held.clear();
    mini.advance_time(20_000_000);
    let result = page(mini.execute(1, keyspace, get(&tree_key, Level::All))).entries.remove(0);
    assert_eq!(result.values.len(), 300);
    let entry = Entry { seen: Some(result.seen), ..entry(&tree_key, Some("elm")) };
    receipt(mini.execute(2, keyspace, write(vec![entry], Level::All, true)));
    assert_eq!(all_values(mini.execute(3, keyspace, get(&tree_key, Level::All))), ["elm"]);
}

#[test]
fn forged_context_does_not_hide_later_writes() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 1);
    let tree_key = key("tree", "");
    let mut causal_context =
        receipt(mini.execute(1, keyspace, put(&tree_key, "oak", Level::All))).seen.remove(0);
    let dots: Vec<Dot> = causal_context.context.last_dots().collect();
    dots.iter().for_each(|dot| causal_context.context.add(Dot { counter: 1 << 60, ..*dot }));
    for node in [2, 1] {
        let entry =
            Entry { seen: Some(causal_context.clone()), ..entry(&tree_key, Some("forged")) };
        mini.execute(node, keyspace, write(vec![entry], Level::All, true));
    }
    for value in ["elm", "ash"] {
        while !matches!(
            mini.execute(1, keyspace, put(&tree_key, value, Level::All)),
            Response::Written(_)
        ) {
            mini.advance_time(50_000);
        }
        for node in 1..=3 {
            let result = all_values(mini.execute(node, keyspace, get(&tree_key, Level::All)));
            assert_eq!(result, [value], "n{node}");
        }
    }
}

#[test]
fn client_cannot_set_the_write_timestamp() {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let conflict = Conflict::LastWriterWins;
    let keyspace = mini.create_with(Settings { conflict, ..TestCluster::settings("quorum", 3, 1) });
    let tree_key = key("tree", "");
    let Request::Write(mut first) = put(&tree_key, "oak", Level::Quorum) else { unreachable!() };
    first.deferred_at = Some(Timestamp(u64::MAX));
    mini.execute(3, keyspace, first);
    receipt(mini.execute(1, keyspace, put(&tree_key, "elm", Level::Quorum)));
    assert_eq!(all_values(mini.execute(2, keyspace, get(&tree_key, Level::Quorum))), ["elm"]);
}
