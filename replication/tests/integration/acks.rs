//! The acknowledgements of the quorum writes that complete with one sync.

use crate::common::{TestCluster, entry, key, process, write};
use bytes::Bytes;
use treering_replication::base::ids::NodeId;
use treering_replication::node::{Input, builtin_engine};
use treering_replication::protocol::{Output, RequestId};
use treering_replication::request::{Level, Response};
use treering_replication::storage::{StoreError, StoreRequest};

const REPLICA: NodeId = NodeId(3);

/// Starts a write at `ALL` on each of `coordinators`. Returns their ids, and the messages that
/// `REPLICA` has yet to receive.
fn start_writes(coordinators: &[u64]) -> (TestCluster, Vec<RequestId>, Vec<Input>) {
    let mut mini = TestCluster::new(builtin_engine, 3);
    let keyspace = mini.create("quorum", 3, 4);
    mini.advance_time(1_000_000);
    mini.partition(&[1, 2], &[REPLICA.0]);
    let submit = |(number, node): (usize, &u64)| {
        let entries = vec![entry(&key(&number.to_string(), ""), Some("leaf"))];
        mini.submit(*node, keyspace, write(entries, Level::All, true))
    };
    let ids = coordinators.iter().enumerate().map(submit).collect();
    mini.cut.clear();
    let burst = mini.held.drain(..).map(|(from, _, message)| Input::Message { from, message });
    let burst = burst.collect();
    (mini, ids, burst)
}

/// Runs `REPLICA` in bursts until it is idle, and returns the messages that it has sent.
fn receive(mini: &mut TestCluster, mut burst: Vec<Input>, can_sync: bool) -> Vec<(NodeId, Bytes)> {
    let mut sent = Vec::new();
    while !burst.is_empty() {
        for output in process(mini, REPLICA, std::mem::take(&mut burst)) {
            match output {
                Output::Store { ticket, request } => {
                    let result = match request {
                        StoreRequest::Write { is_synced: true, .. } if !can_sync => {
                            Err(StoreError::Failed)
                        }
                        request => mini.nodes[&REPLICA].1.execute(&request),
                    };
                    burst.push(Input::Stored { ticket, result });
                }
                Output::Send { to, message } => sent.push((to, message)),
                output => panic!("unexpected {output:?}"),
            }
        }
    }
    sent
}

#[test]
fn writes_of_one_sync_share_a_message_for_each_coordinator() {
    let (mut mini, ids, burst) = start_writes(&[1, 2, 1, 2, 1, 2]);
    let sent = receive(&mut mini, burst, true);
    assert_eq!(sent.len(), 2, "{sent:?}");
    for (first, (to, message)) in sent.into_iter().enumerate() {
        let ids = ids[first..].iter().step_by(2);
        assert!(ids.clone().all(|id| mini.take_response(*id).is_none()));
        mini.deliver(REPLICA, to, message);
        for id in ids {
            let Some(Response::Written(receipt)) = mini.take_response(*id) else {
                panic!("{id:?}")
            };
            assert_eq!(receipt.synced_count, 3);
        }
    }
}

#[test]
fn failed_sync_fails_each_of_its_writes() {
    let (mut mini, ids, burst) = start_writes(&[1, 1, 1]);
    for (to, message) in receive(&mut mini, burst, false) {
        mini.deliver(REPLICA, to, message);
    }
    assert!(ids.iter().all(|id| matches!(mini.take_response(*id), Some(Response::Error(_)))));
}

#[test]
fn coordinator_that_has_not_reported_batches_gets_single_acknowledgements() {
    let (mut mini, _, burst) = start_writes(&[1, 1, 1]);
    mini.partition(&[1, 2], &[REPLICA.0]);
    mini.stop(REPLICA, false, 0);
    mini.start(REPLICA);
    assert_eq!(receive(&mut mini, burst, true).len(), 3);
}
