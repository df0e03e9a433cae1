//! Serves the requests of watches from the applied log. A request that is up to date waits here
//! until one of its keys changes.

use super::retention::Retention;
use crate::base::planted::{Bug, planted};
use crate::raft::batch::{Batch, Effect};
use crate::raft::consensus::{Consensus, Entry, Position};
use crate::raft::io::{Call, Io, Purpose};
use crate::raft::layout::{Applied, decode_record, log_span, split_key};
use crate::request::{ChangePage, ChangesRequest, KeyChange, LogHint, Request, Response, Version};
use crate::storage::{Key, PageLimits, StoreRequest};
use bytes::Bytes;

/// The part of a replica's log that is applied and retained.
#[derive(Clone, Copy, Debug)]
pub(super) struct History<'a> {
    pub(super) consensus: &'a Consensus,
    pub(super) retention: &'a Retention,
    pub(super) truncated_version: Version,
    pub(super) visible: &'a Applied,
    /// Later entries are being applied, and have already passed [`Watchers::note_change`].
    pub(super) is_applying: bool,
}

#[derive(Debug)]
struct Watcher {
    call: Call,
    /// Its keys have no changes between its request's version and this one.
    after: Version,
    hint: LogHint,
    is_touched: bool,
    end_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct Watchers {
    waiting: Vec<Watcher>,
}

fn request(call: &Call) -> &ChangesRequest {
    match &*call.request {
        Request::Changes(request) => request,
        _ => unreachable!("only requests for changes are watchers"),
    }
}

fn hint_at(Position { term, index }: Position) -> LogHint {
    LogHint { term, index }
}

fn respond_empty(io: &mut Io<'_, '_>, call: Call, version: Version, hint: LogHint) {
    io.respond(call, Response::Changes(ChangePage { changes: Vec::new(), version, hint }));
}

impl Watchers {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn submit(&mut self, io: &mut Io<'_, '_>, history: History<'_>, call: Call) {
        let ChangesRequest { after, hint, wait_ms, .. } = *request(&call);
        let Some(after) = after else {
            let Applied { position, version, .. } = *history.visible;
            return respond_empty(io, call, version, hint_at(position));
        };
        let end_us = io.now_us() + 1000 * u64::from(wait_ms);
        self.serve(io, history, Watcher { call, after, hint, is_touched: false, end_us });
    }

    fn serve(&mut self, io: &mut Io<'_, '_>, history: History<'_>, watcher: Watcher) {
        let Watcher { after, hint: LogHint { term, index }, .. } = watcher;
        let History { consensus, visible, truncated_version: oldest, .. } = history;
        if after < oldest && !planted(Bug::RaftWatchGapIgnored) {
            return io.respond(watcher.call, Response::Gap { oldest });
        }
        if after >= visible.version {
            let (hint, is_touched) = (hint_at(visible.position), history.is_applying);
            return self.waiting.push(Watcher { hint, is_touched, ..watcher });
        }
        let is_hint_valid =
            index < visible.position.index && consensus.contains(Position { term, index });
        let known = history.retention.index_before(after).max(consensus.base().index);
        let known = if is_hint_valid { known.max(index) } else { known };
        let span = log_span(io.tablet, known + 1, visible.position.index + 1);
        // The released store interface can combine a count limit only with a power of 2.
        let bytes = PageLimits::bytes(1 << io.shared.limits.page_bytes.max(1).ilog2());
        let limits = PageLimits { count_max: PageLimits::SHORT_COUNT_MAX, ..bytes };
        let scan = StoreRequest::Scan(io.state(), span, limits);
        io.store(Purpose::Changes(watcher.call, after), scan);
    }

    /// Records that an entry that is being applied changes `key`.
    pub(super) fn note_change(&mut self, key: &[u8]) {
        for watcher in &mut self.waiting {
            watcher.is_touched |= request(&watcher.call).span.contains(key);
        }
    }

    /// Continues the watchers after the applied entries have become visible.
    pub(super) fn on_applied(&mut self, io: &mut Io<'_, '_>, history: History<'_>) {
        let touched: Vec<Watcher> = self.waiting.extract_if(.., |it| it.is_touched).collect();
        for watcher in &mut self.waiting {
            watcher.after = watcher.after.max(history.visible.version);
            watcher.hint = hint_at(history.visible.position);
        }
        touched.into_iter().for_each(|watcher| self.serve(io, history, watcher));
    }

    /// Responds to the watchers that have waited long enough.
    pub(super) fn tick(&mut self, io: &mut Io<'_, '_>) {
        let now_us = io.now_us();
        for Watcher { call, after, hint, .. } in
            self.waiting.extract_if(.., |it| it.end_us <= now_us)
        {
            respond_empty(io, call, after, hint);
        }
    }

    /// Returns all calls to their callers, because the log no longer continues theirs.
    pub(super) fn abandon(&mut self, io: &mut Io<'_, '_>) {
        self.waiting.drain(..).for_each(|watcher| io.decline(watcher.call.caller));
    }
}

/// Decodes the result of a scan of the log. Returns `None` if an entry is malformed or missing.
pub(crate) fn decode_entries(stored: &[(Bytes, Bytes)]) -> Option<Vec<Entry>> {
    let entries = stored.iter().map(|(key, entry)| Entry::decode(split_key(key)?.0, entry));
    let entries: Vec<Entry> = entries.collect::<Option<_>>()?;
    let follows = |pair: &[Entry]| pair[0].position.index + 1 == pair[1].position.index;
    entries.windows(2).all(follows).then_some(entries)
}

/// Returns the changes of `entries` that `call` requests. Returns `None` if a batch is malformed.
pub(super) fn changes(call: &Call, after: Version, entries: &[Entry]) -> Option<ChangePage> {
    let hint = hint_at(entries.last()?.position);
    let mut page = ChangePage { changes: Vec::new(), version: after, hint };
    for entry in entries.iter().filter(|entry| !entry.is_config && !entry.data.is_empty()) {
        let batch = Batch::decode(&entry.data)?;
        page.version = page.version.max(batch.version);
        for effect in batch.effects() {
            let (key, version, value, expires) = match effect {
                Effect::Put { key, record } => {
                    let record = decode_record(record)?;
                    (key, record.version, Some(record.value), record.expires)
                }
                Effect::Delete { key, version } => (key, version, None, None),
                Effect::Receipt { .. } | Effect::Unindex { .. } => continue,
            };
            if version > after && request(call).span.contains(&key) {
                let key = Key::from_stored(key).ok()?;
                page.changes.push(KeyChange { key, version, value, expires });
            }
        }
    }
    Some(page)
}
