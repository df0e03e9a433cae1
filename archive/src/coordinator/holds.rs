//! Makes the tablets retain the changes that are not archived yet, within a limit.
//!
//! Each *round* renews the holds and closes the present. It does not need the target.

use super::context::{Context, POLL_INTERVAL};
use super::errors::Source;
use crate::base::error::{ErrorKind, Result};
use crate::base::span::{Span, fit_lowest, widen};
use crate::base::time::{AHEAD_MS_MAX, SETBACK_MS_MAX, version_of};
use crate::cluster::{Bounds, Hold, Host, Record};
use crate::format::catalog::Catalog;
use crate::format::definition::Definition;
use crate::format::shift::{time_of, version_at};
use futures_util::{StreamExt, stream};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

const HOLD_MS: u32 = 3_600_000;
/// The number of requests in flight for one keyspace, and for all.
const DEPTH: usize = 32;
const TOTAL_DEPTH: usize = 256;

/// The result of a round in one keyspace.
#[derive(Default)]
pub(super) struct Survey {
    /// The version that was closed, or its time if the keyspace is shifted.
    pub(super) closed: u64,
    /// The position of each tablet that has responded.
    pub(super) latest: Vec<Option<u64>>,
}

#[derive(Default)]
struct Held {
    surveys: watch::Sender<Rc<Survey>>,
    /// The positions in the current catalog.
    committed: Vec<u64>,
    bytes: u64,
    is_round_due: bool,
}

impl Held {
    /// Returns whether the last survey has found changes that are not committed.
    fn is_behind(&self) -> bool {
        let latest = widen(&self.surveys.borrow().latest, self.committed.len());
        let committed = widen(&self.committed, latest.len());
        latest.into_iter().enumerate().any(|(tablet, it)| committed.get(tablet).copied() < it)
    }
}

pub(super) struct Holds {
    id: u64,
    /// The rounds of all keyspaces count from this time, so that they share their commits.
    started: Instant,
    requests: Semaphore,
    keyspaces: RefCell<BTreeMap<u32, Held>>,
}

impl Holds {
    pub(super) fn new(id: u64) -> Holds {
        let requests = Semaphore::new(TOTAL_DEPTH);
        Holds { id, started: Instant::now(), requests, keyspaces: RefCell::default() }
    }

    fn with<T>(&self, keyspace: u32, access: impl FnOnce(&mut Held) -> T) -> T {
        access(self.keyspaces.borrow_mut().entry(keyspace).or_default())
    }

    pub(super) fn backlog_bytes(&self) -> u64 {
        self.keyspaces.borrow().values().map(|held| held.bytes).sum()
    }

    /// Returns a receiver of the later surveys, and starts a round.
    pub(super) fn subscribe(&self, keyspace: u32) -> watch::Receiver<Rc<Survey>> {
        self.hurry(keyspace);
        self.with(keyspace, |held| held.surveys.subscribe())
    }

    /// Starts a round early.
    pub(super) fn hurry(&self, keyspace: u32) {
        self.with(keyspace, |held| held.is_round_due = true);
    }

    /// Lets the next round release the changes that `catalog` has.
    pub(super) fn on_commit(&self, catalog: &Catalog) {
        for (id, keyspace) in &catalog.keyspaces {
            if let Some(chain) = &keyspace.open {
                self.with(*id, |held| held.committed.clone_from(&chain.positions));
            }
        }
    }

    pub(super) async fn run(&self, context: &Context<'_>) {
        let forget = |all: &BTreeMap<u32, Definition>| {
            self.keyspaces.borrow_mut().retain(|id, _| all.contains_key(id));
        };
        match context.for_each_keyspace(forget, |id, it| self.keep(context, id, it)).await {}
    }

