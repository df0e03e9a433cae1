//! Tests of the `merge` module. A numbered guarantee refers to that module's documentation.

use super::*;
use crate::base::error::Error;
use crate::base::key::Kind;
use std::cmp::Reverse;
use treering_random::Random;

pub(in crate::version) type Entries = Vec<(Vec<u8>, Reverse<Tag>, Vec<u8>)>;

/// A cursor over a sorted vector. It counts its moves and can inject a failure.
#[derive(Clone, Debug, Default)]
pub(in crate::version) struct VecCursor {
    entries: Entries,
    position: Option<usize>,
    pub(in crate::version) steps: usize,
    fail_at_step: Option<usize>,
}

impl VecCursor {
    pub(in crate::version) fn new(mut entries: Entries) -> VecCursor {
        entries.sort();
        VecCursor { entries, ..VecCursor::default() }
    }

    fn move_to(&mut self, position: Option<usize>) -> Result<()> {
        self.steps += 1;
        self.position = position.filter(|&position| position < self.entries.len());
        if self.fail_at_step == Some(self.steps) {
            self.position = None;
            return Err(Error::Closed);
        }
        Ok(())
    }

    fn newest_sequence(&self) -> SequenceNumber {
        self.entries.iter().map(|entry| entry.1.0.sequence()).max().unwrap_or(0)
    }

    fn entry(&self) -> &(Vec<u8>, Reverse<Tag>, Vec<u8>) {
        &self.entries[self.position.unwrap()]
    }
}

impl EntryCursor for VecCursor {
    fn valid(&self) -> bool {
        self.position.is_some()
    }
    fn key(&self) -> &[u8] {
        &self.entry().0
    }
    fn tag(&self) -> Tag {
        self.entry().1.0
    }
    fn value(&self) -> &[u8] {
        &self.entry().2
    }
    fn pin_value(&self) -> PinnedSlice {
        PinnedSlice::from(self.value().to_vec())
    }
    fn seek_to(&mut self, target: SeekTarget<'_>) -> Result<()> {
        let entries = &self.entries;
        self.move_to(match target {
            SeekTarget::First => Some(0),
            SeekTarget::Last => entries.len().checked_sub(1),
            SeekTarget::At(key, tag) => {
                Some(entries.partition_point(|it| (&it.0[..], it.1) < (key, Reverse(tag))))
            }
            SeekTarget::Before(key) => entries.partition_point(|it| &it.0[..] < key).checked_sub(1),
        })
    }
    fn next(&mut self) -> Result<()> {
        self.move_to(Some(self.position.unwrap() + 1))
    }
    fn prev(&mut self) -> Result<()> {
        self.move_to(self.position.unwrap().checked_sub(1))
    }
    fn next_skipping_covered(
        &mut self,
        key: Option<&[u8]>,
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        if self.newest_sequence() < tombstone_sequence { self.skip_to(key) } else { self.next() }
    }
    fn prev_skipping_covered(
        &mut self,
        key: &[u8],
        tombstone_sequence: SequenceNumber,
    ) -> Result<()> {
        if self.newest_sequence() < tombstone_sequence {
            self.seek_before(key)
        } else {
            self.prev()
        }
    }
}

pub(in crate::version) fn random_key(random: &mut Random) -> Vec<u8> {
    match random.below(4) {
        0 => random.below(300).to_string().into_bytes(),
        1 => format!("user{:010}", random.below(500)).into_bytes(),
        2 => format!("a-rather-long-common-prefix/{:04}", random.below(300)).into_bytes(),
        _ => (0..random.below(4)).map(|_| [0, b'u', 0xff][random.below(3) as usize]).collect(),
    }
}

/// Distributes `count` random entries over `sources` sources. Each value is the index of its
/// source. With `ties`, some entries occur in several sources.
fn distribute(random: &mut Random, sources: usize, count: u64, ties: bool) -> Vec<Entries> {
    let mut per_source = vec![Entries::new(); sources];
    for sequence in 0..count {
        let (key, tag) = (random_key(random), Tag::new(sequence, Kind::Put));
        let mut source = random.below(sources as u64) as usize;
        loop {
            per_source[source].push((key.clone(), Reverse(tag), vec![source as u8]));
            source += 1;
            if !ties || source >= sources || random.one_in(2) {
                break;
            }
        }
    }
    per_source
}

type CurrentEntry = Option<(Vec<u8>, Reverse<Tag>, Vec<u8>)>;

