//! A test keyspace whose entries disappear without being deleted: their TTL expires, a compaction
//! filter removes them, or the keyspace is dropped and recreated. It also has guard keys, at which
//! the engine splits its tables.
//!
//! The timing of compactions is unpredictable, so the model tracks whether each entry must be
//! present, may be present, or must be absent.

use super::blobs::BlobOptions;
use super::change::Change;
use super::options::{DIRECTORY, manual_environment, tiny_options};
use crate::runner::TestFailure;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, ManualClock};
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    CompactionFilter, Db, Environment, Error, FilterDecision, FilterEntry, Options, ReadOptions,
};

/// The keyspace's name.
pub(super) const NAME: &str = "passing";
/// The keyspace's number in a [`Change`].
pub(super) const EXPIRING_KEYSPACE: u8 = 2;
/// The minimum time for which an entry is retained.
const TTL: Duration = Duration::from_secs(8);
/// How long after its TTL an entry must be gone, once background work has run.
const EXPIRY_SLACK: Duration = Duration::from_secs(4);
/// The guard keys. They fall between the keys that the workload writes.
const GUARD_KEYS: [&str; 2] = ["key1", "key2"];
/// The compaction filter removes values that start with this byte.
const REMOVE_PREFIX: u8 = b'-';

#[derive(Debug)]
struct RemovePrefixed;

impl CompactionFilter for RemovePrefixed {
    fn filter(&self, entry: &FilterEntry<'_>) -> FilterDecision {
        match entry.value.first() {
            Some(&REMOVE_PREFIX) => FilterDecision::Remove,
            _ => FilterDecision::Keep,
        }
    }
}

/// The model of one entry. Each key is written only once.
#[derive(Clone, Debug)]
struct Entry {
    value: Vec<u8>,
    /// The number of the commit that wrote the entry.
    commit_number: usize,
    write_time: Duration,
    /// `Some(true)` if the keyspace has since been dropped, `Some(false)` if a drop was attempted
    /// but not acknowledged.
    is_dropped: Option<bool>,
}

/// A model of a keyspace with a TTL and a compaction filter, which the workload may also drop.
#[derive(Debug, Default)]
pub struct ExpiringKeyspace {
    /// Shared by every open of the database, so that time carries over across crashes.
    clock: Arc<ManualClock>,
    entries: BTreeMap<Vec<u8>, Entry>,
    /// True if the keyspace must exist after any crash.
    must_exist: bool,
}

impl ExpiringKeyspace {
    /// Opens the database on a simulated disk, with the shared clock and manual background work.
    ///
    /// # Errors
    /// Returns the errors of [`Db::open_in`].
    pub fn open(&self, disk: &SimDisk) -> Result<Db, Error> {
        let clock: Arc<dyn Clock> = self.clock.clone();
        let environment = Environment { clock, ..manual_environment(disk) };
        Db::open_in(environment, DIRECTORY, options())
    }

    /// Creates the keyspace if it does not exist, with the blob options of the default keyspace.
    ///
    /// # Errors
    /// Returns any storage engine error.
    pub fn create(&mut self, db: &Db) -> Result<(), Error> {
        if !db.keyspace_names().iter().any(|name| name == NAME) {
            let blobs = BlobOptions::of(&db.default_keyspace().options()?);
            let mut options = blobs.with(tiny_options().default_keyspace);
            options.ttl = Some(TTL);
            db.create_keyspace(NAME, options)?.set_guard_keys(GUARD_KEYS)?;
        }
        self.must_exist = true;
        Ok(())
    }

    /// Returns a put to include in commit `commit_number`. The caller must attempt that commit
    /// next.
    pub fn next_change(&mut self, commit_number: usize) -> Change {
        let key = format!("key{}-{commit_number:06}", commit_number % 4).into_bytes();
        let prefix = if commit_number.is_multiple_of(3) { "-" } else { "+" };
        let value = format!("{prefix}{commit_number:050}").into_bytes();
        let (write_time, is_dropped) = (self.clock.now(), None);
        let entry = Entry { value: value.clone(), commit_number, write_time, is_dropped };
        self.entries.insert(key.clone(), entry);
        Change::put(EXPIRING_KEYSPACE, key, value)
    }

