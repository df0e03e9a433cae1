//! The fuzz target for everything that this crate parses. It is not part of the API.
//!
//! ```text
//! input:  'l' │ a location
//!         'p' │ a plain file without its checksum
//!         'e' │ an encrypted file without its checksum
//!         'a' │ the contents of a catalog and of the files with IDs from 1, between `SEPARATOR`s
//! ```

use crate::base::entry::{Entry, put_entry};
use crate::base::error::{ErrorKind, Result};
use crate::format::catalog::{Base, Catalog, Chain, Keyspace};
use crate::format::changes::put_change;
use crate::format::definition::Definition;
use crate::format::envelope::{Key, checksum, open, seal};
use crate::format::file::{File, Node, parse_number};
use crate::format::slice::{Layer, Slice};
use crate::format::summary::{Leaf, Summary, fingerprint};
use crate::repository::to_json;
use crate::restore::{Archive, ReadOptions};
use crate::storage::{Location, Store};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use tokio::runtime::{Builder, Handle};
use treering_client::proto::Value;

const SEPARATOR: u8 = 0x1e;
const NAME: &str = "file";
const KEY: Key = Key::new([7; 32]);
/// Indexes that share their children can describe a tree of any size.
const READ_COUNT_MAX: u32 = 200;
/// An encrypted seed is a constant, because its salt is random.
const ENCRYPTED: [&str; 2] = [
    "545241520101ae1e66d1bd08a28a0d952c6f45cd06827d677d8d847544d29f73e59e102c7a04",
    "bd90f6992caadf1c2b572155c610a76d0258eb49cb5c57da4df740226924ab19675a11a94c",
];

/// Drives the downloads of restores.
static RUNTIME: LazyLock<Handle> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_time().build().expect("it needs no I/O");
    let handle = runtime.handle().clone();
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    handle
});

/// Gives each part of an input a valid envelope. The last number in a name selects the part.
struct Parts {
    parts: Vec<Vec<u8>>,
    read_count: AtomicU32,
}

#[async_trait]
impl Store for Parts {
    fn describe(&self, name: &str) -> String {
        name.to_owned()
    }

    async fn get(&self, name: &str, _: u64) -> Result<Bytes> {
        let index = name.split_once('-').and_then(|it| parse_number(it.1)).unwrap_or(0);
        let is_allowed = self.read_count.fetch_add(1, Ordering::Relaxed) < READ_COUNT_MAX;
        let part = self.parts.get(index as usize).filter(|_| is_allowed);
        seal(name, None, part.ok_or_else(|| ErrorKind::Missing.with_message(name))?)
    }

    async fn create(&self, name: &str, _: Bytes) -> Result<bool> {
        panic!("a restore has created {name}")
    }

    fn list(&self, _: &str) -> BoxStream<'static, Result<(String, u64)>> {
        stream::iter([Ok((format!("{:016x}", 1), 0))]).boxed()
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        panic!("a restore has deleted {names:?}")
    }
}

/// Returns whether the input is valid, and panics if it violates an invariant.
pub fn accepts(input: &[u8]) -> bool {
    match input {
        [b'l', text @ ..] => check_location(&String::from_utf8_lossy(text)).is_ok(),
        [b'p', body @ ..] => check_envelope(body, None).is_ok(),
        [b'e', body @ ..] => check_envelope(body, Some(&KEY)).is_ok(),
        [b'a', parts @ ..] => check_archive(parts).is_ok_and(|count| count > 0),
        _ => false,
    }
}

fn check_location(text: &str) -> Result<()> {
    let location: Location = text.parse()?;
    assert_eq!(location.to_string().parse(), Ok(location));
    Ok(())
}

fn check_envelope(body: &[u8], key: Option<&Key>) -> Result<()> {
    let contents = open(NAME, NAME, key, [body, &checksum(NAME, body)].concat().into())?;
    // A small file may have very large contents.
    let start = contents.slice(..contents.len().min(1 << 16));
    assert_eq!(open(NAME, NAME, key, seal(NAME, key, &start)?), Ok(start));
    Ok(())
}

