//! Cuts the logs of a coordinator and a participant at every point of a transfer between them.

use super::replica::{Result, state_name};
use super::{StoredReplica, Transactions};
use crate::base::ids::{Epoch, KeyspaceId, RangeId, TabletId};
use crate::base::token::Tablets;
use crate::cluster::{Cluster, Command, RAFT, Settings};
use crate::placement::ReplicationFactor;
use crate::quorum::offline::NodeStore;
use crate::raft::consensus::{Entry, Position};
use crate::raft::state::batch::{Batch, BatchBuilder, Effect};
use crate::raft::state::commit::{Access, Address, AttemptId, Commit, Decision, Intent};
use crate::raft::state::layout::{self, Applied, ReplicaState, Slot, StoredGroup};
use crate::raft::state::resident::Resident;
use crate::request::{Version, VersionedValue};
use crate::storage::Key;
use crate::version::{Conflict, OperationId};
use bytes::Bytes;
use treering_lsm::{Db, KeyspaceOptions, Options};

const TABLET: TabletId = TabletId(0);
const RANGE: RangeId = RangeId(0);
const HOME: Address = Address { keyspace: KeyspaceId(1), range: RANGE };
const PARTICIPANT: Address = Address { keyspace: KeyspaceId(2), range: RANGE };
/// Times until which a replica is complete.
const UNKNOWN: u64 = 0;
const LONG_AFTER: u64 = 60_000_000;
const STOPPED: u64 = u64::MAX;

#[derive(Clone, Copy, Debug)]
enum Step {
    Prepare(u64),
    Decide,
    Resolve,
    Forget,
    Abort,
    /// A put of the transaction's key by another client, with this version.
    Overwrite(u64),
}
use Step::{Abort, Decide, Forget, Overwrite, Prepare, Resolve};

/// Encodes a step of a transaction that is prepared at version 10, and commits at 20.
fn encode(step: Step, version: &mut Version) -> Bytes {
    let (mut batch, key) = (BatchBuilder::new(0), Key::new(b"k", b"").unwrap().stored().clone());
    let (operation, epoch) = (OperationId(1), Epoch(1));
    let attempt = AttemptId { started_us: 1, operation, home: HOME, term: 1, epoch, number: 1 };
    match step {
        Prepare(next) | Overwrite(next) => *version = Version(next),
        Decide | Resolve => *version = Version(20),
        Forget | Abort => {}
    }
    let version = *version;
    let value = Some(VersionedValue { value: "v".into(), version, expires: None });
    if matches!(step, Decide | Resolve | Overwrite(_)) {
        batch.write(&key, value.as_ref(), version);
        batch.push(Effect::Unindex { key: &key, expires_ms: 1 });
        let dependent = Key::new(b"k", b"dependent").unwrap();
        batch.write(dependent.stored(), None, version);
    }
    match step {
        Prepare(_) => {
            let keys = vec![Access { key, reads: true, writes: true }];
            batch.set(Slot::INTENTS, &Intent { version, attempt, keys });
        }
        Decide => {
            let commit = Commit { prepared: Version(10), version, writes: vec![(key, value)] };
            batch.set(Slot::DECISIONS, &Decision { attempt, commits: vec![(PARTICIPANT, commit)] });
        }
        Resolve | Abort => batch.push(Effect::Clear { slot: Slot::INTENTS }),
        Forget => batch.push(Effect::Clear { slot: Slot::DECISIONS }),
        Overwrite(_) => {}
    }
    batch.finish(version, &mut Default::default())
}

/// Stores a replica that has applied and truncated the first steps, and only logged the others.
fn store(db: &Db, id: KeyspaceId, (steps, truncated_count): (&[Step], usize)) {
    let [records, state] = [id.to_string(), state_name(id)]
        .map(|name| db.create_keyspace(&name, KeyspaceOptions::default()).unwrap());
    let (mut version, mut applied) = (Version(0), Applied::default());
    for (index, step) in (1..).zip(steps) {
        let (data, position) = (encode(*step, &mut version), Position { term: 1, index });
        if index as usize > truncated_count {
            let mut bytes = Vec::new();
            Entry { position, is_config: false, data }.encode(&mut bytes);
            state.put(&layout::log_key(RANGE, index), &bytes).unwrap();
            continue;
        }
        (applied.position, applied.version) = (position, version);
        for effect in Batch::decode(&data).unwrap().effects() {
            let written = match effect {
                Effect::Put { key, record } => records.put(&key, &record),
                Effect::Set { slot, item } => {
                    let until = Resident::default().note_transaction(version).unwrap();
                    state.put(&layout::slot_key(RANGE, Slot::TRANSACTED_UNTIL), &until).unwrap();
                    state.put(&layout::slot_key(RANGE, slot), &item)
                }
                Effect::Clear { slot } => state.delete(&layout::slot_key(RANGE, slot)),
                _ => continue,
            };
            written.unwrap();
        }
    }
    let replica = ReplicaState { truncated_version: applied.version, ..Default::default() };
    let group = StoredGroup::Replica(replica, Default::default());
    state.put(&layout::group_key(RANGE), &layout::encode_state(&group)).unwrap();
    state.put(&layout::applied_key(RANGE), &layout::encode_state(&applied)).unwrap();
}

