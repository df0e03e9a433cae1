//! Serves watches from the applied log, and change streams from the retained changes. A request
//! that is up to date waits here until one of its keys changes.

use super::links;
use super::retention::Retention;
use crate::base::planted::{Bug, planted};
use crate::raft::consensus::{Consensus, Position};
use crate::raft::io::{Call, Io, Purpose};
use crate::raft::requests::reads;
use crate::raft::split::layers::Stack;
use crate::raft::state::batch::Batch;
use crate::raft::state::layout::{Applied, changes_span, decode_entries, log_span};
use crate::raft::state::resident::Resident;
use crate::request::{
    ChangesRequest, FeedChange, FeedPage, FeedRequest, LogHint, Response, Version,
};
use crate::storage::{PageLimits, StoreError};
use bytes::Bytes;

/// The most [links] in a page.
const LINK_COUNT_MAX: u32 = 512;

/// The changes that a replica has applied and retained.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retained<'a> {
    pub(super) consensus: &'a Consensus,
    pub(super) retention: &'a Retention,
    pub(super) resident: &'a Resident,
    pub(super) stack: Stack<'a>,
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

pub(super) fn request(call: &Call) -> &FeedRequest {
    call.request.feed().expect("only requests for changes are watchers")
}

fn hint_at(Position { term, index }: Position) -> LogHint {
    LogHint { term, index }
}

fn respond(io: &mut Io<'_, '_>, call: Call, page: FeedPage) {
    let response = request(&call).response(page);
    io.respond(call, response);
}

fn empty_page(position: Version, hint: LogHint) -> FeedPage {
    FeedPage { changes: Vec::new(), position, latest: position, hint }
}

impl Watchers {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn submit(&mut self, io: &mut Io<'_, '_>, history: Retained<'_>, call: Call) {
        let ChangesRequest { after, hint, wait_ms, .. } = request(&call).poll;
        let Some(after) = after else {
            let Applied { position, version, .. } = *history.visible;
            return respond(io, call, empty_page(version, hint_at(position)));
        };
        let end_us = io.now_us() + 1000 * u64::from(wait_ms);
        self.serve(io, history, Watcher { call, after, hint, is_touched: false, end_us });
    }

    fn serve(&mut self, io: &mut Io<'_, '_>, history: Retained<'_>, watcher: Watcher) {
        let Watcher { after, hint: LogHint { term, index }, .. } = watcher;
        let Retained { consensus, visible, resident, .. } = history;
        let FeedRequest { is_stream, is_probe, .. } = *request(&watcher.call);
        let latest = visible.version;
        let oldest = match is_stream {
            true => resident.stream.since.unwrap_or(latest),
            false => history.truncated_version,
        };
        let gap = resident.history.gap(after).max((after < oldest).then_some(oldest));
        if let Some(oldest) = gap.filter(|_| !planted(Bug::RaftWatchGapIgnored)) {
            return io.respond(watcher.call, Response::Gap { oldest });
        }
        if after >= visible.version {
            let (hint, is_touched) = (hint_at(visible.position), history.is_applying);
            return self.waiting.push(Watcher { hint, is_touched, ..watcher });
        }
        if is_stream && is_probe {
            let page = FeedPage { latest, ..empty_page(after, watcher.hint) };
            return respond(io, watcher.call, page);
        }
        let is_hint_valid =
            index < visible.position.index && consensus.contains(Position { term, index });
        let known = history.retention.index_before(after).max(consensus.base().index);
        let known = if is_hint_valid { known.max(index) } else { known };
        let span = match is_stream {
            true => changes_span(io.range, after, latest),
            false => log_span(io.range, known + 1, visible.position.index + 1),
        };
        let bytes = PageLimits::bytes(io.shared.limits.rounded_page_bytes());
        // Other consumers keep polling the same blocks, so the store should cache those.
        let is_bulk = is_stream && resident.stream.has_only_holds();
        let count_max = if is_bulk { LINK_COUNT_MAX } else { PageLimits::SHORT_COUNT_MAX };
        let limits = PageLimits { count_max, is_bulk, ..bytes };
        let purpose = Purpose::Changes(watcher.call, (after, latest));
        match is_stream {
            true => links::scan(io, history.stack, purpose, span, limits),
            false => history.stack.scan(io, purpose, span, limits),
        }
    }

