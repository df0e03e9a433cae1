//! Runs a list of operations under one configuration and records the output of every step.
//!
//! A session lasts from opening the database until it is closed or crashes. One run can have
//! several sessions.

use super::list::{Look, Move, Operation, Step, TRANSACTIONS, operator_of};
use super::setting::{Body, End, Setting};
use crate::drive::{Failure, panic_count};
use crate::world::{Aside, Change, What, bounds, keyspace_name, tiny_options};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;
use treering_lsm::base::clock::SystemClock;
use treering_lsm::base::hash::key_hash;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{
    Background, Db, Environment, Error, IngestOptions, Keyspace, KeyspaceOptions, PinnedSlice,
    ReadOptions, Snapshot, Transaction, WriteBatch, WriteOptions,
};

/// The maximum number of entries read by a prefix scan.
const PREFIX_MAX: usize = 50;
/// The maximum number of files in one ingest.
const INGESTED_FILES: usize = 2;

/// Optional instrumentation for a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Watch {
    /// The index of a step whose output is kept as text.
    pub(super) line: Option<usize>,
    /// The session, and the I/O index within it, at which the power fails.
    pub(super) cut: Option<(usize, u64)>,
}

/// The result of a run.
#[derive(Debug)]
pub(super) struct Outcome {
    /// The hash of each step's output.
    pub(super) lines: Vec<u64>,
    /// The output of the step selected by `RunOptions::capture_step`.
    pub(super) watched: Option<String>,
    /// A summary of internal activity: compactions, trivial moves and files per level, and
    /// restarts. It shows whether two configurations really did different work.
    pub(super) behaviour: Vec<u64>,
    /// The trace hash and I/O count of each session. Empty for real files.
    pub(super) traces: Vec<(u64, u64)>,
    /// The disk at the time of the power failure, if there was one.
    pub(super) dead: Option<SimDisk>,
}

/// Where the database's files are stored.
enum Ground {
    Sim(SimDisk),
    Files(TempDir),
}

pub(super) struct Player<'a> {
    pub(super) setting: &'a Setting,
    watch: Watch,
    ground: Ground,
    db: Option<Db>,
    pub(super) keyspaces: Vec<Keyspace>,
    snapshots: BTreeMap<u64, Snapshot>,
    pub(super) transactions: [Option<Transaction>; TRANSACTIONS],
    /// The output of the current step.
    pub(super) answer: Vec<u8>,
    outcome: Outcome,
}

/// Runs `list` on a new database.
///
/// # Errors
/// Fails if the engine returns an error that the list does not provoke, if `verify` finds
/// corruption, or if a background thread panics.
pub(super) fn play(list: &[Step], setting: &Setting, watch: Watch) -> Result<Outcome, Failure> {
    let panics = panic_count();
    let mut player = Player::new(setting, watch)?;
    let result = player.all(list);
    if let Ground::Sim(disk) = &player.ground {
        player.outcome.traces.push((disk.trace(), disk.io_count()));
        if disk.power_is_cut() {
            player.outcome.dead = Some(disk.clone());
            return Ok(player.outcome);
        }
    }
    if !setting.is_deterministic() && panic_count() > panics {
        return Err("a background thread panicked".to_owned());
    }
    let at = player.outcome.lines.len();
    result.map_err(|error| format!("step {at}: {error}"))?;
    Ok(player.outcome)
}

