//! The tablets of a raft keyspace. They discard every change that no hold retains.

use super::chance::{below, count, fires};
use super::keyspace::{PAGE_COUNT, bounds};
use crate::base::entry::{Entry, position};
use crate::base::span::Span;
use crate::cluster::{Bounds, ChangePage, Hold, ScanPage};
use crate::{ErrorKind, Result};
use prost::Message;
use std::collections::BTreeMap;
use treering_client::unstable::{tablet_of, token_of};

#[derive(Clone, Default)]
pub(super) struct Tablet {
    entries: BTreeMap<Vec<u8>, Entry>,
    /// The writes of committed transactions that have a version but no position yet.
    intents: Vec<(u64, Entry)>,
    /// The versions and the changes by their positions, after `discarded` and up to `latest`.
    changes: BTreeMap<u64, (u64, Entry)>,
    discarded: u64,
    latest: u64,
    /// The largest version in `entries`.
    version: u64,
    /// New versions and positions exceed this.
    clock: u64,
    /// The released position and the end of each hold.
    holds: BTreeMap<u64, (u64, u64)>,
}

fn is_in(span: &Span, entry: &Entry) -> bool {
    (span.first_token()..=span.last_token()).contains(&token_of(&entry.key))
}

impl Tablet {
    fn apply(&mut self, version: u64, entry: Entry) {
        self.clock = version.max(self.clock + 1);
        (self.latest, self.version) = (self.clock, self.version.max(version));
        self.entries.insert(position(&entry), entry.clone());
        self.changes.insert(self.latest, (version, entry));
    }

    fn resolve(&mut self, is_needed: impl Fn(&mut (u64, Entry)) -> bool) {
        for (version, entry) in Vec::from_iter(self.intents.extract_if(.., is_needed)) {
            count("change behind a later version", (version < self.version).into());
            self.apply(version, entry);
        }
    }

    fn trim(&mut self, now_ms: u64) {
        self.holds.retain(|_, (_, end_ms)| now_ms < *end_ms);
        self.discarded = self.holds.values().map(|hold| hold.0).min().unwrap_or(self.latest);
        self.changes = self.changes.split_off(&(self.discarded + 1));
    }

    /// Returns the part with the keys in `span`.
    fn part(&self, span: &Span) -> Tablet {
        let mut part = self.clone();
        part.entries.retain(|_, entry| is_in(span, entry));
        part.changes.retain(|_, (_, entry)| is_in(span, entry));
        part
    }

    fn bounds(&mut self, close: u64, hold: Hold, now_ms: u64) -> Bounds {
        self.trim(now_ms);
        self.clock = self.clock.max(close);
        self.resolve(|intent| intent.0 <= close);
        let known = self.holds.entry(hold.id).or_insert((self.latest, 0));
        *known = (known.0.max(hold.released.min(self.latest)), now_ms + u64::from(hold.ttl_ms));
        let held = self.changes.range(known.0 + 1..);
        let held_bytes = held.map(|(_, change)| change.1.encoded_len() as u64).sum();
        self.trim(now_ms);
        Bounds { latest: self.latest, held_bytes }
    }

    pub(super) fn changes(&self, span: &Span, after: u64) -> Result<ChangePage> {
        count("gap", (after < self.discarded).into());
        if after < self.discarded {
            return Err(ErrorKind::Gap.with_message("the changes were discarded"));
        }
        let limit = if fires("lagging raft replica", 50) { 0 } else { PAGE_COUNT };
        let page = self.changes.range(after + 1..).take(limit);
        let position = match page.clone().count() < limit {
            true => self.latest,
            false => page.clone().last().map_or(after, |it| *it.0),
        };
        let changes = page.map(|it| it.1.clone()).filter(|it| is_in(span, &it.1)).collect();
        Ok(ChangePage { changes, position })
    }

    pub(super) fn scan(&mut self, span: &Span) -> ScanPage {
        self.resolve(|_| true);
        let mut records = self.entries.range(bounds(span));
        let page = records.by_ref().take(PAGE_COUNT).map(|it| it.1.clone());
        let entries = page.filter(|entry| !entry.values.is_empty()).collect();
        let next = records.next().map(|it| it.0.clone().into());
        ScanPage { entries, next, version: self.version }
    }
}

#[derive(Clone)]
pub(crate) struct Raft {
    tablets: Vec<Tablet>,
    /// Every version of each entry, oldest first.
    history: BTreeMap<Vec<u8>, Vec<(u64, Entry)>>,
}

impl Raft {
    pub(super) fn new(count: u32) -> Raft {
        Raft { tablets: vec![Tablet::default(); count as usize], history: BTreeMap::new() }
    }

    pub(super) fn tablet(&mut self, token: u64) -> &mut Tablet {
        let index = tablet_of(token, self.tablets.len());
        &mut self.tablets[index]
    }

    /// Divides the groups, each of which has served several of the `count` tablets so far.
    pub(super) fn split(&mut self, count: u32) {
        if self.tablets.len() < count as usize {
            self.tablets.iter_mut().for_each(|tablet| tablet.resolve(|_| true));
            let spans = (0..count).map(|index| Span::tablet(index, count));
            self.tablets = spans.map(|it| self.tablet(it.first_token()).part(&it)).collect();
        }
    }

    /// A request for a part of a group releases nothing, and gets its share of the held size.
    pub(super) fn bounds(&mut self, span: &Span, close: u64, hold: Hold, now_ms: u64) -> Bounds {
        let tablet_count = 1 << (span.last_token() - span.first_token()).leading_zeros();
        let part_count = tablet_count / self.tablets.len() as u64;
        count("hold on a part of a group", (part_count > 1).into());
        let hold = if part_count > 1 { Hold { released: 0, ..hold } } else { hold };
        let bounds = self.tablet(span.first_token()).bounds(close, hold, now_ms);
        Bounds { held_bytes: bounds.held_bytes / part_count, ..bounds }
    }

    pub(crate) fn has_hold(&self, id: u64) -> bool {
        self.tablets.iter().any(|tablet| tablet.holds.contains_key(&id))
    }

    /// Writes the entries at one version. Several entries form a transaction.
    pub(super) fn write(&mut self, entries: Vec<Entry>, now_ms: u64) {
        let ahead_ms = if fires("fast clock", 10) { below(300) } else { 0 };
        let (mut version, is_transaction) = ((now_ms + ahead_ms) * 1000, entries.len() > 1);
        for entry in &entries {
            let tablet = self.tablet(token_of(&entry.key));
            tablet.resolve(|intent| intent.1.key == entry.key);
            version = version.max(tablet.clock + 1);
        }
        for entry in entries {
            self.history.entry(position(&entry)).or_default().push((version, entry.clone()));
            let tablet = self.tablet(token_of(&entry.key));
            match is_transaction {
                true => tablet.intents.push((version, entry)),
                false => tablet.apply(version, entry),
            }
            tablet.trim(now_ms);
        }
    }

    pub(super) fn at(&self, time_ms: u64) -> Vec<Entry> {
        let histories = self.history.values();
        let last = histories.filter_map(|all| all.iter().rfind(|it| it.0 <= time_ms * 1000));
        last.filter(|it| !it.1.values.is_empty()).map(|it| it.1.clone()).collect()
    }
}
