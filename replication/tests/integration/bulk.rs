//! Scans, range deletes, digest reads and groups in scripted cases. The simulator adds faults.

use crate::common::{TestCluster, key, page, read, set_weight, write};
use bytes::Bytes;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::bulk::{RangeDelete, Scan, ScanOptions, ScanPage, Segment, Selection};
use treering_replication::node::builtin_engine;
use treering_replication::protocol::Engine;
use treering_replication::quorum::{Quorum, metrics};
use treering_replication::request::{
    Entry, Level, ReadTarget, Request, RequestError, Response, Write,
};
use treering_replication::storage::{ColumnFamily, Key, StoreError, StoreRequest, StoreResponse};
use treering_replication::version::OperationId;

const NODE: NodeId = NodeId(1);

struct Fixture {
    mini: TestCluster,
    keyspace: KeyspaceId,
}

fn create_with_heads(name: &str) -> Option<Box<dyn Engine + Send>> {
    match name {
        "quorum" => Some(Box::new(Quorum::new().with_record_heads(2048))),
        _ => builtin_engine(name),
    }
}

fn partition(name: &'static str) -> Selection {
    let mut selection = Selection::default();
    selection.partition = name.into();
    selection
}

fn options(change: impl FnOnce(&mut ScanOptions)) -> ScanOptions {
    let mut options = ScanOptions::default();
    change(&mut options);
    options
}

fn keys(pages: &[ScanPage]) -> Vec<Key> {
    pages.iter().flat_map(|page| &page.entries).map(|entry| entry.key.clone()).collect()
}

fn numbered(numbers: impl IntoIterator<Item = u32>) -> Vec<Key> {
    numbers.into_iter().map(|number| key("p", &format!("{number:04}"))).collect()
}

impl Fixture {
    fn new(engine: &str, node_count: u64) -> Fixture {
        let mut mini = TestCluster::new(create_with_heads, node_count);
        let keyspace = mini.create(engine, 3, 4);
        // The first heartbeats report which messages the nodes understand.
        mini.advance_time(300_000);
        Fixture { mini, keyspace }
    }

    fn write(&mut self, entries: Vec<Entry>, level: Level) {
        let response = self.mini.execute(NODE, self.keyspace, write(entries, level, true));
        assert!(matches!(response, Response::Written(_)), "{response:?}");
    }

    fn put(&mut self, keys: &[Key], value_bytes: usize) {
        for key in keys {
            self.write(vec![Entry::put(key, vec![7; value_bytes])], Level::Quorum);
        }
    }

    fn open(&self, selection: &Selection, options: ScanOptions) -> Result<Scan, String> {
        let tablets = self.mini.cluster.keyspace(self.keyspace).unwrap().settings().tablets;
        Scan::new(1, tablets, selection, options).map_err(|error| error.to_string())
    }

    fn scan(&mut self, node: NodeId, selection: &Selection, options: ScanOptions) -> Vec<ScanPage> {
        let (mut scan, mut pages) = (self.open(selection, options).unwrap(), Vec::new());
        while let Some((_, target)) = scan.next_target(1) {
            let response = self.mini.execute(node, self.keyspace, read(target, Level::Quorum));
            pages.push(scan.consume(page(response)));
        }
        pages
    }

    /// Returns keys of different partitions in one tablet.
    fn keys_in(&self, tablet: u32, count: usize) -> Vec<Key> {
        let keyspace = self.mini.cluster.keyspace(self.keyspace).unwrap();
        let keys = (0..1000).map(|number| key(&format!("p{number}"), ""));
        keys.filter(|key| keyspace.tablet_of(key.token()).0 == tablet).take(count).collect()
    }

    fn write_group(&mut self, node: u64, group: Write) -> Response {
        self.mini.execute(NodeId(node), self.keyspace, Request::Group(group))
    }

    /// Returns all values of the keyspace.
    fn values(&mut self) -> Vec<Bytes> {
        let pages = self.scan(NODE, &Selection::default(), ScanOptions::default());
        let entries = pages.into_iter().flat_map(|page| page.entries);
        entries.flat_map(|entry| entry.values).map(|it| it.value).collect()
    }