    /// Records that an entry that is being applied changes `key`.
    pub(super) fn note_change(&mut self, key: &[u8]) {
        for watcher in &mut self.waiting {
            watcher.is_touched |= request(&watcher.call).poll.span.contains(key);
        }
    }

    /// Records that an entry that is being applied may invalidate the position of any watcher.
    pub(super) fn note_break(&mut self) {
        self.waiting.iter_mut().for_each(|watcher| watcher.is_touched = true);
    }

    /// Continues the watchers after the applied entries have become visible.
    pub(super) fn on_applied(&mut self, io: &mut Io<'_, '_>, history: Retained<'_>) {
        let touched: Vec<Watcher> = self.waiting.extract_if(.., |it| it.is_touched).collect();
        for watcher in &mut self.waiting {
            watcher.after = watcher.after.max(history.visible.version);
            watcher.hint = hint_at(history.visible.position);
        }
        touched.into_iter().for_each(|watcher| self.serve(io, history, watcher));
    }

    /// Responds to the watchers whose wait ends by `until_us`.
    pub(super) fn release(&mut self, io: &mut Io<'_, '_>, until_us: u64) {
        for Watcher { call, after, hint, .. } in
            self.waiting.extract_if(.., |it| it.end_us <= until_us)
        {
            respond(io, call, empty_page(after, hint));
        }
    }

    /// Returns all calls to their callers, because the log no longer continues theirs.
    pub(super) fn abandon(&mut self, io: &mut Io<'_, '_>) {
        self.waiting.drain(..).for_each(|watcher| io.decline(watcher.call.caller));
    }
}

/// Responds with the changes in a page of the store, or fails the call and returns the error.
pub(super) fn on_read(
    io: &mut Io<'_, '_>,
    call: Call,
    range: (Version, Version),
    page: Result<(Vec<(Bytes, Bytes)>, bool), StoreError>,
) -> Result<(), StoreError> {
    match page.and_then(|page| decode_page(&call, range, page).ok_or(StoreError::Corruption)) {
        Ok(page) => respond(io, call, page),
        Err(error) => {
            reads::fail(io, call, error);
            return Err(error);
        }
    }
    Ok(())
}

/// Returns the changes that `call` requests, or `None` if the stored entries are malformed.
fn decode_page(
    call: &Call,
    (after, latest): (Version, Version),
    (stored, is_last): (Vec<(Bytes, Bytes)>, bool),
) -> Option<FeedPage> {
    let (request, mut page) = (request(call), empty_page(after, LogHint::default()));
    let batches: Vec<Bytes> = if request.is_stream {
        page.position = if is_last { latest } else { after };
        stored.into_iter().map(|(_, batch)| batch).collect()
    } else {
        let entries = decode_entries(&stored)?;
        page.hint = hint_at(entries.last()?.position);
        let batches = entries.into_iter().filter(|it| !it.is_config && !it.data.is_empty());
        batches.map(|entry| entry.data).collect()
    };
    let prefix = if request.is_stream { &request.prefix[..] } else { &[] };
    for batch in &batches {
        let batch = Batch::decode(batch)?;
        page.position = page.position.max(batch.version);
        let add = |it: FeedChange| {
            if it.position > after && it.key().partition().is_some_and(|it| it.starts_with(prefix))
            {
                page.changes.push(FeedChange { old: it.old.filter(|_| request.is_stream), ..it });
            }
        };
        batch.for_each_change(|key| request.poll.span.contains(key), add)?;
    }
    Some(FeedPage { latest, ..page })
}
