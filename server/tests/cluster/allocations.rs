//! Limits the allocations per request, from the client's socket to the WAL.
//!
//! Each test runs its nodes inside a child process of its own, and counts all threads except the
//! client's. `bench/kv/suite/count.py` shows which functions allocate.

use super::node::NodeProcess;
use super::three_nodes::block_on;
use futures_util::future::join_all;
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use treering_server::client::{Client, Keyspace, Options};
use treering_server::serve::serve;
use treering_server::settings::PartialSettings;

const CHILD_VARIABLE: &str = "TREERING_TEST_COUNTS_ALLOCATIONS";
const CLIENT_COUNT: u64 = 64;
const KEY_COUNT: u64 = 10 * CLIENT_COUNT;
/// After these bursts, each record has its full list of superseded operations.
const WARM_UP_COUNT: u64 = 100;
const BURST_COUNT_MAX: u64 = 5000;

static ALLOCATION_COUNT: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_CLIENT: Cell<bool> = const { Cell::new(false) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: every call is forwarded unchanged to the system allocator. The provided `alloc_zeroed`
// and `realloc` call `alloc`.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATION_COUNT.fetch_add(u64::from(!IS_CLIENT.get()), Ordering::Relaxed);
        // SAFETY: see above.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Starts a node that runs until this process exits.
fn start_node(seed: Option<&NodeProcess>) -> NodeProcess {
    let node = NodeProcess::new(&[]);
    let settings = PartialSettings {
        data: Some(node.data_path().to_owned()),
        listen: node.client_address.parse().ok(),
        peer_listen: node.peer_address.parse().ok(),
        join: seed.map(|seed| vec![seed.peer_address.clone()]),
        memory: Some("1GiB".to_owned()),
        threads: Some(1),
        ..PartialSettings::default()
    };
    let settings = settings.complete().unwrap();
    let (sender, started) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        block_on(serve(settings, std::future::pending(), |_, _| sender.send(()).unwrap())).unwrap();
    });
    started.recv().unwrap();
    node
}

/// Returns the fewest allocations per request in any burst. Background work adds some, and so does
/// a busy machine that splits the burst, so the search goes on while they are above `limit`.
async fn count(limit: f64, request: impl AsyncFn(String)) -> f64 {
    let mut count_min = f64::MAX;
    for burst in 0..BURST_COUNT_MAX {
        let (start, first) = (ALLOCATION_COUNT.load(Ordering::Relaxed), burst * CLIENT_COUNT);
        let keys = (first..first + CLIENT_COUNT).map(|key| format!("key{}", key % KEY_COUNT));
        join_all(keys.map(|key| request(key))).await;
        let count = ALLOCATION_COUNT.load(Ordering::Relaxed) - start;
        if burst >= WARM_UP_COUNT {
            count_min = count_min.min(count as f64 / CLIENT_COUNT as f64);
        }
        if count_min <= limit {
            break;
        }
    }
    count_min
}

/// Checks the allocations of all nodes per put and per get, for each engine.
fn check(node_count: usize, limits: [(&str, [f64; 2]); 2]) {
    if std::env::var_os(CHILD_VARIABLE).is_none() {
        // The longer a burst takes, the more background work it includes.
        let _alone = crate::overlap::run_alone();
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", std::thread::current().name().unwrap()]);
        child.args(["--include-ignored", "--nocapture"]);
        let output = child.env(CHILD_VARIABLE, "1").output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        println!("{text}");
        return assert!(output.status.success() && text.contains("1 passed"));
    }
    IS_CLIENT.set(true);
    let mut nodes = Vec::new();
    (0..node_count).for_each(|_| nodes.push(start_node(nodes.first())));
    for (engine, [put_max, get_max]) in limits {
        nodes[0].cli_ok(&["keyspace", "create", engine, "--engine", engine]);
        nodes[0].wait_for_rebalancing();
        let [put, get] = block_on(async {
            let options = Options { timeout: Duration::from_secs(50), ..Options::default() };
            let client = Client::connect_with([&nodes[0].client_address], options).await.unwrap();
            let keyspace: Keyspace = client.keyspace(engine);
            let put =
                count(put_max, async |key| drop(keyspace.put(key, &[7; 100][..]).await.unwrap()));
            let get = count(get_max, async |key| drop(keyspace.get(key).await.unwrap()));
            [put.await, get.await]
        });
        println!("{engine}: {put:.2} allocations per put, {get:.2} per get");
        assert!(put > 0.0 && put <= put_max && get <= get_max);
        nodes[0].cli_ok(&["keyspace", "drop", engine]);
    }
}

#[test]
#[ignore = "ci"]
fn requests_to_one_node_allocate_little() {
    check(1, [("quorum", [5.5, 1.0]), ("raft", [6.0, 4.3])]);
}

#[test]
#[ignore = "ci"]
fn replicated_requests_allocate_little() {
    check(3, [("quorum", [9.0, 5.5]), ("raft", [16.0, 6.5])]);
}
