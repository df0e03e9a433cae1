//! Hints: what a replica has missed, noted by the one that coordinated the write.
//!
//! A hint is a key and no value: what is delivered is the newest record, however often the key was
//! written meanwhile. Hints are bounded by bytes a node; beyond that only the tablet is noted,
//! which is then brought up to date by an exchange. Neither ever fails a client's write. A hint
//! that is lost (its node dies before it has noted it) is made up for by the next round of
//! anti-entropy.

use super::asking::{self, Topic};
use super::exchange::Party;
use super::message::{Joined, Message, Records};
use super::saved::{self, Missed};
use super::{Purpose, Quorum};
use crate::base::ids::{NodeId, TabletId};
use crate::engine::EngineContext;
use crate::store::{Call, Change, Reply, StoreError, Table};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Most bytes of hints for one node.
const HINT_BYTES_MAX: usize = 64 << 20;
/// Hints that are delivered together.
const PAGE_BYTES: usize = 16 << 10;
/// Bytes of records that are sent together, but for the last one.
const MESSAGE_BYTES: usize = 1 << 20;
/// Records that are read for the first delivery. After it their size is known.
const KEY_COUNT: usize = 16;
/// After a delivery that failed.
const RETRY_US: u64 = 1_000_000;

/// Hints that are delivered together: the keys under which they are noted, and the keys of the
/// records.
#[derive(Debug)]
pub(super) struct Page {
    hints: Vec<Bytes>,
    keys: Vec<Bytes>,
}

#[derive(Debug)]
struct Backlog {
    /// Noted since the start, less what was delivered.
    bytes: usize,
    is_busy: bool,
    next_us: u64,
    /// Noted again while the older ones were under way: these must not be removed with them.
    renewed: BTreeSet<Bytes>,
    /// So many records are read for the next delivery.
    key_count: usize,
}

impl Default for Backlog {
    fn default() -> Backlog {
        let (bytes, next_us, renewed) = (0, 0, BTreeSet::new());
        Backlog { bytes, is_busy: false, next_us, renewed, key_count: KEY_COUNT }
    }
}

#[derive(Debug, Default)]
pub(super) struct Hints {
    backlogs: BTreeMap<NodeId, Backlog>,
}

