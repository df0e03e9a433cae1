//! Unpacks the archives in `fixtures`, and starts nodes on them.
//!
//! Restored nodes dial the peer addresses in their metadata. Those are unusual loopback addresses,
//! and a [`Fixture`] binds all of them before any node starts, so nothing else can listen there.

use crate::process::{ServerProcess, output, wait_until};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use treering_lsm::{Db, Options, ReadOptions};

/// The contents of `expected.json`.
#[derive(Deserialize)]
pub(crate) struct Expected {
    nodes: Vec<RecordedNode>,
    /// Settings by keyspace name, under the keys of `status --json`.
    pub(crate) keyspaces: BTreeMap<String, BTreeMap<String, serde_json::Value>>,
    pub(crate) entries: Vec<Entry>,
    /// The members that only some fixtures have. `make_0_3_0.py` defines them.
    #[serde(flatten)]
    pub(crate) more: serde_json::Value,
}

#[derive(Deserialize)]
struct RecordedNode {
    data: PathBuf,
    client: SocketAddr,
    peer: SocketAddr,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Entry {
    pub(crate) keyspace: String,
    pub(crate) key: String,
    pub(crate) sort: String,
    /// Hexadecimal, newest first. Empty if the entry was deleted.
    pub(crate) values: Vec<String>,
    pub(crate) expires: bool,
    /// For siblings, the hexadecimal causal context that the release returned.
    pub(crate) context: Option<String>,
    /// In a Raft keyspace, the version and the expiry time that the release assigned.
    pub(crate) version: Option<u64>,
    pub(crate) expires_ms: Option<u64>,
    /// Whether only a substitute has the entry.
    #[serde(default)]
    pub(crate) is_held: bool,
}

impl Expected {
    pub(crate) fn read(directory: &Path) -> Expected {
        serde_json::from_slice(&std::fs::read(directory.join("expected.json")).unwrap()).unwrap()
    }

    pub(crate) fn set_tablets(&mut self, keyspace: &str, count: u64) {
        self.keyspaces.get_mut(keyspace).unwrap().insert("tablets".to_owned(), count.into());
    }
}

/// Unpacks `fixtures/<name>.tar.xz` into a new directory.
pub(crate) fn unpack(name: &str) -> TempDir {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/release/fixtures");
    let directory = tempfile::tempdir().unwrap();
    let archive = fixtures.join(format!("{name}.tar.xz"));
    output(Command::new("tar").arg("-xJf").arg(archive).arg("-C").arg(directory.path()));
    directory
}

/// Returns the files in `directory` whose names contain `pattern`, in order.
pub(crate) fn files_of(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let paths = directory.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let matches = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().contains(pattern);
    let mut paths: Vec<_> = paths.filter(matches).collect();
    paths.sort();
    paths
}

/// An unpacked archive of node directories. It must outlive its nodes.
pub(crate) struct Fixture {
    pub(crate) expected: Expected,
    directory: TempDir,
    /// The addresses of the nodes that have not started, by node index.
    reservations: BTreeMap<usize, [TcpSocket; 2]>,
    /// Excludes other tests, in any process, that use the same addresses.
    _lock: TcpListener,
}

/// Binds `address` without listening: connections are refused, and no one else can listen.
fn reserve(address: SocketAddr) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    // An earlier run may have left connections in TIME_WAIT.
    socket.set_reuseaddr(true).unwrap();
    socket.bind(address).unwrap_or_else(|error| panic!("the fixture needs {address}: {error}"));
    socket.set_reuseaddr(false).unwrap();
    socket
}

impl Fixture {
    pub(crate) fn unpack(name: &str) -> Fixture {
        let directory = unpack(name);
        let expected = Expected::read(directory.path());

        let first = expected.nodes[0].client;
        let mut lock = None;
        wait_until("no other test uses the fixture's addresses", || {
            lock = TcpListener::bind((first.ip(), first.port() - 1)).ok();
            lock.is_some()
        });
        let reservations = expected.nodes.iter().map(|it| [it.client, it.peer].map(reserve));
        let reservations = reservations.enumerate().collect();
        Fixture { expected, directory, reservations, _lock: lock.unwrap() }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn data(&self, index: usize) -> PathBuf {
        self.path().join(&self.expected.nodes[index].data)
    }

    /// Starts nodes together on their recorded addresses, and waits until they serve.
    pub(crate) fn start<const N: usize>(&mut self, indexes: [usize; N]) -> [ServerProcess; N] {
        let mut nodes = indexes.map(|index| {
            let recorded = &self.expected.nodes[index];
            let addresses = [recorded.client, recorded.peer].map(|it| it.to_string());
            // Lets the server bind. The socket itself may live on in a child that has just forked.
            for socket in self.reservations.remove(&index).into_iter().flatten() {
                socket.set_reuseaddr(true).unwrap();
            }
            ServerProcess::spawn(
                ServerProcess::serve_command(&self.data(index), &addresses),
                &addresses[0],
            )
        });
        nodes.iter_mut().for_each(ServerProcess::wait_until_serving);
        nodes
    }

    /// Returns the keys in those engine keyspaces of a stopped node whose names end in `suffix`.
    pub(crate) fn stored_keys(&self, index: usize, suffix: &str) -> Vec<Vec<u8>> {
        let db = Db::open_read_only(self.data(index), Options::default()).unwrap();
        let mut keys = Vec::new();
        for name in db.keyspace_names().iter().filter(|name| name.ends_with(suffix)) {
            let keyspace = db.keyspace(name).unwrap();
            let entries = keyspace.range(.., &ReadOptions::default()).unwrap();
            keys.extend(entries.map(|entry| entry.unwrap().0.to_vec()));
        }
        db.close().unwrap();
        keys
    }
}