/// Returns the version of the key in both tablets, or `None` if the restore would be refused.
fn restore(logs: [(&[Step], usize); 2], time_us: u64) -> Option<[u64; 2]> {
    let (directory, mut cluster) = (tempfile::tempdir().unwrap(), Cluster::default());
    let db = Db::open(directory.path(), Options::default()).unwrap();
    let (ids, tablets) = ([HOME.keyspace, PARTICIPANT.keyspace], Tablets::new(1).unwrap());
    let node = Command::AddNode { weight: 100, datacenter: "d".into(), rack: "r".into() };
    cluster.apply(&node).unwrap();
    for (id, log) in ids.into_iter().zip(logs) {
        let (name, engine) = (format!("k{id}"), RAFT.to_owned());
        let (factor, conflict) = (ReplicationFactor::Total(1), Conflict::Siblings);
        let settings = Settings { name, engine, factor, tablets, conflict, retry_ms: 60_000 };
        cluster.apply(&Command::CreateKeyspace(settings)).unwrap();
        store(&db, id, log);
    }
    let node = NodeStore::new(db, "node".to_owned());
    let open = |id| StoredReplica::open(&node, id, TABLET).unwrap().unwrap();
    let found = Transactions::compare(&cluster, |_| tablets, |id, _| Ok(Some((open(id), time_us))))
        .unwrap();
    assert_eq!(found.may_be_divided(ids[0]), found.may_be_divided(ids[1]), "{logs:?}");
    let read = |id| {
        let (mut replica, mut version) = (open(id), 0);
        found.complete(&mut replica);
        let visit = |_, value: VersionedValue| {
            version = value.version.0;
            Result::Ok(())
        };
        replica.read(tablets, visit).unwrap();
        version
    };
    (!found.may_be_divided(ids[0])).then(|| ids.map(read))
}

#[test]
fn every_cut_of_a_transaction_is_completed_or_refused() {
    // The length of a log, and how much of it is truncated.
    let cuts = || (0..=2).flat_map(|length| (0..=length).map(move |start| (length, start)));
    for ((home, home_start), (other, start)) in cuts().flat_map(|a| cuts().map(move |b| (a, b))) {
        let logs =
            [(&[Decide, Forget][..home], home_start), (&[Prepare(10), Resolve][..other], start)];
        let whole = match (home, other) {
            (0, 0 | 1) => Some([0, 0]),
            (1.., 1..) => Some([20, 20]),
            _ => None,
        };
        let (restored, is_truncated) = (restore(logs, UNKNOWN), home_start + start > 0);
        assert!(restored == whole || is_truncated && restored.is_none(), "{logs:?}: {restored:?}");
        if whole.is_some() && (home, other) != (2, 1) {
            assert_eq!(restore(logs, STOPPED), whole, "{logs:?}");
        }
    }
}

#[test]
fn decision_applies_only_to_its_own_intent() {
    let late = [Prepare(10), Resolve, Overwrite(30), Prepare(40)];
    assert_eq!(restore([(&[Decide], 0), (&late, 0)], UNKNOWN), Some([20, 30]));
    let aborted = [Prepare(10), Abort, Overwrite(30)];
    assert_eq!(restore([(&[], 0), (&aborted, 0)], UNKNOWN), Some([0, 30]));
    // A deposed leader has logged a decision that was never committed.
    assert_eq!(restore([(&[Decide], 0), (&aborted, 0)], UNKNOWN), None);
}

#[test]
fn truncated_logs_are_accepted_if_they_cannot_hide_a_cut() {
    assert_eq!(restore([(&[Overwrite(30)], 1), (&[], 0)], UNKNOWN), Some([30, 0]));
    let idle = [(&[Decide, Forget, Overwrite(30)][..], 3), (&[Prepare(10), Resolve][..], 2)];
    assert_eq!([UNKNOWN, LONG_AFTER].map(|it| restore(idle, it)), [None, Some([30, 20])]);
    let busy = [(&[Decide, Forget, Overwrite(LONG_AFTER)][..], 3), idle[1]];
    assert_eq!(restore(busy, LONG_AFTER), Some([LONG_AFTER, 20]));
    let open = [(&[Overwrite(30)][..], 1), (&[Prepare(10)][..], 1)];
    assert_eq!([LONG_AFTER, STOPPED].map(|it| restore(open, it)), [None, Some([30, 0])]);
}
