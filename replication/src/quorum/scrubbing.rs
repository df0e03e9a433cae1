//! Reads what nobody asks for, so that damage is found while others still have what was lost.
//!
//! A page at a time, tablet after tablet, round and round. Damage is then dealt with as anywhere
//! else (`recovery`).

use super::{Purpose, Quorum};
use crate::base::ids::TabletId;
use crate::engine::EngineContext;
use crate::store::{Call, Reply, Span, StoreError, Table};

/// Records that are read at a time.
const PAGE_BYTES: usize = 256 << 10;
/// Pause between two pages: 1 MiB a second, a terabyte in twelve days.
const PAUSE_US: u64 = 250_000;

#[derive(Debug, Default)]
pub(super) struct Scrub {
    tablet: u32,
    /// What is left of the tablet; `None` before its beginning.
    rest: Option<Span>,
    is_busy: bool,
    next_us: u64,
}

impl Quorum {
    pub(super) fn sweep_scrub(&mut self, scope: &mut EngineContext<'_>) {
        if self.scrub.is_busy || self.scrub.next_us > scope.now.steady_us {
            return;
        }
        self.scrub.next_us = scope.now.steady_us + PAUSE_US;
        let tablets = scope.keyspace().settings().tablets;
        let own = |id: u32| scope.members(TabletId(id)).contains(scope.node);
        if self.scrub.rest.is_none() {
            let next =
                (1..=tablets.count()).map(|step| (self.scrub.tablet + step) % tablets.count());
            let Some(next) = next.into_iter().find(|id| own(*id)) else { return };
            self.scrub.tablet = next;
        }
        let tablet = TabletId(self.scrub.tablet);
        let rest = self.scrub.rest.clone().unwrap_or_else(|| Span::tablet(tablets, tablet));
        self.scrub.rest = Some(rest.clone());
        self.scrub.is_busy = true;
        let call = Call::Scan(Table::Records(scope.id), rest, PAGE_BYTES);
        self.ask_store(scope, Purpose::Scrub(tablet), call);
    }

    pub(super) fn scrubbed(&mut self, reply: Result<Reply, StoreError>) {
        self.scrub.is_busy = false;
        let rest = self.scrub.rest.take();
        if let Ok(Reply::Page { entries, is_last: false }) = reply {
            self.scrub.rest = rest.zip(entries.last()).map(|(rest, (key, _))| rest.after(key));
        }
    }
}