impl<'a> Player<'a> {
    fn new(setting: &'a Setting, watch: Watch) -> Result<Player<'a>, Failure> {
        let ground = match setting.body {
            Body::Sim | Body::SimThreads => Ground::Sim(SimDisk::new(setting.seed)),
            Body::Files(_) => {
                let directory = tempfile::tempdir();
                Ground::Files(directory.map_err(|error| format!("cannot create a temporary directory: {error}"))?)
            }
        };
        let outcome = Outcome {
            lines: Vec::new(),
            watched: None,
            behaviour: Vec::new(),
            traces: Vec::new(),
            dead: None,
        };
        Ok(Player {
            setting,
            watch,
            ground,
            db: None,
            keyspaces: Vec::new(),
            snapshots: BTreeMap::new(),
            transactions: [const { None }; TRANSACTIONS],
            answer: Vec::new(),
            outcome,
        })
    }

    pub(super) fn db(&self) -> &Db {
        self.db.as_ref().expect("the database is open between operations")
    }

    fn open(&mut self) -> Result<(), Error> {
        let mut options = self.setting.options.clone();
        options.default_keyspace = self.options_of(0);
        if let Ground::Sim(disk) = &self.ground {
            let life = self.outcome.traces.len();
            if let Some((_, index)) = self.watch.cut.filter(|(at, _)| *at == life) {
                disk.cut_power_at(index);
            }
        }
        let db = Db::open_in(self.environment()?, self.place("db"), options)?;
        self.keyspaces.clear();
        for name in db.keyspace_names() {
            self.keyspaces.push(db.keyspace(&name)?);
        }
        self.db = Some(db);
        Ok(())
    }

    pub(super) fn environment(&self) -> Result<Environment, Error> {
        match (&self.ground, self.setting.body) {
            (Ground::Files(_), Body::Files(choice)) => Environment::system(choice),
            (Ground::Sim(disk), body) => {
                let mut environment = Environment::manual(Arc::new(disk.clone()));
                if body == Body::SimThreads {
                    environment.clock = Arc::new(SystemClock::new());
                    environment.background = Background::Threads;
                }
                Ok(environment)
            }
            (Ground::Files(_), _) => unreachable!("only the `Files` backend creates a directory"),
        }
    }

    fn place(&self, name: &str) -> PathBuf {
        match &self.ground {
            Ground::Files(directory) => directory.path().join(name),
            Ground::Sim(_) => Path::new("/").join(name),
        }
    }

    pub(super) fn aside(&self) -> Result<Aside, Error> {
        Ok(Aside::new(self.environment()?.disk, self.place("aside")))
    }

    /// Returns the configuration's options for a keyspace, with the merge operator that the list
    /// requires.
    fn options_of(&self, at: usize) -> KeyspaceOptions {
        let setting = self.setting;
        let options = if at == 0 { &setting.options.default_keyspace } else { &setting.others };
        let mut options = options.clone();
        options.merge_operator = Some(operator_of(at).to_owned());
        options
    }

    fn all(&mut self, list: &[Step]) -> Result<(), Error> {
        self.open()?;
        for (index, step) in list.iter().enumerate() {
            self.answer.clear();
            self.interfere(step.id)?;
            self.operate(&step.operation, step.id)?;
            self.outcome.lines.push(key_hash(&self.answer));
            if self.watch.line == Some(index) {
                self.outcome.watched = Some(self.answer.escape_ascii().to_string());
            }
        }
        self.let_go();
        self.db().verify()?;
        self.look_back();
        self.keyspaces.clear();
        self.db.take().expect("the database is open between operations").close()
    }

    fn operate(&mut self, operation: &Operation, id: u64) -> Result<(), Error> {
        match operation {
            Operation::Write(Change { keyspace, key, what }) => {
                let keyspace = self.keyspace(usize::from(*keyspace));
                let written = match what {
                    What::Put(value) => keyspace.put(key, value),
                    What::Merge(operand) => keyspace.merge(key, operand),
                    What::Delete => keyspace.delete(key),
                    What::DeleteTo(end) => keyspace.delete_range(bounds(key, end)),
                };
                self.refusal(written)
            }
            Operation::Batch(writes) => self.batch(writes),
            Operation::IndexedBatch(acts) => self.indexed_batch(acts),
            Operation::Transaction(number, acts) => self.transaction(*number, acts),
            Operation::Commit(number) => self.commit(*number),
            Operation::Ingest(at, changes) => {
                let (like, how) = (tiny_options().default_keyspace, IngestOptions::default());
                self.aside()?.ingest(self.keyspace(*at), changes, INGESTED_FILES, &like, &how)
            }
            Operation::Carry(look, (start, end), to) => {
                let (from, options) = (self.keyspace(look.at), self.options(*look, id));
                let aside = self.aside()?;
                let count = aside.carry(from, bounds(start, end), &options, self.keyspace(*to))?;
                self.answer.extend_from_slice(&count.to_le_bytes());
                Ok(())
            }
            Operation::Get(look, key) => {
                let found = self.keyspace(look.at).get_with(key, &self.options(*look, id))?;
                self.note_value(found.as_ref());
                Ok(())
            }
            Operation::MultiGet(look, keys) => {
                let slices: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
                let found = self.keyspace(look.at).multi_get(&slices, &self.options(*look, id));
                found.into_iter().try_for_each(|found| {
                    self.note_value(found?.as_ref());
                    Ok(())
                })
            }
            Operation::Range(look, (low, high), ends) => {
                let bounds = (as_slice(low), as_slice(high));
                let mut range = self.keyspace(look.at).range(bounds, &self.options(*look, id))?;
                for front in ends {
                    let entry = if *front { range.next() } else { range.next_back() };
                    self.note_entry(entry.transpose()?);
                }
                Ok(())
            }
            Operation::Prefix(look, prefix) => {
                let range = self.keyspace(look.at).prefix(prefix, &self.options(*look, id))?;
                range.take(PREFIX_MAX).try_for_each(|entry| {
                    self.note_entry(Some(entry?));
                    Ok(())
                })
            }
            Operation::Walk(look, bounds, moves) => self.walk(*look, bounds, moves, id),
            Operation::Whole(look) => {
                let options = self.options(*look, id);
                for entry in self.keyspace(look.at).range(.., &options)? {
                    self.note_entry(Some(entry?));
                }
                for entry in self.keyspace(look.at).range(.., &options)?.rev() {
                    self.note_entry(Some(entry?));
                }
                Ok(())
            }
            Operation::Snapshot(slot) => {
                let snapshot = self.db().snapshot();
                self.snapshots.insert(*slot, snapshot);
                Ok(())
            }
            Operation::Release(slot) => {
                self.snapshots.remove(slot);
                Ok(())
            }
            Operation::CreateKeyspace => {
                let at = self.keyspaces.len();
                let made = self.db().create_keyspace(&keyspace_name(at), self.options_of(at))?;
                self.keyspaces.push(made);
                Ok(())
            }
            Operation::DropKeyspace => match self.keyspaces.len() {
                // Reducing the list may have removed the matching `CreateKeyspace`.
                1 => Ok(()),
                count => {
                    self.keyspaces.truncate(count - 1);
                    self.db().drop_keyspace(&keyspace_name(count - 1))
                }
            },
            Operation::SetOptions(at, drawn) => {
                let at = at % self.keyspaces.len();
                let own = self.options_of(at);
                let mut options = drawn.as_deref().unwrap_or(&own).clone();
                (options.merge_operator, options.ttl) = (own.merge_operator, own.ttl);
                self.keyspaces[at].set_options(options)
            }
            Operation::Rest => self.rest(id),
        }
    }

    /// Returns a keyspace by index. The index wraps around, because reducing the list may have
    /// removed a `CreateKeyspace`.
    pub(super) fn keyspace(&self, at: usize) -> &Keyspace {
        &self.keyspaces[at % self.keyspaces.len()]
    }

    fn options(&self, look: Look, id: u64) -> ReadOptions {
        let mut random = self.random(!id);
        let mut due = |one_in: u64| one_in > 0 && random.one_in(one_in);
        ReadOptions {
            fill_cache: !due(self.setting.no_fill_one_in),
            read_ahead: !due(self.setting.no_ahead_one_in),
            snapshot: look.slot.and_then(|slot| self.snapshots.get(&slot)).cloned(),
            ..ReadOptions::default()
        }
    }

    /// Records the rejection of an empty key as output, so that the error text must be the same
    /// under every configuration. Other errors are returned.
    pub(super) fn refusal(&mut self, written: Result<(), Error>) -> Result<(), Error> {
        match written {
            Err(error @ Error::KeyTooLarge { .. }) => {
                self.answer.extend_from_slice(error.to_string().as_bytes());
                Ok(())
            }
            other => other,
        }
    }

    fn batch(&mut self, changes: &[Change]) -> Result<(), Error> {
        let mut batch = WriteBatch::new();
        for change in changes {
            let keyspace = self.keyspace(usize::from(change.keyspace));
            let added = change.add_to(&mut batch, keyspace);
            self.refusal(added)?;
        }
        self.db().write(&batch, &WriteOptions::default())
    }

    fn walk(
        &mut self,
        look: Look,
        bounds: &(Option<Vec<u8>>, Option<Vec<u8>>),
        moves: &[Move],
        id: u64,
    ) -> Result<(), Error> {
        let mut options = self.options(look, id);
        (options.lower_bound, options.upper_bound) = bounds.clone();
        let mut cursor = self.keyspace(look.at).cursor(&options)?;
        for step in moves {
            let moved = match step {
                Move::First => cursor.seek_to_first(),
                Move::Last => cursor.seek_to_last(),
                Move::Seek(key) => cursor.seek(key),
                Move::SeekForPrev(key) => cursor.seek_for_prev(key),
                Move::Next => cursor.next(),
                Move::Prev => cursor.prev(),
            };
            let entry = moved?.then(|| (cursor.key().to_vec(), cursor.pin_value()));
            self.note_entry(entry);
        }
        Ok(())
    }

    /// Releases all snapshots and open transactions.
    fn let_go(&mut self) {
        self.snapshots.clear();
        self.transactions.fill_with(|| None);
    }

    /// Ends a phase and, if the configuration asks for it, restarts the database.
    fn rest(&mut self, id: u64) -> Result<(), Error> {
        self.let_go();
        let (ends, mut random) = (&self.setting.ends, self.random(id ^ 1 << 40));
        if ends.is_empty() || !random.one_in(self.setting.end_one_in) {
            return Ok(());
        }
        let end = *random.pick(ends);
        self.look_back();
        self.outcome.behaviour.push(1 + end as u64);
        self.keyspaces.clear();
        let db = self.db.take().expect("the database is open between operations");
        let next = match (&self.ground, end) {
            (Ground::Files(_), _) => {
                db.close()?;
                None
            }
            (Ground::Sim(disk), End::Kill) => {
                let next = disk.after_kill();
                self.outcome.traces.push((disk.trace(), disk.io_count()));
                Some(next)
            }
            (Ground::Sim(disk), End::Close) => {
                db.close()?;
                self.outcome.traces.push((disk.trace(), disk.io_count()));
                Some(disk.after_kill())
            }
        };
        if let Some(disk) = next {
            self.ground = Ground::Sim(disk);
        }
        self.open()
    }

    /// Records the per-level statistics of the session that is ending.
    fn look_back(&mut self) {
        for keyspace in self.db().stats().keyspaces {
            for level in keyspace.levels {
                self.outcome.behaviour.extend([level.compactions, level.moves, level.files]);
            }
        }
    }

    pub(super) fn note_value(&mut self, value: Option<&PinnedSlice>) {
        match value {
            Some(value) => {
                self.answer.push(b'=');
                self.answer.extend_from_slice(value);
            }
            None => self.answer.push(b'-'),
        }
        self.answer.push(b'\n');
    }

    pub(super) fn note_entry(&mut self, entry: Option<(Vec<u8>, PinnedSlice)>) {
        if let Some((key, _)) = &entry {
            self.answer.extend_from_slice(key);
        }
        self.note_value(entry.map(|(_, value)| value).as_ref());
    }
}

fn as_slice(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(key) => Bound::Included(key),
        Bound::Excluded(key) => Bound::Excluded(key),
        Bound::Unbounded => Bound::Unbounded,
    }
}