    /// Returns the bytes that the nodes send to each other during `work`.
    fn traffic(&mut self, work: impl FnOnce(&mut Fixture)) -> u64 {
        let before = self.mini.message_bytes;
        work(self);
        self.mini.message_bytes - before
    }
}

#[test]
fn limit_reaches_the_replicas_and_tombstones_cost_no_second_page() {
    let mut fixture = Fixture::new("quorum", 4);
    fixture.put(&numbered(0..200), 1000);
    fixture
        .write(numbered((0..50).chain(150..200)).iter().map(Entry::delete).collect(), Level::All);
    // One of the nodes is not a replica, so it receives the records of its pages.
    for (node, is_reverse) in (1..=4).flat_map(|node| [(node, false), (node, true)]) {
        let bytes = fixture.traffic(|fixture| {
            let options = options(|it| (it.limit, it.is_reverse) = (Some(5), is_reverse));
            let pages = fixture.scan(NodeId(node), &partition("p"), options);
            let expected = if is_reverse { numbered((145..150).rev()) } else { numbered(50..55) };
            assert_eq!((keys(&pages), pages.len()), (expected, 1));
        });
        assert!(bytes < 12_000, "{bytes}");
    }
}

#[test]
fn expired_entries_are_passed_in_growing_pages() {
    let mut fixture = Fixture::new("quorum", 3);
    let expired = |key| Entry { expires: Some(1), ..Entry::put(key, "old") };
    fixture.write(numbered(0..1000).iter().map(expired).collect(), Level::All);
    fixture.put(&numbered(1000..1010), 1);
    let pages = fixture.scan(NODE, &partition("p"), options(|it| it.limit = Some(2)));
    assert_eq!(keys(&pages), numbered(1000..1002));
    assert!(pages.len() <= 6, "{}", pages.len());
    let cursor = pages.last().unwrap().cursor.clone();
    let rest = fixture.scan(NODE, &partition("p"), options(|it| it.cursor = cursor));
    assert_eq!(keys(&rest), numbered(1002..1010));
}

#[test]
fn bounds_and_prefix_intersect_in_both_directions_and_engines() {
    for engine in ["quorum", "local"] {
        let mut fixture = Fixture::new(engine, 3);
        fixture.put(&[numbered(0..30), vec![key("p", ""), key("q", "0015")]].concat(), 1);
        let cases = [
            ("", "", "001", 10..20),
            ("0015", "", "001", 15..20),
            ("0005", "0012", "001", 10..12),
            ("0028", "", "", 28..30),
            ("0020", "", "001", 0..0),
            ("0009", "0003", "", 0..0),
        ];
        for (from, to, prefix, expected) in cases {
            let mut range = partition("p");
            (range.sort_from, range.sort_to, range.sort_prefix) =
                (from.into(), to.into(), prefix.into());
            let mut scan = |is_reverse| {
                let options = options(|it| (it.is_reverse, it.page_bytes) = (is_reverse, 64));
                keys(&fixture.scan(NODE, &range, options))
            };
            assert_eq!(scan(false), numbered(expected.clone()), "{engine} {range:?}");
            assert_eq!(scan(true), numbered(expected.rev()), "{engine} {range:?}");
        }
    }
}

#[test]
fn segments_hold_every_entry_once_and_cursors_survive_tablet_moves() {
    let mut fixture = Fixture::new("quorum", 4);
    let mut all: Vec<Key> = (0..300).map(|number| key(&format!("k{number}"), "")).collect();
    fixture.put(&all, 10);
    all.sort();
    for count in [1, 3, 64] {
        let segment = |index| {
            let mut selection = Selection::default();
            selection.segment = Some(Segment { index, count });
            keys(&fixture.scan(NODE, &selection, options(|it| it.page_bytes = 512)))
        };
        assert_eq!((0..count).flat_map(segment).collect::<Vec<_>>(), all);
    }
    let first = fixture.scan(NODE, &Selection::default(), options(|it| it.limit = Some(100)));
    let epoch = fixture.mini.cluster.epoch();
    set_weight(&mut fixture.mini, 1, 0);
    while fixture.mini.cluster.is_moving() {
        fixture.mini.advance_time(100_000);
    }
    assert!(fixture.mini.cluster.epoch().0 > epoch.0 + 1);
    let cursor = first.last().unwrap().cursor.clone();
    let rest = fixture.scan(NodeId(2), &Selection::default(), options(|it| it.cursor = cursor));
    assert_eq!([keys(&first), keys(&rest)].concat(), all);
    let end = rest.last().unwrap();
    let ended = fixture.open(&Selection::default(), options(|it| it.cursor = end.cursor.clone()));
    assert!(end.is_last && ended.unwrap().is_done());
}

