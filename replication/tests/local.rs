//! Tests of the `local` replication engine, which keeps a separate, unreplicated map on each node.
#![allow(clippy::unwrap_used, reason = "test code")]

mod common;

use common::{MiniCluster, entry, invalid, key, page, read, values, write};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::Command;
use treering_replication::engine::{Answer, Entry, Level, Refusal, VALUE_BYTES_MAX, What};
use treering_replication::node::make_engine;
use treering_replication::placement::Node;
use treering_replication::store::{Call, Key, Reply, Span, Store, StoreError};
use treering_replication::version::Seen;

fn local(node_count: u64) -> (MiniCluster, KeyspaceId) {
    let mut mini = MiniCluster::new(make_engine, node_count);
    let keyspace = mini.create("local", 1, 4);
    (mini, keyspace)
}

fn put(
    mini: &mut MiniCluster,
    keyspace: KeyspaceId,
    key: &Key,
    value: &'static str,
    is_synced: bool,
) {
    let request = write(vec![entry(key, Some(value))], Level::ONE, is_synced);
    let answer = mini.ask(1, keyspace, request);
    let Answer::Written(receipt) = answer else { panic!("{answer:?}") };
    assert_eq!(receipt.replica_count, 1);
}

fn get(mini: &mut MiniCluster, node: u64, keyspace: KeyspaceId, key: &Key) -> Option<String> {
    let what = What::Keys(vec![key.clone()]);
    let page = page(mini.ask(node, keyspace, read(what, Level::ONE)));
    assert_eq!(&page.entries[0].key, key);
    values(&page)[0].map(str::to_owned)
}

#[test]
fn what_was_put_is_there_until_it_is_deleted_and_on_no_other_node() {
    let (mut mini, keyspace) = local(2);
    let (tree, ring) = (key("tree", ""), key("ring", ""));
    put(&mut mini, keyspace, &tree, "oak", false);
    put(&mut mini, keyspace, &tree, "elm", false);
    assert_eq!(get(&mut mini, 1, keyspace, &tree).as_deref(), Some("elm"), "the last write wins");
    assert_eq!(get(&mut mini, 1, keyspace, &ring), None);
    mini.pass_time(10_000_000);
    assert_eq!(get(&mut mini, 2, keyspace, &tree), None, "the write must not reach another node");
    mini.ask(1, keyspace, write(vec![entry(&tree, None)], Level::ONE, false));
    assert_eq!(get(&mut mini, 1, keyspace, &tree), None);
}

#[test]
fn pages_of_a_scan_miss_nothing_and_repeat_nothing() {
    let (mut mini, keyspace) = local(1);
    let sorts: Vec<String> = (0..100).map(|number| format!("{number:03}")).collect();
    let entries = sorts.iter().map(|sort| entry(&key("tree", sort), Some("oak"))).collect();
    mini.ask(1, keyspace, write(entries, Level::ONE, false));
    put(&mut mini, keyspace, &key("tre", "e"), "of another partition", false);
    put(&mut mini, keyspace, &key("treee", ""), "of another partition", false);
    for bytes_max in [0, 1, 100, 333, 1 << 20] {
        let mut span = Span::partition(b"tree");
        let (mut found, mut pages) = (Vec::new(), 0);
        loop {
            let what = What::Span { span: span.clone(), bytes_max };
            let page = page(mini.ask(1, keyspace, read(what, Level::ONE)));
            assert!(values(&page).iter().all(|value| *value == Some("oak")));
            found.extend(page.entries.into_iter().map(|found| found.key));
            pages += 1;
            let Some(next) = page.next else { break };
            span.start = next;
        }
        let expected: Vec<Key> = sorts.iter().map(|sort| key("tree", sort)).collect();
        assert_eq!(found, expected, "in pages of {bytes_max} bytes");
        let page_count_expected = match bytes_max {
            0 | 1 => 100..=100,
            1_048_576 => 1..=1,
            _ => 2..=99,
        };
        assert!(page_count_expected.contains(&pages), "{pages} pages of {bytes_max} bytes");
    }
}

#[test]
fn what_it_lacks_is_refused_and_nothing_is_written() {
    let (mut mini, keyspace) = local(2);
    let tree = key("tree", "");
    let plain = || entry(&tree, Some("oak"));
    let with_context = Entry { seen: Some(Seen::NOTHING), ..plain() };
    let with_end = Entry { expires: Some(u64::MAX), ..plain() };
    for (entry, level, missing) in [
        (plain(), Level::Linearizable, "linearizable"),
        (plain(), Level::LocalQuorum, "datacenter-aware"),
        (plain(), Level::EachQuorum, "datacenter-aware"),
        (plain(), Level::TWO, "has only 1"),
        (with_context, Level::ONE, "contexts"),
        (with_end, Level::ONE, "does not support TTLs"),
    ] {
        let refused = invalid(mini.ask(1, keyspace, write(vec![entry], level, false)));
        assert!(refused.contains("\"local\"") && refused.contains(missing), "{refused}");
    }
    for level in [Level::Linearizable, Level::LocalQuorum, Level::EachQuorum, Level::TWO] {
        let what = What::Keys(vec![tree.clone()]);
        let refused = invalid(mini.ask(1, keyspace, read(what, level)));
        assert!(refused.contains("\"local\""), "{refused}");
    }
    assert_eq!(get(&mut mini, 1, keyspace, &tree), None);
}

