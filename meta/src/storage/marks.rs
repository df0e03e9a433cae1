//! Progress marks, which reveal a node that was started from an older copy of its disk.
//!
//! A node counts up whenever it has written something, syncs the counter, and only then shows it to
//! its peers. Each start of the process begins a run with a unique ID, so two processes that start
//! from the same files diverge even if their counters are equal. Peers store the newest mark of
//! each node. The real disk always includes that mark, also after a crash, and an older copy does
//! not.
//!
//! ```text
//! "marks"             -> this node's history, as a `Stamp` with only `history` set
//! "marks/" | node u64 -> the newest `Mark` of a peer
//! ```

use parking_lot::Mutex;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::stall::CallTracker;
use treering_dataplane::base::wire::peer::{Mark, Stamp};
use treering_lsm::{Db, Error, Keyspace, ReadOptions, WriteBatch, WriteOptions};
use treering_replication::base::ids::NodeId;

const HISTORY_KEY: &[u8] = b"marks";
const PEER_PREFIX: &[u8] = b"marks/";
/// The number of runs in a history. A mark that is older than all of them counts as included.
const RUN_COUNT_MAX: usize = 32;
/// A run ID is the start time in Unix milliseconds, followed by this many random bits.
const RUN_RANDOM_BITS: u32 = 20;

/// Returns true if `history`, the last mark of each run in order, includes `mark`.
fn includes(history: &[Mark], mark: &Mark) -> bool {
    match history.iter().find(|last| last.run == mark.run) {
        Some(last) => last.counter >= mark.counter,
        None => history.len() >= RUN_COUNT_MAX && mark.counter < history[0].counter,
    }
}

/// Returns `history` with the next mark of `run`.
fn advanced(history: &[Mark], run: u64) -> Vec<Mark> {
    let counter = history.last().map_or(0, |last| last.counter) + 1;
    let earlier = history.iter().filter(|last| last.run != run).copied();
    let mut history: Vec<Mark> = earlier.chain([Mark { run, counter }]).collect();
    history.split_off(history.len().saturating_sub(RUN_COUNT_MAX))
}

#[derive(Default)]
struct State {
    /// The durable history of this node.
    history: Vec<Mark>,
    /// The newest mark of each peer, and the run that sent it.
    peers: BTreeMap<NodeId, (Mark, u64)>,
    unsaved_peers: BTreeSet<NodeId>,
    /// The database's sequence number if nothing was written after the last save.
    idle_sequence: Option<u64>,
}

/// The marks of this node and of its peers.
pub struct Marks {
    db: Db,
    keyspace: Keyspace,
    /// The ID of this run. It enters the history with the first successful [`Marks::save`].
    pub(crate) run: u64,
    state: Mutex<State>,
    pub(crate) saves: CallTracker,
}

impl Marks {
    pub(crate) fn load(db: Db, keyspace: Keyspace, clock: Clock) -> Result<Marks, String> {
        let corrupt = |error| format!("cannot decode a progress mark: {error}");
        let mut state = State::default();
        let keys = HISTORY_KEY.to_vec()..peer_key(NodeId(u64::MAX));
        let entries = keyspace.range(keys, &ReadOptions::default());
        for entry in entries.map_err(|error| error.to_string())? {
            let (key, value) = entry.map_err(|error| error.to_string())?;
            match key.strip_prefix(PEER_PREFIX).and_then(|id| id.try_into().ok()) {
                Some(id) => {
                    let mark = Mark::decode(&value[..]).map_err(corrupt)?;
                    state.peers.insert(NodeId(u64::from_be_bytes(id)), (mark, mark.run));
                }
                None => state.history = Stamp::decode(&value[..]).map_err(corrupt)?.history,
            }
        }
        let random = getrandom::u64();
        let random = random.map_err(|error| format!("cannot generate a random number: {error}"))?;
        let run = clock.now().wall_ms() << RUN_RANDOM_BITS | random >> (64 - RUN_RANDOM_BITS);
        Ok(Marks { db, keyspace, run, state: Mutex::new(state), saves: CallTracker::default() })
    }

    pub(crate) fn history(&self) -> Vec<Mark> {
        self.state.lock().history.clone()
    }

    /// Returns the newest mark that this node has seen from `node`.
    pub fn of(&self, node: NodeId) -> Option<Mark> {
        self.state.lock().peers.get(&node).map(|(mark, _)| *mark)
    }

