//! A test keyspace whose entries disappear without being deleted: their TTL expires, a compaction
//! filter removes them, or the keyspace is dropped and recreated. It also has guard keys, at which
//! the engine splits its tables.
//!
//! The timing of compactions is unpredictable, so the model tracks whether each entry must be
//! present, may be present, or must be absent.

use super::change::Change;
use super::sizes::{DIRECTORY, tiny_options};
use crate::drive::Failure;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    CompactionFilter, Db, Environment, Error, FilterEntry, FilterVerdict, Options, ReadOptions,
};

/// The keyspace's name.
pub(super) const NAME: &str = "passing";
/// The keyspace's number in a [`Change`].
pub(super) const PASSING: u8 = 2;
/// The minimum time for which an entry is retained.
const TTL: Duration = Duration::from_secs(8);
/// How long after its TTL an entry must be gone, once background work has run.
const LATE: Duration = Duration::from_secs(4);
/// The guard keys. They fall between the keys that the workload writes.
const GUARDS: [&str; 2] = ["key1", "key2"];
/// The compaction filter removes values that start with this byte.
const UNWANTED: u8 = b'-';

#[derive(Debug)]
struct Unwanted;

impl CompactionFilter for Unwanted {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterVerdict {
        match entry.value.first() {
            Some(&UNWANTED) => FilterVerdict::Remove,
            _ => FilterVerdict::Keep,
        }
    }
}

/// The model of one entry. Each key is written only once.
#[derive(Clone, Debug)]
struct Entry {
    value: Vec<u8>,
    /// The number of the commit that wrote the entry.
    commit: usize,
    written: Duration,
    /// `Some(true)` if the keyspace has since been dropped, `Some(false)` if a drop was attempted
    /// but not acknowledged.
    is_dropped: Option<bool>,
}

/// A model of a keyspace with a TTL and a compaction filter, which the workload may also drop.
#[derive(Debug, Default)]
pub struct Passing {
    /// Shared by every open of the database, so that time carries over across crashes.
    clock: Arc<ManualClock>,
    entries: BTreeMap<Vec<u8>, Entry>,
    /// True if the keyspace must exist after any crash.
    is_there: bool,
}

impl Passing {
    /// Opens the database on a simulated disk, with the shared clock and manual background work.
    ///
    /// # Errors
    /// Returns the errors of [`Db::open_in`].
    pub fn open(&self, disk: &SimDisk) -> Result<Db, Error> {
        let clock: Arc<dyn Clock> = self.clock.clone();
        let environment = Environment { clock, ..Environment::manual(Arc::new(disk.clone())) };
        Db::open_in(environment, DIRECTORY, options())
    }

    /// Creates the keyspace if it does not exist.
    ///
    /// # Errors
    /// Returns any storage engine error.
    pub fn make(&mut self, db: &Db) -> Result<(), Error> {
        if !db.keyspace_names().iter().any(|name| name == NAME) {
            let mut options = tiny_options().default_keyspace;
            options.ttl = Some(TTL);
            db.create_keyspace(NAME, options)?.set_guard_keys(GUARDS)?;
        }
        self.is_there = true;
        Ok(())
    }

    /// Returns a put to include in commit number `commit`. The caller must attempt that commit
    /// next.
    pub fn change(&mut self, commit: usize) -> Change {
        let key = format!("key{}-{commit:06}", commit % 4).into_bytes();
        let mark = if commit.is_multiple_of(3) { "-" } else { "+" };
        let value = format!("{mark}{commit:050}").into_bytes();
        let (written, is_dropped) = (self.clock.now(), None);
        let entry = Entry { value: value.clone(), commit, written, is_dropped };
        self.entries.insert(key.clone(), entry);
        Change::put(PASSING, key, value)
    }

