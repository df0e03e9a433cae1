//! The confirmation of linearizable reads for many groups at once.

use super::fixture::{Fixture, SECOND_US, oak};
use crate::common::{TestCluster, key, page, process, values};
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::RAFT;
use treering_replication::node::{Input, builtin_engine};
use treering_replication::protocol::{Output, RequestId};
use treering_replication::request::{Level, Read, Request};
use treering_replication::storage::Key;

fn read(key: Key) -> Request {
    Read::keys(vec![key], Level::Linearizable).into()
}

#[test]
fn reads_of_many_groups_share_one_message_per_peer() {
    let mut it = Fixture::with(TestCluster::new(builtin_engine, 3), RAFT, 3, 16);
    [2, 3].into_iter().for_each(|node| it.set_impaired(node, true));
    it.wait_until(|it| it.gauge_on(1, "raft leaders") == 16);
    it.mini.advance_time(SECOND_US);
    let (leader, keyspace) = (NodeId(1), it.keyspace);
    let ids = || (1000..1064).map(RequestId);
    let requests =
        ids().map(|id| Input::Request { id, keyspace, request: read(key(&id.0.to_string(), "")) });
    let mut outputs = process(&mut it.mini, leader, requests);
    assert_eq!(outputs.len(), 2, "{outputs:?}");

    // One follower completes the majority, without any time passing.
    let Output::Send { to, message } = outputs.remove(0) else { panic!("expected a message") };
    let count = it.mini.message_count;
    it.mini.deliver(leader, to, message);
    assert_eq!(it.mini.message_count, count + 1);
    for id in ids() {
        assert_eq!(values(&page(it.mini.take_response(id).unwrap())), [None]);
    }
}

#[test]
fn follower_ignores_the_claim_of_a_deposed_leader() {
    let mut it = Fixture::new(3);
    let leader = it.replicas()[0];
    it.mini.sent = Some(Vec::new());
    it.get(leader, &oak());
    let (from, to, claim) = it.mini.sent.take().unwrap().remove(0);
    let count_responses = |it: &mut Fixture| {
        let count = it.mini.message_count;
        it.mini.deliver(from, to, claim.clone());
        it.mini.message_count - count
    };
    assert_eq!(count_responses(&mut it), 1);
    it.isolate(&[leader]);
    it.mini.cut.clear();
    assert_eq!(count_responses(&mut it), 0);
}

#[test]
fn heartbeats_replace_lost_claims() {
    let mut it = Fixture::new(3);
    let leader = it.replicas()[0];
    it.put(leader, &oak(), "leaf").unwrap();
    it.mini.partition(&[leader], &it.others(&[leader]));
    let (id, start_us) = (it.mini.submit(leader, it.keyspace, read(oak())), it.mini.now_us);
    assert_eq!(it.mini.take_response(id), None);
    it.mini.cut.clear();
    assert_eq!(values(&page(it.mini.wait(id))), [Some("leaf")]);
    assert!(it.mini.now_us - start_us <= 200_000);
}
