use super::*;
use crate::base::cursor::EntryCursor;
use crate::base::hash::key_hash;
use crate::base::key::{KeyspaceId, Kind, SEQUENCE_MAX};
use crate::base::options::FilterPolicy;
use crate::file::table_cursor::ReadAhead;
use crate::file::table_writer::{TableSpec, TableWriter};
use crate::io::sim::{Call, LossModel, SimDisk};
use crate::io::write_full;
use std::collections::BTreeMap;
use treering_random::Random;

/// Entries in table order: `Reverse` puts the newest version first.
pub(crate) type Model = BTreeMap<(Vec<u8>, std::cmp::Reverse<Tag>), Vec<u8>>;

pub(crate) struct Fixture {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) info: TableInfo,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) cache: Arc<BlockCache>,
}

pub(crate) fn path() -> &'static Path {
    Path::new("db/000007.sst")
}

pub(crate) fn spec(compression: Compression, filter: FilterPolicy) -> TableSpec {
    TableSpec {
        direct: true,
        table_id: 7,
        block_bytes: 1024,
        compression,
        filter,
        prefix_bytes: None,
        keyspace: KeyspaceId(0),
        level: 1,
        applied: 0,
    }
}

/// Returns a simulated disk that has the table's directory, also as a `dyn Disk`.
fn new_disk(seed: u64) -> (SimDisk, Arc<dyn Disk>) {
    let sim = SimDisk::new(seed);
    sim.create_directory(Path::new("db")).expect("fresh disk");
    (sim.clone(), Arc::new(sim))
}

impl Fixture {
    pub(crate) fn new(model: &Model, spec: TableSpec, flat_index_max: usize) -> Fixture {
        let (_, disk) = new_disk(1);
        let mut writer = TableWriter::create(&disk, path(), spec).expect("created");
        writer.set_flat_index_max(flat_index_max);
        for ((key, tag), value) in model {
            writer.add(key, tag.0, value).expect("added");
        }
        let info = writer.finish().expect("finished");
        Fixture::from_disk(disk, info)
    }

    fn from_disk(disk: Arc<dyn Disk>, info: TableInfo) -> Fixture {
        let budget = MemoryBudget::new(8 << 20);
        let cache = BlockCache::new(Arc::clone(&budget));
        Fixture { disk, info, budget, cache }
    }

    pub(crate) fn open(&self, direct: bool) -> Result<Arc<TableReader>> {
        let cache = Arc::clone(&self.cache);
        TableReader::open(&self.disk, path(), &self.info, direct, cache, &self.budget)
    }

    /// Opens the table while the budget has no room for its filter and index.
    pub(crate) fn open_paged(&self, direct: bool) -> Result<Arc<TableReader>> {
        let _other_tables = self.budget.charge(MemoryCategory::TableMetadata, self.budget.limit());
        self.open(direct)
    }

    /// Returns a fixture with the same `info` whose file contains `bytes`.
    fn with_bytes(&self, bytes: &[u8]) -> Fixture {
        let (_, disk) = new_disk(1);
        let file = disk.open(path(), OpenMode::CREATE).expect("created");
        write_full(&*file, 0, bytes, false).expect("written");
        Fixture::from_disk(disk, self.info.clone())
    }

    fn bytes(&self) -> Vec<u8> {
        crate::io::read_whole(&*self.disk, path(), u64::MAX).expect("readable")
    }
}

pub(crate) fn random_model(random: &mut Random, keys: usize) -> Model {
    let mut model = Model::new();
    for _ in 0..keys {
        let mut key = b"user/".to_vec();
        key.extend((0..1 + random.below(12)).map(|_| b'a' + random.below(5) as u8));
        for _ in 0..1 + random.below(3) {
            let sequence = 1 + random.below(1 << 20);
            let kind = if random.one_in(5) { Kind::Delete } else { Kind::Put };
            let mut value = Vec::new();
            if kind == Kind::Put {
                let length = random.below(120) as usize;
                value.resize(length, random.next_u64() as u8);
                value.extend_from_slice(&random.next_u64().to_le_bytes());
            }
            let tag = Tag::new(sequence, kind);
            let other_kind = Tag(tag.0 ^ 1);
            if !model.contains_key(&(key.clone(), std::cmp::Reverse(other_kind))) {
                model.insert((key.clone(), std::cmp::Reverse(tag)), value);
            }
        }
    }
    model
}