/// Restores both ends of every window, and returns the number of entries.
fn check_archive(input: &[u8]) -> Result<usize> {
    let parts = input.split(|byte| *byte == SEPARATOR).map(Vec::from).collect();
    let store = Arc::new(Parts { parts, read_count: AtomicU32::new(0) });
    let archive = RUNTIME.block_on(Archive::open(store, None))?.expect("a catalog is listed");
    RUNTIME.block_on(archive.verify(None, drop))?;
    // The keyspaces need not have a time in common.
    let mut points = RUNTIME.block_on(archive.points(None, None)).unwrap_or_default();
    for report in archive.keyspaces() {
        for at_ms in report.windows.iter().flat_map(|it| [it.first_ms, it.last_ms]) {
            let result = RUNTIME.block_on(archive.points(Some(&report.name), Some(at_ms)));
            points.extend(result.inspect_err(|error| assert!(error.is_bad_file(), "{error}"))?);
        }
    }
    let mut count = 0;
    for point in points {
        for entry in point.entries(&RUNTIME, ReadOptions::default())? {
            assert!(!entry?.1.values.is_empty());
            count += 1;
        }
    }
    Ok(count)
}

fn archive_seed(engine: &str) -> Vec<u8> {
    let file = |id| File { sequence: 0, id, bytes: 99 };
    let node = |id, height| vec![Node { file: file(id), height, first: 0, last: 9000 }];
    let entry = Entry { key: "key".into(), values: vec![Value::default()], ..Entry::default() };
    let (mut data, mut changes) = (Vec::new(), Vec::new());
    let fingerprints = [fingerprint(put_entry(&mut data, entry.clone()))].into();
    let summary = postcard::to_stdvec(&Summary([(0, Leaf { digest: 1, fingerprints })].into()));
    put_change(&mut changes, 3000, Entry { sort: "sort".into(), ..entry.clone() });
    put_change(&mut changes, 4000, Entry { values: Vec::new(), ..entry });
    let layer = Layer { summary: file(2), data: Some(file(3)), weight: 9, added: 1, removed: 0 };
    let page = [Slice { layers: vec![layer], ..Slice::default() }];
    let bases = vec![Base { start: 1000, end: 2000, pages: node(1, 0), ..Base::default() }];
    let chain = Chain { bases, log: node(4, 1), end: 9000, ..Chain::default() };
    let definition = Definition { engine: engine.to_owned(), ..Definition::default() };
    let (closed, open) = (vec![chain.clone()], Some(chain));
    let keyspace = Keyspace { definition, closed, open, ..Keyspace::default() };
    let catalog = Catalog { keyspaces: [(0, keyspace)].into(), ..Catalog::default() };
    let summary = summary.expect("a summary is serializable");
    [to_json(&catalog), to_json(&page), summary, data, to_json(&node(5, 0)), changes]
        .join(&SEPARATOR)
}

/// Returns valid inputs of each kind.
pub fn seeds() -> Vec<Vec<u8>> {
    let plain = seal(NAME, None, &b"text".repeat(20)).expect("the file is small");
    let seeds = [
        (b'l', b"s3://bucket/some/prefix/".to_vec()),
        (b'l', b"/mnt/archive".to_vec()),
        (b'p', plain[..plain.len() - 4].to_vec()),
        (b'e', hex::decode(ENCRYPTED.concat()).expect("the constant is hexadecimal")),
        (b'a', archive_seed("raft")),
        (b'a', archive_seed("quorum")),
    ];
    seeds.map(|(kind, body)| [vec![kind], body].concat()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_random::Random;

    #[test]
    fn seeds_are_accepted_and_their_mutations_do_not_panic() {
        let mut random = Random::new(1);
        for seed in seeds() {
            assert!(accepts(&seed), "{}", seed.escape_ascii());
            for _ in 0..100 {
                let (mut input, index) = (seed.clone(), random.below(seed.len() as u64) as usize);
                input[index] ^= 1 << random.below(8);
                accepts(&input);
            }
        }
    }
}
