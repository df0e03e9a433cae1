//! The 3 replicas of a quorum keyspace.

use super::chance::{below, count, fires};
use super::keyspace::{PAGE_COUNT, bounds};
use crate::Window;
use crate::base::entry::{Entry, position};
use crate::base::random_id;
use crate::base::span::Span;
use crate::cluster::{Digests, ScanPage};
use std::collections::BTreeMap;

#[derive(Clone)]
struct Write {
    entry: Entry,
    digest: u64,
    time_ms: u64,
    has_majority: bool,
}

#[derive(Clone, Default)]
struct Register {
    /// Each write supersedes the earlier ones, or includes their values as siblings.
    writes: Vec<Write>,
    /// The index of the write that each replica has.
    replicas: [Option<usize>; 3],
}

#[derive(Clone, Default)]
pub(crate) struct Quorum {
    registers: BTreeMap<Vec<u8>, Register>,
    /// The keyspace has 16 leaves, doubled this many times.
    pub(crate) extra_leaf_bits: u32,
    /// The number of those doublings that each replica has yet to apply.
    pub(crate) pending_leaf_bits: [u32; 3],
    /// A write that arrives just before the next scan.
    pub(crate) racing: Option<Entry>,
}

impl Quorum {
    pub(super) fn write(&mut self, mut entry: Entry, time_ms: u64) {
        let Register { writes, replicas } = self.registers.entry(position(&entry)).or_default();
        if let Some(last) = writes.last().filter(|_| fires("sibling", 5)) {
            entry.values.extend(last.entry.values.clone());
        }
        let (has_majority, first) = (!fires("minority write", 8), below(3) as usize);
        let copy_count =
            if has_majority { 3 - usize::from(fires("lagging replica", 3)) } else { 1 };
        (first..first + copy_count).for_each(|replica| replicas[replica % 3] = Some(writes.len()));
        writes.push(Write { entry, digest: random_id(), time_ms, has_majority });
    }

    /// Brings the replicas up to date, and purges the tombstones.
    pub(crate) fn repair(&mut self) {
        for Register { writes, replicas } in self.registers.values_mut() {
            let Some(&index) = replicas.iter().flatten().max() else { continue };
            let is_deleted = writes[index].entry.values.is_empty();
            count("purged tombstone", is_deleted.into());
            replicas.fill((!is_deleted).then_some(index));
        }
    }

    /// Reads from 2 replicas, and repairs them.
    pub(super) fn scan(&mut self, span: &Span, [one, other]: [usize; 2], now_ms: u64) -> ScanPage {
        if let Some(entry) = self.racing.take() {
            self.write(entry, now_ms);
        }
        let (mut page, mut records) = (ScanPage::default(), self.registers.range_mut(bounds(span)));
        for (key, Register { writes, replicas }) in records.by_ref().take(PAGE_COUNT) {
            let newest = replicas[one].max(replicas[other]);
            (replicas[one], replicas[other]) = (newest, newest);
            let entry = newest.map(|index| &writes[index].entry).filter(|it| !it.values.is_empty());
            // Contexts differ between reads, and must not make an entry seem changed.
            let context = random_id().to_string().into();
            page.entries.extend(entry.map(|it| Entry { context, ..it.clone() }));
            page.next = Some([&key[..], &[0]].concat().into());
        }
        count("scanned entries", page.entries.len() as u64);
        ScanPage { next: records.next().and(page.next), ..page }
    }

    pub(super) fn digests(&self, replica: usize, first: u64, last: u64) -> Digests {
        let leaf_shift = 60 - self.extra_leaf_bits + self.pending_leaf_bits[replica];
        let mut leaves = BTreeMap::new();
        let mask = (1 << leaf_shift) - 1;
        for (key, it) in self.registers.range(bounds(&Span::tokens(first & !mask, last | mask))) {
            if let Some(index) = it.replicas[replica] {
                let leaf = u64::from_be_bytes(*key.first_chunk().unwrap()) >> leaf_shift;
                let sum: &mut u64 = leaves.entry(leaf).or_default();
                *sum = sum.wrapping_add(it.writes[index].digest);
            }
        }
        Digests { leaf_shift, leaves }
    }

    /// Each entry must have its last majority write before the period, or a later write that does
    /// not follow the period.
    pub(super) fn check(&self, period: Window, restored: Vec<Entry>) {
        let mut restored = restored.into_iter().peekable();
        for Register { writes, .. } in self.registers.values() {
            let Entry { key, sort, .. } = &writes[0].entry;
            let entry = restored.next_if(|it| (&it.key, &it.sort) == (key, sort));
            let first =
                writes.iter().rposition(|it| it.has_majority && it.time_ms < period.first_ms);
            let is_restored = |it: &Write| {
                it.time_ms <= period.last_ms
                    && entry.as_ref() == Some(&it.entry).filter(|it| !it.values.is_empty())
            };
            let is_correct = first.is_none() && entry.is_none()
                || writes[first.unwrap_or(0)..].iter().any(is_restored);
            assert!(is_correct, "{key:?} {sort:?} is {entry:?} in {period:?}");
        }
        assert_eq!(restored.next(), None);
    }
}