fn model_get(model: &Model, key: &[u8], sequence: u64) -> Option<(Tag, Vec<u8>)> {
    let from = (key.to_vec(), std::cmp::Reverse(Tag::seek(sequence)));
    let ((found_key, tag), value) = model.range(from..).next()?;
    (found_key == key).then(|| (tag.0, value.clone()))
}

/// The strongest compression codec in this build.
pub(crate) const STRONGEST_COMPRESSION: Compression =
    if cfg!(feature = "zstd") { Compression::Zstd } else { Compression::Lz4 };

const BLOCKED: FilterPolicy = FilterPolicy::Blocked { bits: 10 };
const CONFIGURATIONS: [(Compression, FilterPolicy); 4] = [
    (Compression::None, FilterPolicy::None),
    (Compression::None, BLOCKED),
    (Compression::Lz4, BLOCKED),
    (STRONGEST_COMPRESSION, FilterPolicy::Standard { bits: 10 }),
];

#[test]
fn point_reads_match_the_model() {
    for (seed, (compression, filter)) in CONFIGURATIONS.into_iter().enumerate() {
        let mut random = Random::new(seed as u64);
        let model = random_model(&mut random, 3000);
        for (flat_index_max, is_paged) in
            [(usize::MAX, false), (usize::MAX, true), (300, false), (300, true)]
        {
            let fixture = Fixture::new(&model, spec(compression, filter), flat_index_max);
            let open = if is_paged { Fixture::open_paged } else { Fixture::open };
            let table = open(&fixture, seed % 2 == 0).expect("opens");
            assert_eq!(table.is_partitioned(), is_paged || flat_index_max == 300);
            assert_eq!(
                TableReader::info_from_file(&fixture.disk, path()).ok().as_ref(),
                Some(&fixture.info)
            );
            assert_eq!(table.properties().info, fixture.info);
            assert_eq!(fixture.info.entry_count, model.len() as u64);
            let check = table.verify().expect("intact");
            assert_eq!(check.entries, model.len() as u64);
            let mut hit_count = 0;
            for _ in 0..5000 {
                let mut key = b"user/".to_vec();
                key.extend((0..1 + random.below(5)).map(|_| b'a' + random.below(5) as u8));
                if random.one_in(20) {
                    key.truncate(random.below(7) as usize);
                }
                let sequence = if random.one_in(2) { SEQUENCE_MAX } else { random.below(1 << 20) };
                let hash = key_hash(&key);
                let expected = model_get(&model, &key, sequence);
                let result = table.get(&key, hash, sequence, random.one_in(2)).expect("intact");
                assert_eq!(result.map(|(tag, value)| (tag, value.to_vec())), expected);
                if expected.is_some() {
                    assert!(table.may_contain(hash));
                    hit_count += 1;
                }

                // Repeat the read in two phases, as `multi_get` does.
                let result = table.locate(&key).expect("intact").and_then(|handle| {
                    let block = table.cached_block(handle).unwrap_or_else(|| {
                        let mut queue = fixture.disk.queue(1);
                        queue.push(table.read_request(handle, 3));
                        let completion = queue.wait().expect("one request is in flight");
                        table.complete_read(handle, completion, random.one_in(2)).expect("intact")
                    });
                    TableReader::find(&block, &key, hash, sequence).expect("intact")
                });
                assert_eq!(result.map(|(tag, value)| (tag, value.to_vec())), expected);
            }
            assert!(hit_count > 200, "only {hit_count} keys were found");
            assert!(fixture.cache.hits() > 0 && fixture.cache.misses() > 0);
            table.evict_blocks();
            assert_eq!(fixture.cache.used_bytes(), 0);
            drop(table);
            assert_eq!(fixture.budget.used_bytes(MemoryCategory::TableMetadata), 0);
        }
    }
}

/// Reads the table by point reads, a scan and `verify`. Returns any error, and panics on a wrong
/// result.
fn read_all(fixture: &Fixture, model: &Model, key_step: usize) -> Result<()> {
    read_table(&fixture.open(false)?, model, key_step)
}

