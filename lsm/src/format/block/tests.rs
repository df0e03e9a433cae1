use super::*;
use crate::base::hash::key_hash;
use crate::base::key::Kind;
use treering_random::Random;

type Entries = Vec<(Vec<u8>, Tag, Vec<u8>)>;

fn build(entries: &Entries) -> Vec<u8> {
    let mut builder = BlockBuilder::new();
    for (key, tag, value) in entries {
        assert!(builder.fits(key.len(), value.len()));
        builder.add(key, key_hash(key), *tag, value);
    }
    builder.finish(&entries[0].0, &entries[entries.len() - 1].0).to_vec()
}

/// Returns sorted entries with varied keys and up to `versions` versions per key.
fn random_entries(random: &mut Random, count: usize, versions: u64) -> Entries {
    let prefix: Vec<u8> = (0..random.below(12)).map(|_| b'p').collect();
    let mut keys: Vec<Vec<u8>> = (0..count)
        .map(|_| {
            let mut key = prefix.clone();
            let length_max = if random.one_in(20) { 300 } else { 18 };
            let length = 1 + random.below(length_max);
            key.extend((0..length).map(|_| b"\0ab\xff"[random.below(4) as usize]));
            key
        })
        .collect();
    keys.sort();
    keys.dedup();
    let has_wide_sequences = random.one_in(2);
    let mut entries = Entries::new();
    for key in keys {
        let mut sequence =
            if has_wide_sequences { random.below(SEQUENCE_MAX - 100) + 100 } else { 50 };
        for _ in 0..1 + random.below(versions) {
            let kind = if random.one_in(4) { Kind::Delete } else { Kind::Put };
            let length_max = if random.one_in(30) { 5000 } else { 40 };
            let length = match kind {
                Kind::Delete => 0,
                _ => random.below(length_max),
            };
            let value = (0..length).map(|_| random.next_u64() as u8).collect();
            entries.push((key.clone(), Tag::new(sequence, kind), value));
            sequence -= 1 + random.below(10);
        }
    }
    entries
}

fn model_find<'a>(entries: &'a Entries, key: &[u8], sequence: u64) -> Option<(Tag, &'a [u8])> {
    let is_visible =
        |entry: &&(Vec<u8>, Tag, Vec<u8>)| entry.0 == key && entry.1.sequence() <= sequence;
    entries.iter().find(is_visible).map(|(_, tag, value)| (*tag, &value[..]))
}

#[test]
fn block_reads_match_a_sorted_list() {
    // Point reads, seeks and iteration in both directions must match a sorted list.
    for seed in 0..300 {
        let mut random = Random::new(seed);
        let count = [1, 2, 15, 16, 17, 40, 700][random.below(7) as usize];
        let entries = random_entries(&mut random, count, 4);
        let block = Block::parse(build(&entries)).expect("a built block parses");
        assert_eq!(block.count(), entries.len(), "seed {seed}");

        let mut position = BlockPosition::default();
        position.set(&block, 0);
        for (index, (key, tag, value)) in entries.iter().enumerate() {
            assert_eq!(position.index() as usize, index);
            assert_eq!((position.key(&block), position.tag()), (&key[..], *tag), "seed {seed}");
            assert_eq!(position.value(&block), &value[..]);
            assert_eq!(position.next(&block), index + 1 < entries.len());
        }
        for (index, (key, tag, value)) in entries.iter().enumerate().rev() {
            assert_eq!((position.key(&block), position.tag()), (&key[..], *tag), "seed {seed}");
            assert_eq!(position.value(&block), &value[..]);
            assert_eq!(position.prev(&block), index > 0);
        }

        for _ in 0..200 {
            let mut key = entries[random.below(entries.len() as u64) as usize].0.clone();
            match random.below(5) {
                0 => key.push(0),
                1 => drop(key.pop()),
                2 => {
                    let offset = random.below(key.len() as u64) as usize;
                    key[offset] = key[offset].wrapping_add(1);
                }
                _ => {}
            }
            let sequence = match random.below(3) {
                0 => SEQUENCE_MAX,
                1 => random.below(60),
                _ => entries[random.below(entries.len() as u64) as usize].1.sequence(),
            };
            let result = block.find(&key, key_hash(&key), sequence);
            assert_eq!(result, model_find(&entries, &key, sequence), "seed {seed}");
            let bound = entries.iter().position(|entry| entry.0 >= key).unwrap_or(entries.len());
            assert_eq!(block.lower_bound(&key) as usize, bound, "seed {seed}");
            let tag = Tag::seek(sequence);
            let is_at_or_after =
                |entry: &(Vec<u8>, Tag, Vec<u8>)| entry.0 > key || entry.0 == key && entry.1 <= tag;
            let bound = entries.iter().position(is_at_or_after).unwrap_or(entries.len());
            assert_eq!(block.lower_bound_version(&key, tag) as usize, bound, "seed {seed}");
        }
    }
}