#[test]
fn changed_cursors_and_those_of_other_scans_are_rejected() {
    let mut fixture = Fixture::new("quorum", 3);
    fixture.put(&numbered(0..3), 1);
    let cursor =
        fixture.scan(NODE, &partition("p"), options(|it| it.limit = Some(1)))[0].cursor.clone();
    let error = |selection: &Selection, cursor: Bytes, is_reverse| {
        let options = options(|it| (it.cursor, it.is_reverse) = (cursor, is_reverse));
        fixture.open(selection, options).unwrap_err()
    };
    for index in 0..cursor.len() {
        let mut changed = cursor.to_vec();
        changed[index] ^= 1;
        for changed in [changed.into(), cursor.slice(..index.max(1))] {
            assert!(error(&partition("p"), changed, false).contains("malformed"));
        }
    }
    let mut bounded = partition("p");
    bounded.sort_to = "9".into();
    for (selection, is_reverse) in
        [(partition("p"), true), (partition("q"), false), (partition(""), false), (bounded, false)]
    {
        assert!(error(&selection, cursor.clone(), is_reverse).contains("another scan"));
    }
}

#[test]
fn quorum_reads_send_digests_and_repair_with_whole_records() {
    let mut fixture = Fixture::new("quorum", 3);
    let large = numbered(0..2);
    fixture.put(&large, 10_000);
    let get = |fixture: &mut Fixture, node, level| {
        let target = ReadTarget::key(large[0].clone());
        let page = page(fixture.mini.execute(NodeId(node), fixture.keyspace, read(target, level)));
        (page.entries[0].values[0].value.len(), page.replica_count)
    };
    let bytes = fixture.traffic(|fixture| {
        assert_eq!(get(fixture, 1, Level::Quorum), (10_000, 2));
        assert_eq!(get(fixture, 2, Level::All), (10_000, 3));
        assert_eq!(keys(&fixture.scan(NODE, &partition("p"), ScanOptions::default())), large);
    });
    assert!(bytes < 500, "{bytes}");

    // Node 3 misses a write. A scan that needs no values must still repair it with the value.
    fixture.mini.partition(&[1, 2], &[3]);
    fixture.put(&large[..1], 20_000);
    fixture.mini.cut.clear();
    let pages = fixture.scan(NodeId(3), &partition("p"), options(|it| it.is_keys_only = true));
    assert!(keys(&pages) == large && pages[0].entries[0].values.is_empty());
    assert_eq!(get(&mut fixture, 3, Level::ONE), (20_000, 1));
}

#[test]
fn range_delete_keeps_concurrent_writes_and_other_ranges() {
    for engine in ["quorum", "local"] {
        let mut fixture = Fixture::new(engine, 3);
        fixture.put(&numbered(0..30), 1);
        let tablets = fixture.mini.cluster.keyspace(fixture.keyspace).unwrap().settings().tablets;
        let mut range = partition("p");
        range.sort_prefix = "001".into();
        let small_pages = options(|it| it.page_count = Some(4));
        let mut delete = RangeDelete::new(1, tablets, &range, small_pages).unwrap();
        let mut counts = Vec::new();
        while let Some(target) = delete.next_target() {
            let response =
                fixture.mini.execute(NODE, fixture.keyspace, read(target, Level::Quorum));
            let mut deletions = Write::new(Vec::new(), Level::Quorum);
            counts.push(delete.consume(page(response), &mut deletions).entries.len());
            if counts.len() == 1 {
                fixture.put(&numbered([11]), 2);
            }
            fixture.write(deletions.entries, Level::Quorum);
        }
        assert_eq!(counts, [4, 4, 2]);
        // The `local` engine has no versions, so the last write to arrive wins.
        let survivor = (engine == "quorum").then_some(11);
        let remaining = keys(&fixture.scan(NODE, &partition("p"), ScanOptions::default()));
        assert_eq!(remaining, numbered((0..10).chain(survivor).chain(20..30)));
        assert!(RangeDelete::new(1, tablets, &partition(""), ScanOptions::default()).is_err());
    }
}