fn read_table(table: &Arc<TableReader>, model: &Model, key_step: usize) -> Result<()> {
    let mut result = Ok(());
    for ((key, _), _) in model.iter().step_by(key_step) {
        let hash = key_hash(key);
        match table.get(key, hash, SEQUENCE_MAX, true) {
            Ok(entry) => {
                let entry = entry.map(|(tag, value)| (tag, value.to_vec()));
                assert_eq!(entry, model_get(model, key, SEQUENCE_MAX));
                assert!(table.may_contain(hash));
            }
            Err(error) => result = Err(error),
        }
    }
    let options = TableCursorOptions { fill_cache: false, read_ahead: ReadAhead::Off };
    let mut cursor = table.cursor(options);
    let mut expected = model.iter();
    cursor.seek_to_first()?;
    while cursor.valid() {
        let ((key, tag), value) = expected.next().expect("the scan returns no extra entries");
        assert_eq!((cursor.key(), cursor.tag(), cursor.value()), (&key[..], tag.0, &value[..]));
        cursor.next()?;
    }
    assert!(expected.next().is_none(), "entries were lost without an error");
    table.verify()?;
    result
}

#[test]
#[ignore = "ci"]
fn bit_flips_are_detected_or_harmless() {
    let mut detected = 0;
    for (seed, (compression, filter)) in CONFIGURATIONS.into_iter().enumerate() {
        let mut random = Random::new(seed as u64);
        let model = random_model(&mut random, 30);
        let flat_index_max = if seed % 2 == 0 { usize::MAX } else { 100 };
        let fixture = Fixture::new(&model, spec(compression, filter), flat_index_max);
        let intact_bytes = fixture.bytes();
        assert!(read_all(&fixture, &model, 1).is_ok());
        let mut harmless = 0;
        for byte in 0..intact_bytes.len() {
            let mut bytes = intact_bytes.clone();
            bytes[byte] ^= 1 << random.below(8);
            match read_all(&fixture.with_bytes(&bytes), &model, 7) {
                Err(Error::Corruption { path: file, offset, .. }) => {
                    assert_eq!(file, path());
                    assert!(offset <= intact_bytes.len() as u64);
                    detected += 1;
                }
                Err(error) => panic!("byte {byte}: {error}"),
                // Only the padding before the tail has no checksum.
                Ok(()) => harmless += 1,
            }
        }
        assert!(harmless < 64, "{harmless} bit flips were not detected");
    }
    assert!(detected > 5000, "only {detected} flips were detected");
}

#[test]
fn paged_filter_gives_the_answers_of_the_pinned_one() {
    let model = random_model(&mut Random::new(4), 20_000);
    let fixture = Fixture::new(&model, spec(Compression::None, BLOCKED), usize::MAX);
    let (pinned, paged) = (fixture.open(false).expect("opens"), fixture.open_paged(true));
    let paged = paged.expect("opens");
    assert!(paged.metadata_bytes() < 1600 && pinned.metadata_bytes() > 30_000);
    for hash in (0..20_000u32).map(|number| key_hash(&number.to_be_bytes())) {
        assert_eq!(paged.may_contain(hash), pinned.may_contain(hash));
    }
    assert!(paged.with_top_index(Index::count).expect("intact") > 5);
    read_table(&paged, &model, 1).expect("intact");
}

#[test]
fn bit_flips_in_paged_metadata_never_cause_wrong_results() {
    let model = random_model(&mut Random::new(5), 100);
    let intact = Fixture::new(&model, spec(Compression::None, BLOCKED), usize::MAX);
    let bytes = intact.bytes();
    let tail = Tail::read(&**intact.open(false).expect("opens").file(), 0, bytes.len() as u64);
    let footer = tail.and_then(|tail| tail.footer(path())).expect("intact");
    for offset in footer.filter.start..footer.index.end {
        let fixture = intact.with_bytes(&bytes);
        let table = fixture.open_paged(false).expect("opens");
        // With the summary cached, only the checksums of the pieces can detect the damage.
        table.with_top_index(|_| ()).expect("intact");
        let mode = OpenMode { exclusive: false, ..OpenMode::CREATE };
        let file = fixture.disk.open(path(), mode).expect("opens");
        write_full(&*file, offset, &[!bytes[offset as usize]], false).expect("written");
        assert!(matches!(read_table(&table, &model, 1), Err(Error::Corruption { .. })));
        assert!(!table.corrupt_ranges().is_empty());
    }
}