#[test]
fn a_node_can_leave_though_there_is_nothing_to_copy() {
    // A tablet move must not wait forever for a report that the copy is complete.
    let (mut mini, keyspace) = local(3);
    for node in [1, 2].map(NodeId) {
        mini.command(&Command::ChangeNode(Node::new(node, 0, "east", "a")));
        mini.tell_all();
        mini.pass_time(5_000_000);
        assert!(!mini.cluster.is_moving(), "{:?}", mini.cluster);
        mini.command(&Command::RemoveNode { node, is_dead: false });
    }
    assert!(mini.cluster.keyspace(keyspace).unwrap().is_held_by(NodeId(3)));
}

#[test]
fn a_receipt_counts_the_one_replica_and_its_device() {
    let (mut mini, keyspace) = local(1);
    for is_synced in [false, true] {
        let request = write(vec![entry(&key("tree", ""), Some("oak"))], Level::ONE, is_synced);
        let answer = mini.ask(1, keyspace, request);
        let Answer::Written(receipt) = answer else { panic!("{answer:?}") };
        let counts = (receipt.replica_count, receipt.rack_count, receipt.synced_count);
        assert_eq!(counts, (1, 1, u8::from(is_synced)));
    }
}

/// A store that fails every call.
struct Broken;

impl Store for Broken {
    fn carry_out(&self, _: &Call) -> Result<Reply, StoreError> {
        Err(StoreError::Failed)
    }
}

#[test]
fn a_write_that_may_come_to_light_again_is_not_said_to_be_lost() {
    let (mut mini, keyspace) = local(1);
    mini.nodes.get_mut(&NodeId(1)).unwrap().1 = Box::new(Broken);
    let request = || write(vec![entry(&key("tree", ""), Some("oak"))], Level::ONE, false);
    let answer = mini.ask(1, keyspace, request());
    assert!(matches!(answer, Answer::Refused(Refusal::Unknown { .. })), "{answer:?}");
    let answer = mini.ask(1, keyspace, read(What::Keys(vec![key("tree", "")]), Level::ONE));
    assert!(matches!(answer, Answer::Refused(Refusal::StoreFailed { .. })), "{answer:?}");
}

#[test]
fn a_write_beyond_the_limits_is_refused_as_everywhere() {
    let (mut mini, keyspace) = local(1);
    let put = |partition| entry(&key(partition, ""), Some("oak"));
    let large = Entry::put(&key("tree", ""), vec![0; VALUE_BYTES_MAX + 1]);
    for (entries, limit) in [
        (vec![], "without entries"),
        (vec![put("tree"), put("ring")], "one partition"),
        (vec![put("tree"), put("tree")], "twice"),
        (vec![large], "bytes; the limit is"),
    ] {
        let refused = invalid(mini.ask(1, keyspace, write(entries, Level::ONE, false)));
        assert!(refused.contains(limit), "{refused}");
    }
}

#[test]
fn a_node_that_comes_back_alone_still_has_keyspace_and_data() {
    // A process crash loses no writes, synced or not. With no peers, the node must recover its
    // keyspaces from its own store.
    let (mut mini, keyspace) = local(1);
    let tree = key("tree", "");
    put(&mut mini, keyspace, &tree, "oak", false);
    mini.stop(NodeId(1), false, 0);
    mini.start(NodeId(1));
    assert_eq!(get(&mut mini, 1, keyspace, &tree).as_deref(), Some("oak"));
}

#[test]
fn a_loss_of_power_takes_only_what_was_not_synced_and_that_from_its_end() {
    let mut kept_counts = std::collections::BTreeSet::new();
    for chance in 0..40 {
        let (mut mini, keyspace) = local(1);
        let keys: Vec<Key> = (0..6).map(|number| key(&format!("tree {number}"), "")).collect();
        for (number, key) in keys.iter().enumerate() {
            put(&mut mini, keyspace, key, "oak", number == 2);
        }
        mini.stop(NodeId(1), true, chance);
        mini.start(NodeId(1));
        let kept = keys.iter().map(|key| get(&mut mini, 1, keyspace, key).is_some());
        let kept: Vec<bool> = kept.collect();
        let count = kept.iter().take_while(|is_kept| **is_kept).count();
        assert!(count >= 3, "seed {chance}: the synced third write and all earlier writes must survive");
        assert!(!kept[count..].contains(&true), "seed {chance}: {kept:?}");
        kept_counts.insert(count);
    }
    assert_eq!(kept_counts, (3..=6).collect(), "every possible number of surviving writes must occur");
}