    /// Returns true if this node's disk lacks the mark that a peer has `seen` from it.
    pub fn lacks(&self, seen: Option<&Mark>) -> bool {
        seen.is_some_and(|mark| !includes(&self.state.lock().history, mark))
    }

    /// Returns true if the sender's disk lacks progress that this node has seen from it.
    pub fn is_stale(&self, stamp: Option<&Stamp>) -> bool {
        let Some(stamp) = stamp else { return false };
        // The stamps of one process may arrive in any order.
        self.state
            .lock()
            .peers
            .get(&NodeId(stamp.node))
            .is_some_and(|(mark, run)| *run != stamp.run && !includes(&stamp.history, mark))
    }

    /// Remembers the newest mark of `stamp`, if it follows the one that is known.
    pub(crate) fn record(&self, stamp: &Stamp) {
        let (node, Some(newest)) = (NodeId(stamp.node), stamp.history.last()) else { return };
        let mut state = self.state.lock();
        if state
            .peers
            .get(&node)
            .is_none_or(|(known, _)| known != newest && includes(&stamp.history, known))
        {
            state.peers.insert(node, (*newest, stamp.run));
            state.unsaved_peers.insert(node);
        }
    }

    /// Syncs the marks of the peers, and advances this node's mark if the database has changed.
    /// Blocks on fsync, and must not run concurrently with itself.
    ///
    /// After an error, the node keeps showing its last durable mark.
    pub(crate) fn save(&self) -> Result<(), Error> {
        let sequence = self.db.snapshot().sequence();
        let mut state = self.state.lock();
        let is_idle = state.idle_sequence == Some(sequence);
        if is_idle && state.unsaved_peers.is_empty() {
            return Ok(());
        }
        let history =
            if is_idle { state.history.clone() } else { advanced(&state.history, self.run) };
        let stored = Stamp { history, ..Stamp::default() };
        let mut batch = WriteBatch::new();
        batch.put(&self.keyspace, HISTORY_KEY, &stored.encode_to_vec())?;
        let peers = std::mem::take(&mut state.unsaved_peers);
        for node in &peers {
            batch.put(&self.keyspace, &peer_key(*node), &state.peers[node].0.encode_to_vec())?;
        }
        drop(state);
        let written = self.saves.track(|| self.db.write(&batch, &WriteOptions::sync()));
        let mut state = self.state.lock();
        match written {
            Ok(_) => {
                state.history = stored.history;
                // Each entry of the batch takes one sequence number.
                state.idle_sequence = Some(sequence + 1 + peers.len() as u64);
                Ok(())
            }
            Err(error) => {
                state.unsaved_peers.extend(peers);
                Err(error)
            }
        }
    }
}

fn peer_key(node: NodeId) -> Vec<u8> {
    [PEER_PREFIX, &node.0.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_lsm::Options;

    #[test]
    fn copy_never_includes_later_marks_of_the_original() {
        let copy = advanced(&[], 1);
        let original = advanced(&copy, 1);
        let restarted = advanced(&original, 2);
        let busy_copy = (0..10).fold(copy, |history, _| advanced(&history, 3));
        assert!(includes(&restarted, &original[0]));
        assert!(!includes(&busy_copy, &original[0]) && !includes(&busy_copy, &restarted[1]));
    }

    #[test]
    fn peer_that_missed_many_restarts_accepts_the_node() {
        let first = advanced(&[], 1);
        let history = (2..100).fold(first.clone(), |history, run| advanced(&history, run));
        assert_eq!(history.len(), RUN_COUNT_MAX);
        assert!(includes(&history, &first[0]));
    }

    #[test]
    fn mark_advances_only_after_a_write_or_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open(directory.path(), Options::default()).unwrap();
        let load =
            || Marks::load(db.clone(), db.default_keyspace().clone(), Clock::start()).unwrap();
        let saved_counter = |marks: &Marks| {
            marks.save().unwrap();
            marks.history().last().unwrap().counter
        };
        let marks = load();
        assert_eq!(saved_counter(&marks), 1);
        let peer = Stamp { node: 2, run: 7, history: advanced(&[], 7), ..Stamp::default() };
        marks.record(&peer);
        assert_eq!([saved_counter(&marks), saved_counter(&marks)], [1, 1]);
        db.default_keyspace().put(b"oak", b"600").unwrap();
        assert_eq!(saved_counter(&marks), 2);
        let marks = load();
        assert_eq!(saved_counter(&marks), 3);
        assert!(marks.is_stale(Some(&Stamp { run: 8, history: Vec::new(), ..peer })));
    }
}