#[test]
fn table_truncated_at_any_offset_is_rejected() {
    let model = random_model(&mut Random::new(9), 20);
    let fixture = Fixture::new(&model, spec(Compression::Lz4, BLOCKED), usize::MAX);
    let intact_bytes = fixture.bytes();
    for length in 0..intact_bytes.len() {
        let truncated = fixture.with_bytes(&intact_bytes[..length]);
        assert!(
            matches!(truncated.open(false), Err(Error::Corruption { .. })),
            "truncated at {length}"
        );
        assert!(TableReader::info_from_file(&truncated.disk, path()).is_err());
        // Opening must also fail if the manifest has the truncated size.
        let mut matching_manifest = fixture.with_bytes(&intact_bytes[..length]);
        matching_manifest.info.file_bytes = length as u64;
        matching_manifest.info.tail_offset = matching_manifest.info.tail_offset.min(length as u64);
        assert!(matching_manifest.open(true).is_err(), "truncated at {length}");
    }
}

#[test]
fn block_from_another_offset_or_file_is_rejected() {
    // An intact block must be rejected at another offset of its table, and at the same offset of
    // another table.
    let model: Model = (0..64u32)
        .map(|i| {
            let key = format!("key{i:05}").into_bytes();
            ((key, std::cmp::Reverse(Tag::new(5, Kind::Put))), vec![i as u8; 200])
        })
        .collect();
    let spec = spec(Compression::None, FilterPolicy::None);
    let fixture = Fixture::new(&model, spec.clone(), usize::MAX);
    let table = fixture.open(false).expect("opens");
    let (first, second) = (table.top_index().handle(0), table.top_index().handle(1));
    assert_eq!(first.bytes, second.bytes);
    let mut bytes = fixture.bytes();
    let (left, right) = bytes.split_at_mut(second.offset as usize);
    left[..first.bytes as usize].swap_with_slice(&mut right[..first.bytes as usize]);
    let swapped = fixture.with_bytes(&bytes);
    let table = swapped.open(false).expect("the tail is intact");
    let error = table.get(b"key00000", key_hash(b"key00000"), 9, true);
    assert!(matches!(error, Err(Error::Corruption { offset: 0, .. })));
    assert_eq!(swapped.cache.used_bytes(), 0, "a corrupt block was cached");

    let other = Fixture::new(&model, TableSpec { table_id: 8, ..spec }, usize::MAX);
    let mut swapped = fixture.with_bytes(&other.bytes());
    swapped.info = fixture.info.clone();
    assert!(matches!(swapped.open(false), Err(Error::Corruption { .. })));
}

#[test]
#[ignore = "ci"]
fn key_versions_stay_in_one_block_and_huge_entries_round_trip() {
    let mut model = Model::new();
    let mut put = |key: &[u8], sequence: u64, value: Vec<u8>| {
        model.insert((key.to_vec(), std::cmp::Reverse(Tag::new(sequence, Kind::Put))), value);
    };
    for sequence in 0..3000 {
        put(b"hot", sequence, vec![sequence as u8; 20]);
    }
    put(&[b'k'; crate::base::limits::KEY_BYTES_MAX], 5, b"long key".to_vec());
    put(b"large", 6, (0..5_000_000u32).map(|i| (i / 3) as u8).collect());
    put(b"small", 7, b"v".to_vec());
    for compression in [Compression::None, Compression::Lz4, STRONGEST_COMPRESSION] {
        let fixture = Fixture::new(&model, spec(compression, BLOCKED), usize::MAX);
        for direct in [false, true] {
            let table = fixture.open(direct).expect("opens");
            table.verify().expect("the table is intact and no key spans two blocks");
            for ((key, tag), value) in &model {
                let result = table.get(key, key_hash(key), tag.0.sequence(), true);
                let (found_tag, pinned) = result.expect("intact").expect("the key exists");
                assert_eq!((found_tag, &pinned[..]), (tag.0, &value[..]));
            }
            for read_ahead in [ReadAhead::Full { chunk_bytes: 256 << 10 }, ReadAhead::Auto] {
                let options = TableCursorOptions { fill_cache: true, read_ahead };
                let mut cursor = table.cursor(options);
                cursor.seek_to_first().expect("intact");
                for ((key, tag), value) in &model {
                    assert_eq!((cursor.key(), cursor.tag()), (&key[..], tag.0));
                    assert!(cursor.value() == &value[..]);
                    cursor.next().expect("intact");
                }
                assert!(!cursor.valid());
            }
        }
    }
}