fn current_entry(cursor: &impl EntryCursor) -> CurrentEntry {
    cursor.valid().then(|| (cursor.key().to_vec(), Reverse(cursor.tag()), cursor.value().to_vec()))
}

#[test]
fn merge_matches_sorted_model() {
    // Guarantees 1 to 3: compares random operations with a sorted vector.
    for seed in 0..60 {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let sources = random.below(12) as usize;
        let count = if sources == 0 { 0 } else { random.below(600) };
        let per_source = distribute(&mut random, sources.max(1), count, seed % 3 == 0);
        let mut model: Entries = per_source.iter().flatten().cloned().collect();
        model.sort();
        let cursors = per_source.into_iter().take(sources).map(VecCursor::new).collect();
        let mut merge = MergeCursor::new(cursors);
        assert!(!merge.valid());
        let mut position: Option<usize> = None;
        for _ in 0..3000 {
            let key = random_key(&mut random);
            match random.below(12) {
                0 => {
                    let tag = Tag::seek(random.below(count + 1));
                    merge.seek(&key, tag).unwrap();
                    let model_index = model.partition_point(|e| (&e.0, e.1) < (&key, Reverse(tag)));
                    position = Some(model_index).filter(|&model_index| model_index < model.len());
                }
                1 => {
                    merge.seek_before(&key).unwrap();
                    position = model.partition_point(|e| e.0 < key).checked_sub(1);
                }
                2 if random.one_in(5) => {
                    merge.seek_to_first().unwrap();
                    position = Some(0).filter(|_| !model.is_empty());
                }
                3 if random.one_in(5) => {
                    merge.seek_to_last().unwrap();
                    position = model.len().checked_sub(1);
                }
                _ => {
                    let forward = random.one_in(2);
                    for _ in 0..=random.below(8) {
                        let Some(index) = position else { break };
                        if forward {
                            merge.next().unwrap();
                            position =
                                Some(index + 1).filter(|&model_index| model_index < model.len());
                        } else {
                            merge.prev().unwrap();
                            position = index.checked_sub(1);
                        }
                        assert_eq!(
                            current_entry(&merge),
                            position.map(|model_index| model[model_index].clone())
                        );
                    }
                }
            }
            assert_eq!(
                current_entry(&merge),
                position.map(|model_index| model[model_index].clone())
            );
        }
    }
}

#[test]
fn long_scans_stay_ordered_across_prefix_changes() {
    for seed in 0..4 {
        let mut random = Random::new(seed);
        let mut per_source = vec![Entries::new(); 5];
        for n in 0..5000u64 {
            let family = ["a", "family/of/keys/", "zz"][(n / 1700) as usize];
            let key = format!("{family}{n:012}").into_bytes();
            per_source[random.below(5) as usize].push((
                key,
                Reverse(Tag::new(n, Kind::Put)),
                vec![],
            ));
        }
        let mut merge = MergeCursor::new(per_source.into_iter().map(VecCursor::new).collect());
        merge.seek_to_first().unwrap();
        for n in 0..5000 {
            assert_eq!(merge.tag().sequence(), n);
            merge.next().unwrap();
        }
        assert!(!merge.valid());
        merge.seek_to_last().unwrap();
        for n in (0..5000).rev() {
            assert_eq!(merge.tag().sequence(), n);
            merge.prev().unwrap();
        }
        assert!(!merge.valid());
    }
}

#[test]
fn source_error_invalidates_cursor() {
    // Guarantee 4: injects a failure at each move of a source in turn.
    let mut failures = 0;
    for fail_at_step in 1..60 {
        let mut random = Random::new(7);
        let mut cursors: Vec<_> =
            distribute(&mut random, 3, 60, false).into_iter().map(VecCursor::new).collect();
        cursors[1].fail_at_step = Some(fail_at_step);
        let mut merge = MergeCursor::new(cursors);
        let mut result = merge.seek_to_first();
        for _ in 0..200 {
            if result.is_err() {
                break;
            }
            result = match (merge.valid(), random.one_in(3)) {
                (false, _) => merge.seek_to_first(),
                (true, true) => merge.prev(),
                (true, false) => merge.next(),
            };
        }
        if result.is_err() {
            failures += 1;
            assert!(!merge.valid());
            merge.seek_to_last().unwrap();
            assert!(merge.valid());
        }
    }
    assert!(failures == 59, "{failures}");
}