impl Quorum {
    pub(super) fn note_missed<'a>(
        &mut self,
        scope: &mut EngineContext<'_>,
        node: NodeId,
        tablet: TabletId,
        keys: impl Iterator<Item = &'a Bytes>,
    ) {
        let backlog = self.hints.backlogs.entry(node).or_default();
        let mut changes = Vec::new();
        for key in keys {
            let missed = match backlog.bytes < HINT_BYTES_MAX {
                true => Missed::Key(key.clone()),
                false => Missed::Tablet,
            };
            let hint = saved::hint(scope.id, node, tablet, &missed);
            backlog.bytes += hint.len();
            if backlog.is_busy {
                backlog.renewed.insert(hint.clone());
            }
            changes.push(Change::Put(Table::System, hint, Bytes::new()));
            self.counts.hints_noted += 1;
        }
        self.ask_store(scope, Purpose::Nobody, Call::Write { changes, is_synced: false });
    }

    /// At the start: for whom are there hints?
    pub(super) fn load_hinted(
        &mut self,
        scope: &mut EngineContext<'_>,
        reply: Result<Reply, StoreError>,
    ) {
        let Ok(Reply::Page { entries, is_last }) = reply else {
            return self.unread.push(Purpose::HintedNodes);
        };
        let node = entries.last().and_then(|(key, _)| saved::read_hint(key)).map(|hint| hint.0);
        if let Some(node) = node {
            self.hints.backlogs.entry(node).or_default();
            let behind = saved::hints_for(scope.id, node).end;
            if let Some(start) = behind.filter(|_| !is_last) {
                let span = crate::store::Span { start, end: saved::hints(scope.id).end };
                let call = Call::Scan(Table::System, span, 0);
                return self.ask_store(scope, Purpose::HintedNodes, call);
            }
        }
        self.load_ended(scope);
    }

    pub(super) fn sweep_hints(&mut self, scope: &mut EngineContext<'_>) {
        let now = scope.now.steady_us;
        // Also of nodes that have left the cluster: theirs can go.
        let due = self.hints.backlogs.iter_mut().filter(|(node, backlog)| {
            let can_end = scope.is_reachable(**node) || scope.cluster.node(**node).is_none();
            !backlog.is_busy && backlog.next_us <= now && can_end
        });
        let due: Vec<NodeId> = due
            .map(|(node, backlog)| {
                backlog.is_busy = true;
                *node
            })
            .collect();
        for node in due {
            let span = saved::hints_for(scope.id, node);
            self.ask_store(
                scope,
                Purpose::Hints(node),
                Call::Scan(Table::System, span, PAGE_BYTES),
            );
        }
    }

    pub(super) fn hints_found(
        &mut self,
        scope: &mut EngineContext<'_>,
        node: NodeId,
        reply: Result<Reply, StoreError>,
    ) {
        let Ok(Reply::Page { entries, .. }) = reply else {
            return self.hints_failed(scope, node);
        };
        if entries.is_empty() {
            let backlog = self.hints.backlogs.get(&node);
            // What was noted since the store was asked is still to come.
            match backlog.is_some_and(|backlog| !backlog.renewed.is_empty()) {
                true => self.hints_done(node),
                false => drop(self.hints.backlogs.remove(&node)),
            }
            return;
        }
        // A tablet that has gone elsewhere took along what was missed of it; here there is nothing
        // to compare with, and nothing to be brought.
        let is_held = |tablet| {
            let members = scope.members(tablet);
            members.contains(node) && members.contains(scope.node)
        };
        let (mut page, mut idle) = (Page { hints: Vec::new(), keys: Vec::new() }, Vec::new());
        for (hint, _) in entries {
            match saved::read_hint(&hint) {
                Some((_, tablet, missed)) if is_held(tablet) => match missed {
                    Missed::Key(key) => {
                        page.keys.push(key);
                        page.hints.push(hint);
                    }
                    // By itself, and first.
                    Missed::Tablet => {
                        return self.begin_exchange(scope, tablet, node, Party::Hint(hint));
                    }
                },
                _ => idle.push(hint),
            }
        }
        if !idle.is_empty() {
            self.remove_hints(scope, node, idle);
        }
        if page.keys.is_empty() {
            return self.hints_done(node);
        }
        let key_count = self.hints.backlogs.get(&node).map_or(KEY_COUNT, |it| it.key_count);
        page.keys.truncate(key_count);
        page.hints.truncate(key_count);
        let call = Call::Read(Table::Records(scope.id), page.keys.clone().into());
        self.ask_store(scope, Purpose::HintedRecords(node, page), call);
    }

    pub(super) fn deliver_hints(
        &mut self,
        scope: &mut EngineContext<'_>,
        node: NodeId,
        mut page: Page,
        reply: Result<Reply, StoreError>,
    ) {
        let Ok(Reply::Values(mut values)) = reply else { return self.hints_failed(scope, node) };
        let length = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        let bytes: usize = values.iter().map(length).sum();
        if let Some(backlog) = self.hints.backlogs.get_mut(&node) {
            // As many of this size as fit, but no leap: the next ones may be larger.
            let fitting = values.len() * MESSAGE_BYTES / bytes.max(1);
            backlog.key_count = fitting.clamp(1, 4 * values.len().max(1));
        }
        let mut sent_bytes = 0;
        let count = values.iter().take_while(|value| {
            let is_room = sent_bytes < MESSAGE_BYTES;
            sent_bytes += length(value);
            is_room
        });
        let count = count.count();
        values.truncate(count);
        page.hints.truncate(count);
        let found = page.keys.into_iter().zip(values);
        let records: Records = found.filter_map(|(key, value)| Some((key, value?))).collect();
        let message =
            |id| Message::Replicate { id, records, is_synced: true, floor: None, is_blind: false };
        self.ask(scope, node, Topic::Hints(node, page.hints), message);
    }

    pub(super) fn hints_answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        node: NodeId,
        hints: Vec<Bytes>,
        reply: Option<asking::Reply>,
    ) {
        match reply {
            Some(asking::Reply::Joined(Joined::Yes { .. })) => {
                self.counts.hints_delivered += hints.len() as u64;
                self.remove_hints(scope, node, hints);
                self.hints_done(node);
            }
            _ => self.hints_failed(scope, node),
        }
    }

    /// An exchange has made up for everything that a tablet had missed there, or has failed.
    pub(super) fn hinted_tablet_done(
        &mut self,
        scope: &mut EngineContext<'_>,
        node: NodeId,
        hint: Bytes,
        is_equal: bool,
    ) {
        if is_equal {
            self.remove_hints(scope, node, vec![hint]);
            self.hints_done(node);
        } else {
            self.hints_failed(scope, node);
        }
    }

    fn remove_hints(&mut self, scope: &mut EngineContext<'_>, node: NodeId, mut hints: Vec<Bytes>) {
        if let Some(backlog) = self.hints.backlogs.get_mut(&node) {
            hints.retain(|hint| !backlog.renewed.contains(hint));
            let bytes: usize = hints.iter().map(Bytes::len).sum();
            backlog.bytes = backlog.bytes.saturating_sub(bytes);
        }
        let changes = hints.into_iter().map(|hint| Change::Delete(Table::System, hint)).collect();
        self.ask_store(scope, Purpose::Nobody, Call::Write { changes, is_synced: false });
    }

    fn hints_done(&mut self, node: NodeId) {
        if let Some(backlog) = self.hints.backlogs.get_mut(&node) {
            backlog.is_busy = false;
            backlog.renewed.clear();
        }
    }

    fn hints_failed(&mut self, scope: &EngineContext<'_>, node: NodeId) {
        self.hints_done(node);
        if let Some(backlog) = self.hints.backlogs.get_mut(&node) {
            backlog.next_us = scope.now.steady_us + RETRY_US;
        }
    }
}