    /// Drops the keyspace and creates it again.
    ///
    /// # Errors
    /// Returns any storage engine error.
    pub fn recreate(&mut self, db: &Db) -> Result<(), Error> {
        self.must_exist = false;
        let mark_all = |entries: &mut BTreeMap<Vec<u8>, Entry>, is_dropped| {
            let undropped = entries.values_mut().filter(|entry| entry.is_dropped != Some(true));
            undropped.for_each(|entry| entry.is_dropped = Some(is_dropped));
        };
        mark_all(&mut self.entries, false);
        db.drop_keyspace(NAME)?;
        mark_all(&mut self.entries, true);
        self.create(db)
    }

    /// Advances the clock by just over a third of the TTL.
    pub fn advance_clock(&self) {
        self.clock.sleep(TTL / 3 + Duration::from_millis(100));
    }

    /// Checks the keyspace in a database that contains the first `commit_count` commits.
    ///
    /// # Errors
    /// Fails if an entry is lost, has reappeared after a drop, or was never written.
    pub fn check(&self, db: &Db, commit_count: usize) -> Result<(), TestFailure> {
        let keyspace = match db.keyspace(NAME) {
            Err(Error::KeyspaceNotFound { .. }) if !self.must_exist => return Ok(()),
            other => other.map_err(|error| error.to_string())?,
        };
        let to_failure = |error: Error| format!("scan of {NAME:?}: {error}");
        let actual = keyspace.range(.., &ReadOptions::default()).map_err(to_failure)?;
        let actual: Result<Vec<_>, Error> = actual.collect();
        let actual: BTreeMap<Vec<u8>, Vec<u8>> = actual
            .map_err(to_failure)?
            .into_iter()
            .map(|(key, value)| (key, value.to_vec()))
            .collect();
        let now = self.clock.now();
        for (key, value) in &actual {
            let key_text = key.escape_ascii();
            let entry = self.entries.get(key).filter(|entry| entry.value == *value);
            let Some(entry) = entry.filter(|entry| entry.commit_number < commit_count) else {
                return Err(format!(
                    "{NAME:?} contains {key_text}, which no surviving commit wrote"
                ));
            };
            if entry.is_dropped == Some(true) {
                return Err(format!("{key_text} reappeared after its keyspace was dropped"));
            }
        }
        let lost = self.entries.iter().find(|(key, entry)| {
            let must_stay = entry.commit_number < commit_count
                && entry.is_dropped.is_none()
                && entry.value.first() != Some(&REMOVE_PREFIX)
                && now < entry.write_time + TTL;
            must_stay && !actual.contains_key(*key)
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
    pub fn check_all_expired(&self, db: &Db) -> Result<(), TestFailure> {
        let to_failure = |error: Error| error.to_string();
        self.clock.sleep(TTL + EXPIRY_SLACK);
        while db.step().map_err(to_failure)? {}
        let Ok(keyspace) = db.keyspace(NAME) else { return Ok(()) };
        let mut remaining = keyspace.range(.., &ReadOptions::default()).map_err(to_failure)?;
        match remaining.next() {
            None => Ok(()),
            Some(entry) => {
                let key = entry.map_err(to_failure)?.0;
                Err(format!("{} is still present after its TTL", key.escape_ascii()))
            }
        }
    }

    /// Updates the model after a recovery that found `commit_count` commits. Discards lost, dropped
    /// and long-expired entries.
    pub fn reset_after_recovery(&mut self, commit_count: usize) {
        let now = self.clock.now();
        self.entries.retain(|_, entry| {
            entry.commit_number < commit_count
                && entry.is_dropped != Some(true)
                && now < entry.write_time + 4 * TTL
        });
    }
}

/// Returns [`tiny_options`] plus the compaction filter.
fn options() -> Options {
    let mut options = tiny_options();
    options.compaction_filters.push((NAME.to_owned(), Arc::new(RemovePrefixed)));
    options
}