#[cfg(feature = "lsm")]
#[test]
fn small_pages_are_read_in_place_only_from_memory() {
    use treering_lsm::Db;
    use treering_replication::storage::{
        Change, ColumnFamily, LsmStore, PageLimits, Progress, RECORD_HEAD_BYTES, Span, Store,
        StoreRequest, StoreResponse, record_options,
    };

    let directory = tempfile::tempdir().unwrap();
    let open =
        || LsmStore::new(Db::open(directory.path(), Default::default()).unwrap(), record_options());
    let family = ColumnFamily::Records(KeyspaceId(1));
    // Returns whether the page was read in place, its keys, and the size of its first value.
    let scan = |store: &LsmStore, is_reverse, reads_heads| {
        let mut limits = PageLimits::bytes(1 << 20);
        (limits.count_max, limits.is_reverse, limits.reads_heads) = (2, is_reverse, reads_heads);
        let request = StoreRequest::Scan(family, Span::partition(b"p"), limits);
        let (is_in_place, response) = match store.start(&request) {
            Progress::Done(response) => (true, response),
            Progress::Scanning(scan) => (false, scan()),
            _ => panic!("a scan is done or needs a thread"),
        };
        let Ok(StoreResponse::Page { entries, is_last: false }) = response else { panic!() };
        let keys = entries.iter().map(|entry| Key::from_stored(entry.0.clone()).unwrap());
        (is_in_place, keys.collect::<Vec<_>>(), entries[0].1.len())
    };
    let store = open();
    let all = [numbered(0..10), vec![key("o", ""), key("q", "")]].concat();
    let put = |key: &Key| Change::Put(family, key.stored().clone(), vec![7; 5000].into());
    let changes = all.iter().map(put).collect();
    store.execute(&StoreRequest::write(changes, true)).unwrap();
    assert_eq!(scan(&store, true, false), (true, numbered(8..10), 5000));
    store.db().flush().unwrap();
    drop(store);

    let store = open();
    assert_eq!(scan(&store, false, true), (false, numbered(0..2), RECORD_HEAD_BYTES.into()));
    assert_eq!(scan(&store, false, true), (true, numbered(0..2), RECORD_HEAD_BYTES.into()));
    // The table is open now, but the blob file is not.
    assert_eq!(scan(&store, false, false), (false, numbered(0..2), 5000));
    assert_eq!(scan(&store, false, false), (true, numbered(0..2), 5000));
}