#[test]
fn empty_table_and_failed_write_are_errors() {
    let (_, disk) = new_disk(1);
    let spec = spec(Compression::Lz4, FilterPolicy::None);
    let writer = TableWriter::create(&disk, path(), spec.clone()).expect("created");
    assert!(matches!(writer.finish(), Err(Error::InvalidOption { .. })));

    let (sim, disk) = new_disk(2);
    let mut writer = TableWriter::create(&disk, path(), spec).expect("created");
    sim.fail_matching(|call, _| call == Call::Write, libc::EIO, false);
    let mut result = Ok(());
    for i in 0..40_000u64 {
        let value = i.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes().repeat(10);
        result = writer.add(&i.to_be_bytes(), Tag::new(1, Kind::Put), &value);
        if result.is_err() {
            break;
        }
    }
    let result = result.and_then(|()| writer.finish().map(drop));
    assert!(matches!(result, Err(Error::Io { .. })), "{result:?}");
    assert!(sim.fault_count() > 0);
}

#[test]
fn out_of_order_entries_are_reported_as_corruption() {
    // A compaction whose input has two blocks in the wrong order must fail without crashing the
    // process.
    let (_, disk) = new_disk(1);
    let spec = spec(Compression::Lz4, FilterPolicy::None);
    let mut writer = TableWriter::create(&disk, path(), spec).expect("created");
    writer.add(b"k", Tag::new(5, Kind::Put), b"").expect("added");
    for (key, sequence) in [(b"k", 5), (b"k", 6), (b"j", 9)] {
        let result = writer.add(key, Tag::new(sequence, Kind::Put), b"");
        assert!(matches!(result, Err(Error::Corruption { .. })), "{result:?}");
    }
    writer.add(b"k", Tag::new(4, Kind::Put), b"").expect("an in-order entry is still accepted");
}

#[test]
fn finished_table_survives_power_loss() {
    let model = random_model(&mut Random::new(11), 2000);
    let (sim, disk) = new_disk(3);
    disk.sync_directory(Path::new(".")).expect("synced");
    let spec = spec(Compression::Lz4, BLOCKED);
    let mut writer = TableWriter::create(&disk, path(), spec).expect("created");
    for ((key, tag), value) in &model {
        writer.add(key, tag.0, value).expect("added");
    }
    let info = writer.finish().expect("finished");
    disk.sync_directory(Path::new("db")).expect("synced");
    for (seed, loss) in
        [LossModel::DropAll, LossModel::Tear512, LossModel::NamesOnly].into_iter().enumerate()
    {
        let image = sim.after_power_cut(seed as u64, loss);
        let fixture = Fixture::from_disk(Arc::new(image), info.clone());
        read_all(&fixture, &model, 50).expect("the whole table is durable");
    }
}

#[test]
fn cursor_detects_out_of_order_blocks_with_valid_checksums() {
    let entry = |key: u8| ((vec![key], std::cmp::Reverse(Tag::new(1, Kind::Put))), vec![0; 1000]);
    let model: Model = [b'a', b'm'].map(entry).into();
    let fixture = Fixture::new(&model, spec(Compression::None, FilterPolicy::None), usize::MAX);
    let length = fixture.open(false).expect("opens").top_index().handle(0).bytes as usize;
    let mut bytes = fixture.bytes();
    bytes[..2 * length].rotate_left(length);
    for offset in [0, length] {
        let block = &mut bytes[offset..offset + length];
        let (payload, trailer) = block.split_at_mut(length - frame::TRAILER_BYTES);
        trailer.copy_from_slice(&frame::trailer(7, offset as u64, payload, Compression::None));
    }
    let table = fixture.with_bytes(&bytes).open(false).expect("opens");
    let mut cursor =
        table.cursor(TableCursorOptions { fill_cache: true, read_ahead: ReadAhead::Off });
    cursor.seek_to_first().expect("the block is intact");
    assert!(matches!(cursor.next(), Err(Error::Corruption { .. })));
    cursor.seek_to_last().expect("the block is intact");
    assert!(matches!(cursor.prev(), Err(Error::Corruption { .. })));
}