    /// Drops the keyspace and creates it again.
    ///
    /// # Errors
    /// Returns any storage engine error.
    pub fn drop_and_make(&mut self, db: &Db) -> Result<(), Error> {
        self.is_there = false;
        let all = |entries: &mut BTreeMap<Vec<u8>, Entry>, is_dropped| {
            let kept = entries.values_mut().filter(|it| it.is_dropped != Some(true));
            kept.for_each(|entry| entry.is_dropped = Some(is_dropped));
        };
        all(&mut self.entries, false);
        db.drop_keyspace(NAME)?;
        all(&mut self.entries, true);
        self.make(db)
    }

    /// Advances the clock by just over a third of the TTL.
    pub fn wait(&self) {
        self.clock.sleep(TTL / 3 + Duration::from_millis(100));
    }

    /// Checks the keyspace in a database that contains the first `commits` commits.
    ///
    /// # Errors
    /// Fails if an entry is lost, has reappeared after a drop, or was never written.
    pub fn check(&self, db: &Db, commits: usize) -> Result<(), Failure> {
        let keyspace = match db.keyspace(NAME) {
            Err(Error::KeyspaceNotFound { .. }) if !self.is_there => return Ok(()),
            other => other.map_err(|error| error.to_string())?,
        };
        let failed = |error: Error| format!("scan of {NAME:?}: {error}");
        let found = keyspace.range(.., &ReadOptions::default()).map_err(failed)?;
        let found: Result<Vec<_>, Error> = found.collect();
        let found: BTreeMap<Vec<u8>, Vec<u8>> =
            found.map_err(failed)?.into_iter().map(|(key, value)| (key, value.to_vec())).collect();
        let now = self.clock.now();
        for (key, value) in &found {
            let key_text = key.escape_ascii();
            let entry = self.entries.get(key).filter(|entry| entry.value == *value);
            let Some(entry) = entry.filter(|entry| entry.commit < commits) else {
                return Err(format!("{NAME:?} contains {key_text}, which no surviving commit wrote"));
            };
            if entry.is_dropped == Some(true) {
                return Err(format!("{key_text} reappeared after its keyspace was dropped"));
            }
        }
        let lost = self.entries.iter().find(|(key, entry)| {
            let must_stay = entry.commit < commits
                && entry.is_dropped.is_none()
                && entry.value.first() != Some(&UNWANTED)
                && now < entry.written + TTL;
            must_stay && !found.contains_key(*key)
        });
        match lost {
            Some((key, _)) => Err(format!("{NAME:?} lost key {}", key.escape_ascii())),
            None => Ok(()),
        }
    }

    /// Advances the clock past the TTL, runs all background work, and checks that the keyspace is
    /// empty. No power cut may be scheduled on the disk.
    ///
    /// # Errors
    /// Fails if an entry remains, and on any storage engine error.
    pub fn check_gone(&self, db: &Db) -> Result<(), Failure> {
        let failed = |error: Error| error.to_string();
        self.clock.sleep(TTL + LATE);
        while db.step().map_err(failed)? {}
        let Ok(keyspace) = db.keyspace(NAME) else { return Ok(()) };
        let mut left = keyspace.range(.., &ReadOptions::default()).map_err(failed)?;
        match left.next() {
            None => Ok(()),
            Some(entry) => {
                let key = entry.map_err(failed)?.0;
                Err(format!("{} is still present after its TTL", key.escape_ascii()))
            }
        }
    }

    /// Updates the model after a recovery that found `commits` commits. Discards lost, dropped and
    /// long-expired entries.
    pub fn settle(&mut self, commits: usize) {
        let now = self.clock.now();
        self.entries.retain(|_, entry| {
            entry.commit < commits
                && entry.is_dropped != Some(true)
                && now < entry.written + 4 * TTL
        });
    }
}

/// Returns [`tiny_options`] plus the compaction filter.
fn options() -> Options {
    let mut options = tiny_options();
    options.compaction_filters.push((NAME.to_owned(), Arc::new(Unwanted)));
    options
}