/// The page fails at its third value, so only a prefetch can have read the others.
#[cfg(feature = "lsm")]
#[test]
#[allow(clippy::disallowed_methods, reason = "the test inspects and corrupts real files")]
fn cold_pages_of_large_values_are_prefetched() {
    use std::os::unix::fs::FileExt;
    use treering_lsm::io::{Advice, Disk, OpenMode, posix::PosixDisk};
    use treering_replication::storage::{
        Change, ColumnFamily, LsmStore, PageLimits, Span, Store, StoreRequest, record_options,
    };

    let device_read_bytes = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        let bytes = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
        bytes.map_or(0, |bytes| bytes.parse().unwrap())
    };
    for (is_reverse, corrupt_offset) in [(false, 25_000), (true, 575_000)] {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let db = treering_lsm::Db::open(directory.path(), Default::default()).unwrap();
        let store = LsmStore::new(db, record_options());
        let family = ColumnFamily::Records(KeyspaceId(1));
        let mut random = treering_random::Random::new(1);
        let put = |key: &Key| {
            let value = (0..10_000).map(|_| random.next_u64() as u8).collect();
            Change::Put(family, key.stored().clone(), value)
        };
        let changes = numbered(0..60).iter().map(put).collect();
        store.execute(&StoreRequest::write(changes, true)).unwrap();
        store.db().flush().unwrap();
        let mut paths = std::fs::read_dir(directory.path()).unwrap().map(|it| it.unwrap().path());
        let path = paths.find(|path| path.extension().is_some_and(|it| it == "blob")).unwrap();
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(b"corrupt", corrupt_offset).unwrap();
        file.sync_all().unwrap();
        PosixDisk::new().open(&path, OpenMode::READ).unwrap().advise(0, 1 << 30, Advice::DontNeed);

        let mut limits = PageLimits::bytes(1 << 20);
        (limits.count_max, limits.is_reverse) = (30, is_reverse);
        let bytes_before = device_read_bytes();
        store.execute(&StoreRequest::Scan(family, Span::partition(b"p"), limits)).unwrap_err();
        match device_read_bytes() - bytes_before {
            0 => eprintln!("skipped: the file system has no device, or the kernel no counter"),
            bytes => assert!((300_000..390_000).contains(&bytes), "{bytes}"),
        }
    }
}

fn puts(keys: &[Key], value: &'static str, operation: u64) -> Write {
    let entries = keys.iter().map(|key| Entry::put(key, value)).collect();
    let operation = OperationId(operation);
    Write::new(entries, Level::Quorum).with_operation(operation).synced()
}

fn is_invalid(response: &Response) -> bool {
    matches!(response, Response::Error(RequestError::Invalid { .. }))
}

#[test]
fn keyspace_scan_reads_records_on_one_replica_and_detects_a_difference() {
    let mut fixture = Fixture::new("quorum", 3);
    let written = fixture.keys_in(0, 40);
    fixture.put(&written, 100);
    for node in [2, 3] {
        fixture.mini.failing.insert(NodeId(node), |request| {
            let reads_records = matches!(request, StoreRequest::Scan(ColumnFamily::Records(_), ..));
            reads_records.then_some(StoreError::Failed)
        });
    }
    // The first tablet fits a page, and makes the later slices narrower than a tablet.
    for is_reverse in [false, true] {
        let options = options(|it| (it.page_bytes, it.is_reverse) = (16 << 10, is_reverse));
        let pages = fixture.scan(NODE, &Selection::default(), options);
        assert_eq!(keys(&pages).len(), written.len());
        assert!(is_reverse || pages.len() > 4, "{} pages", pages.len());
    }

    fixture.mini.failing.clear();
    fixture.mini.partition(&[1], &[2, 3]);
    fixture.mini.execute(NodeId(2), fixture.keyspace, puts(&written[..1], "missed", 9));
    fixture.mini.cut.clear();
    assert!(fixture.values().contains(&Bytes::from("missed")));
}

#[test]
fn leaf_digests_do_not_confirm_an_unsynced_value() {
    let mut fixture = Fixture::new("quorum", 3);
    for node in [2, 3] {
        fixture.mini.stuck.insert(NodeId(node), |request| {
            matches!(request, StoreRequest::Write { is_synced: true, .. })
        });
    }
    let keys = fixture.keys_in(0, 1);
    fixture.write(vec![Entry::put(&keys[0], "oak")], Level::ONE);
    let mut scan = fixture.open(&Selection::default(), ScanOptions::default()).unwrap();
    let request = read(scan.next_target(1).unwrap().1, Level::Quorum);
    let response = fixture.mini.execute(NODE, fixture.keyspace, request);
    assert!(matches!(response, Response::Error(_)), "{response:?}");
}