    async fn keep(&self, context: &Context<'_>, keyspace: u32, definition: Definition) {
        let round = || self.started.elapsed().as_millis() / context.settings.round().as_millis();
        let host = context.host;
        while definition.is_raft() {
            let (number, now_ms) = (round(), host.now_ms());
            self.with(keyspace, |held| held.is_round_due = false);
            if let Err(error) = self.survey(context, keyspace, &definition, now_ms).await {
                let error = error.in_context(format!("keyspace {:?}", definition.name));
                context.errors.set(Source::Hold(keyspace), &error);
                context.pause().await;
                continue;
            }
            context.errors.clear(Source::Hold(keyspace));
            while round() == number
                && !(now_ms + 1..=host.now_ms()).contains(&host.record().flush_ms)
                && !self.with(keyspace, |held| held.is_round_due)
            {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the positions to release. The log finds the gap if they are not committed.
    fn released(&self, context: &Context<'_>, keyspace: u32, name: &str) -> Vec<u64> {
        if !self.has_excess(context, keyspace) {
            return self.with(keyspace, |held| held.committed.clone());
        }
        let error = ErrorKind::Gap.with_message(format!(
            "changes of keyspace {name:?} were dropped before their upload, because they exceeded \
             --backlog; its window has a hole until a new base is complete"
        ));
        context.errors.set(Source::Backlog(keyspace), &error);
        let survey = self.with(keyspace, |held| Rc::clone(&held.surveys.borrow()));
        survey.latest.iter().map(|position| position.unwrap_or(0)).collect()
    }

    /// Returns whether the backlog exceeds its limit, and this keyspace must drop its part: it has
    /// more than an equal share, and has not been committed since its survey.
    fn has_excess(&self, context: &Context<'_>, keyspace: u32) -> bool {
        let limit =
            context.settings.backlog_bytes.unwrap_or_else(|| context.host.backlog_bytes_max());
        let count = self.keyspaces.borrow().values().filter(|held| held.bytes > 0).count() as u64;
        self.backlog_bytes() > limit
            && self.with(keyspace, |held| held.bytes > limit / count && held.is_behind())
    }

    async fn survey(
        &self,
        context: &Context<'_>,
        keyspace: u32,
        Definition { name, tablets, .. }: &Definition,
        now_ms: u64,
    ) -> Result<()> {
        let (host, closed, shift) = (context.host, version_of(now_ms), context.shift(keyspace));
        // A new shift restarts the coordinator.
        if shift.is_some_and(|it| it.has_ended(closed)) {
            let end = |it: &mut Record| _ = it.shift.take_if(|it| it.0.has_ended(closed));
            return context.update(None, end).await;
        }
        let (released, count) = (self.released(context, keyspace, name), *tablets);
        let released = fit_lowest(&released, count as usize);
        let requests = stream::iter(0..count).map(async |tablet| {
            let _permit = self.requests.acquire().await;
            let released = released.get(tablet as usize).copied().unwrap_or(0);
            let hold = Hold { id: self.id, ttl_ms: HOLD_MS, released };
            host.bounds(keyspace, &Span::tablet(tablet, count), version_at(shift, closed), hold)
                .await
        });
        let results: Vec<Result<Bounds>> = requests.buffered(DEPTH).collect().await;
        let latest = Vec::from_iter(results.iter().map(|it| Some(it.as_ref().ok()?.latest)));
        let newest = latest.iter().flatten().max().copied().unwrap_or(0);
        let now_ms = host.now_ms();
        let ahead_ms = (time_of(shift, newest) / 1000).saturating_sub(now_ms);
        if ahead_ms > SETBACK_MS_MAX && host.can_shift() {
            tracing::warn!(keyspace = name, ahead_ms, "the archive shifts versions to the time");
            let add = |it: &mut Record| it.add_shifted(keyspace, newest, version_of(now_ms));
            return context.update(None, add).await;
        }
        self.with(keyspace, |held| {
            held.bytes = results.iter().flatten().map(|bounds| bounds.held_bytes).sum();
            held.surveys.send_replace(Rc::new(Survey { closed, latest }));
        });
        results.into_iter().try_for_each(|result| result.map(drop))?;
        match ahead_ms {
            0..=AHEAD_MS_MAX => Ok(()),
            _ => Err(ErrorKind::Unavailable.with_message(format!(
                "its versions are {} s ahead of the cluster time, because the clocks were; writes \
                 become restorable that much later{}",
                ahead_ms / 1000,
                if ahead_ms > SETBACK_MS_MAX {
                    ", or after `treering upgrade finalize`"
                } else {
                    ""
                }
            ))),
        }
    }
}

/// Ends a hold in every tablet, and returns whether all have responded.
pub(super) async fn release(host: &dyn Host, id: u64) -> bool {
    let keyspaces = host.keyspaces().into_iter().filter(|(_, definition)| definition.is_raft());
    let spans = keyspaces.flat_map(|(keyspace, Definition { tablets, .. })| {
        (0..tablets).map(move |tablet| (keyspace, Span::tablet(tablet, tablets)))
    });
    let hold = Hold { id, ttl_ms: 0, released: 0 };
    let requests = stream::iter(spans)
        .map(async |(keyspace, span)| host.bounds(keyspace, &span, 0, hold).await);
    requests.buffer_unordered(DEPTH).fold(true, async |all, result| all && result.is_ok()).await
}