#[test]
fn malformed_block_is_rejected_or_read_in_bounds() {
    // Checks invariant 2. Debug builds assert that every unchecked read is in bounds.
    let mut rejected = 0;
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let count = 1 + random.below(60) as usize;
        let entries = random_entries(&mut random, count, 3);
        let intact_bytes = build(&entries);
        for round in 0..400 {
            let mut bytes = intact_bytes.clone();
            for _ in 0..1 + random.below(3) {
                // Mostly corrupt the footer and the columns, which hold the lengths.
                let span = if round % 2 == 0 { bytes.len().min(64) } else { bytes.len() };
                let offset = bytes.len() - 1 - random.below(span as u64) as usize;
                bytes[offset] = random.next_u64() as u8;
            }
            if random.one_in(8) {
                bytes.truncate(random.below(bytes.len() as u64 + 1) as usize);
            }
            let Ok(block) = Block::parse(bytes) else {
                rejected += 1;
                continue;
            };
            let mut position = BlockPosition::default();
            position.set(&block, 0);
            while position.next(&block) {
                std::hint::black_box((position.key(&block).len(), position.value(&block).len()));
            }
            while position.prev(&block) {
                std::hint::black_box((position.key(&block).len(), position.value(&block).len()));
            }
            for (key, tag, _) in &entries {
                std::hint::black_box(block.find(key, key_hash(key), tag.sequence()));
                std::hint::black_box(block.lower_bound_version(key, *tag));
            }
        }
    }
    assert!(rejected > 1000, "only {rejected} corrupt blocks were rejected");
}

#[test]
fn block_truncated_at_any_length_is_rejected() {
    let entries = random_entries(&mut Random::new(5), 30, 2);
    let intact_bytes = build(&entries);
    for length in 0..intact_bytes.len() {
        assert!(Block::parse(intact_bytes[..length].to_vec()).is_err(), "truncated at {length}");
    }
}

#[test]
fn long_keys_and_huge_values_round_trip() {
    let key = |byte: u8| {
        let mut key = vec![b'k'; KEY_BYTES_MAX];
        key[KEY_BYTES_MAX - 1] = byte;
        key
    };
    let mut entries = Entries::new();
    for byte in 0..20 {
        entries.push((key(byte), Tag::new(7, Kind::Put), vec![byte; 100_000]));
    }
    entries.push((vec![b'l'], Tag::new(9, Kind::Put), vec![1; 5 << 20]));
    let block = Block::parse(build(&entries)).expect("parses");
    for (key, tag, value) in &entries {
        assert_eq!(block.find(key, key_hash(key), 9), Some((*tag, &value[..])));
    }
    let mut position = BlockPosition::default();
    position.set(&block, 20);
    for (key, _, value) in entries.iter().rev() {
        assert_eq!((position.key(&block), position.value(&block)), (&key[..], &value[..]));
        position.prev(&block);
    }
}

#[test]
fn equal_tags_cost_no_bytes() {
    let entries: Entries =
        (0..32u8).map(|i| (vec![i], Tag::new(0, Kind::Put), Vec::new())).collect();
    let bytes = build(&entries);
    // Per entry: 3 bytes of header, 1 of suffix, 2 of offset and 1 of fingerprint. Then 2 heads and
    // the footer.
    assert_eq!(bytes.len(), 32 * 7 + 2 * 8 + FOOTER_BYTES);
}

#[test]
fn out_of_order_entries_are_rejected() {
    // Checks invariant 2: searches must terminate even if entries were reordered before the
    // checksum was computed.
    let (mut rejected, mut accepted) = (0, 0);
    for seed in 0..4000 {
        let mut random = Random::new(seed);
        let count = 2 + random.below(40) as usize;
        let mut entries = random_entries(&mut random, count, 3);
        let random_index = |random: &mut Random| random.below(entries.len() as u64) as usize;
        let (left, right) = (random_index(&mut random), random_index(&mut random));
        match random.below(4) {
            0 => entries.swap(left, right),
            1 => entries[left].0 = entries[right].0.clone(),
            2 => {
                let key = &mut entries[left].0;
                let offset = random.below(key.len() as u64) as usize;
                key[offset] ^= 1 << random.below(8);
            }
            _ => entries[left].1 = entries[right].1,
        }
        let is_after = |pair: &[(Vec<u8>, Tag, Vec<u8>)]| {
            (&pair[0].0, std::cmp::Reverse(pair[0].1)) < (&pair[1].0, std::cmp::Reverse(pair[1].1))
        };
        let is_sorted = entries.windows(2).all(is_after);
        let parsed = Block::parse(build(&entries));
        assert_eq!(parsed.is_ok(), is_sorted, "seed {seed}: {parsed:?}");
        *(if is_sorted { &mut accepted } else { &mut rejected }) += 1;
    }
    assert!(rejected > 1000 && accepted > 500, "{rejected} rejected, {accepted} accepted");
}