#[test]
fn group_takes_one_round_trip_and_its_writes_are_deduplicated_one_by_one() {
    let mut fixture = Fixture::new("quorum", 3);
    let (keys, before) = (fixture.keys_in(0, 5), fixture.mini.message_count);
    let response = fixture.write_group(1, puts(&keys, "old", 100));
    assert!(matches!(&response, Response::Written(it) if it.seen.len() == 5), "{response:?}");
    assert_eq!(fixture.mini.message_count - before, 4);
    fixture.write_group(2, puts(&keys, "new", 200));
    for (key, operation) in keys.chunks(1).zip(100..) {
        let retry = puts(key, "old", operation).retried_after_ms(1);
        let response = fixture.mini.execute(NodeId(3), fixture.keyspace, retry);
        assert!(matches!(response, Response::Written(_)), "{response:?}");
    }
    fixture.write_group(1, puts(&keys[1..], "old", 101));
    assert_eq!(fixture.values(), ["new"; 5]);
}

#[test]
fn group_replaces_values_that_its_coordinator_has_missed() {
    let mut fixture = Fixture::new("quorum", 3);
    let keys = fixture.keys_in(0, 3);
    fixture.mini.partition(&[1], &[2, 3]);
    assert!(matches!(fixture.write_group(2, puts(&keys, "old", 100)), Response::Written(_)));
    fixture.mini.advance_time(5000);
    fixture.mini.cut.clear();
    fixture.write_group(1, puts(&keys, "new", 200));
    assert_eq!(fixture.values(), ["new"; 3]);
}

#[test]
fn slow_replica_holds_a_bounded_size_of_groups_and_gets_the_others_later() {
    let (mut fixture, slow) = (Fixture::new("quorum", 3), NodeId(3));
    // Received records get 2/7 of this, which is less than 4 of the groups.
    fixture.mini.nodes.get_mut(&slow).unwrap().0.limit_request_memory(14 << 20);
    fixture.mini.stuck.insert(slow, |request| matches!(request, StoreRequest::BulkLoad(_)));
    let (keys, value) = (fixture.keys_in(0, 200), Bytes::from(vec![7; 105_000]));
    for keys in keys.chunks(10) {
        let entries = keys.iter().map(|key| Entry::put(key, value.clone())).collect();
        let response = fixture.write_group(1, Write::new(entries, Level::Quorum));
        assert!(matches!(response, Response::Written(_)), "{response:?}");
    }
    let gauges = fixture.mini.nodes[&slow].0.gauges().remove(0).1;
    assert!(gauges.contains(&(metrics::RECORDS_IN_FLIGHT, 3)), "{gauges:?}");

    fixture.mini.stop(slow, false, 0);
    fixture.mini.stuck.clear();
    fixture.mini.start(slow);
    fixture.mini.advance_time(30_000_000);
    let stored = keys.iter().map(|key| key.stored().clone()).collect();
    let read = StoreRequest::read(ColumnFamily::Records(fixture.keyspace), stored);
    let Ok(StoreResponse::Values(values)) = fixture.mini.nodes[&slow].1.execute(&read) else {
        panic!("the read failed");
    };
    assert_eq!(values.iter().flatten().count(), 200);
}

#[test]
fn invalid_or_misdirected_group_is_refused() {
    let mut fixture = Fixture::new("quorum", 4);
    let keys = fixture.keys_in(0, 2);
    let two_tablets = puts(&[keys.clone(), fixture.keys_in(1, 1)].concat(), "v", 1);
    let same_key = puts(&[keys.clone(), keys.clone()].concat(), "v", 1);
    let retry = puts(&keys, "v", 1).retried_after_ms(1);
    let linearizable = puts(&keys, "v", 1).with_level(Level::Linearizable);
    for group in [two_tablets, same_key, retry, linearizable] {
        assert!((1..=4).all(|node| is_invalid(&fixture.write_group(node, group.clone()))));
    }
    assert!(fixture.values().is_empty());
    let refuses = |node: &u64| is_invalid(&fixture.write_group(*node, puts(&keys, "v", 0)));
    assert_eq!((1..=4).filter(refuses).count(), 1, "one node is not a replica");
    assert!(is_invalid(&Fixture::new("local", 3).write_group(1, puts(&keys, "v", 1))));
}
