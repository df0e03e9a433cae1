//! The file mover: streams a checkpoint to whoever wants a backup, from a thread of its own.
//!
//! It reads through tokio-uring, the next piece while the last one is sent, and by plain calls where the engine has no ring either. No thread that serves waits for it.
//!
//! Promises:
//! 1. The pieces end without an error only if all were sent. CURRENT comes last: what was broken off is no database.
//! 2. The checkpoint keeps tables that the database needs no more, so it goes when the stream ends, however it ends; after the death of the process, at the next start.

use super::checkpoint;
use crate::base::error::{Error, Result};
use crate::base::wire::v1::BackupResponse;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use treering_lsm::Db;
use treering_lsm::base::checksum;
use treering_lsm::file::name::CURRENT;

/// Bytes of a read, and of a message.
const PIECE_BYTES: u64 = 1 << 20;
/// Pieces that wait to be sent.
const AHEAD_COUNT: usize = 4;
/// Who takes no piece for so long gets no more.
const PATIENCE: Duration = Duration::from_secs(60);

/// What comes of a backup.
pub type Pieces = mpsc::Receiver<Result<BackupResponse>>;
type Sender = mpsc::Sender<Result<BackupResponse>>;

/// The mover of a node.
#[derive(Clone, Debug)]
pub struct Mover {
    /// Of the checkpoint that is being sent.
    directory: PathBuf,
    turn: Arc<Semaphore>,
}

impl Mover {
    /// One that works in the node's directory of checkpoints, under a name that no operator can give.
    pub fn new(checkpoints: &Path) -> Mover {
        let mover =
            Mover { directory: checkpoints.join(".backup"), turn: Arc::new(Semaphore::new(1)) };
        mover.tidy();
        mover
    }

    /// Begins a backup of a node that is alone in its cluster or not; `None` while another one is under way.
    ///
    /// # Errors
    /// The system has no thread to give.
    pub fn begin(&self, db: Db, is_alone: bool) -> io::Result<Option<Pieces>> {
        let Ok(turn) = Arc::clone(&self.turn).try_acquire_owned() else { return Ok(None) };
        let (sender, pieces) = mpsc::channel(AHEAD_COUNT + 1);
        let last_word = sender.clone().try_reserve_owned().expect("the channel is new");
        let mover = self.clone();
        std::thread::Builder::new().name("treering-mover".to_owned()).spawn(move || {
            let sent = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                mover.run(db, is_alone, &sender)
            }));
            mover.tidy();
            // Before the stream ends: who has seen that may begin the next one.
            drop(turn);
            if let Err(error) =
                sent.unwrap_or_else(|_| Err(Error::Refused("the mover has panicked".to_owned())))
            {
                tracing::warn!(%error, "a backup was broken off");
                last_word.send(Err(error));
            }
        })?;
        Ok(Some(pieces))
    }

    fn run(&self, db: Db, is_alone: bool, sender: &Sender) -> Result<()> {
        checkpoint::make(&db, &self.directory, is_alone)?;
        let has_ring = db.stats().io_backend.starts_with("uring");
        drop(db);
        match has_ring.then(|| tokio_uring::Runtime::new(&tokio_uring::builder())) {
            Some(Ok(runtime)) => runtime.block_on(self.send(Source::ring, sender)),
            _ => {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
                runtime
                    .map_err(Error::file(&self.directory))?
                    .block_on(self.send(Source::Plain, sender))
            }
        }
    }

    async fn send(&self, source: fn(std::fs::File) -> Source, sender: &Sender) -> Result<()> {
        let files = self.list().map_err(Error::file(&self.directory))?;
        let total_bytes = files.iter().map(|(_, size)| size).sum();
        for (name, size) in files {
            let path = self.directory.join(&name);
            let source = source(std::fs::File::open(&path).map_err(Error::file(&path))?);
            for offset in (0..size.max(1)).step_by(PIECE_BYTES as usize) {
                let length = PIECE_BYTES.min(size - offset) as usize;
                let bytes = source.read(offset, length).await.map_err(Error::file(&path))?;
                let (file, checksum) = (name.clone(), checksum::extend(0, &bytes));
                let piece =
                    BackupResponse { file, offset, bytes: bytes.into(), checksum, total_bytes };
                let untaken =
                    |_| Error::Refused("who asked for the backup does not take it".to_owned());
                sender.send_timeout(Ok(piece), PATIENCE).await.map_err(untaken)?;
            }
        }
        Ok(())
    }

    /// Names and sizes, in the order in which they are sent.
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.directory)? {
            let entry = entry?;
            files.push((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len()));
        }
        files.sort_by_key(|(name, _)| name == CURRENT);
        Ok(files)
    }

    fn tidy(&self) {
        if let Err(error) = std::fs::remove_dir_all(&self.directory)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "{} is left of a backup: remove it", self.directory.display());
        }
    }
}

/// A file, and how it is read.
enum Source {
    Ring(tokio_uring::fs::File),
    Plain(std::fs::File),
}

impl Source {
    fn ring(file: std::fs::File) -> Source {
        Source::Ring(tokio_uring::fs::File::from_std(file))
    }

    async fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        let (read, bytes) = match self {
            // It cannot be asked for nothing.
            Source::Ring(_) if length == 0 => (Ok(()), bytes),
            Source::Ring(file) => file.read_exact_at(bytes, offset).await,
            Source::Plain(file) => (file.read_exact_at(&mut bytes, offset), bytes),
        };
        read.map(|()| bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_lsm::{IoChoice, Options};
    use treering_replication::sim::Chance;

    #[tokio::test]
    async fn a_backup_leaves_nothing_behind_whether_it_is_taken_or_not() {
        for io in [IoChoice::Auto, IoChoice::Posix] {
            let directory = tempfile::tempdir().unwrap();
            let mut options = Options::default();
            options.io = io;
            let db = Db::open(directory.path(), options).unwrap();
            // More than is read ahead, and no compression makes it less.
            let mut chance = Chance::new(1);
            let value: Vec<_> = (0..PIECE_BYTES).map(|_| chance.next_u64().to_le_bytes()).collect();
            db.put(b"oak", value.as_flattened()).unwrap();
            let mover = Mover::new(&directory.path().join("checkpoints"));

            let mut untaken = mover.begin(db.clone(), true).unwrap().unwrap();
            untaken.recv().await.unwrap().unwrap();
            assert!(mover.begin(db.clone(), true).unwrap().is_none(), "one at a time");
            drop(untaken);
            drop(mover.turn.acquire().await);
            assert!(!mover.directory.exists());

            let mut pieces = mover.begin(db, false).unwrap().unwrap();
            let (mut bytes, mut last) = (0, BackupResponse::default());
            while let Some(piece) = pieces.recv().await {
                last = piece.unwrap();
                bytes += last.bytes.len() as u64;
            }
            assert_eq!((&last.file[..], last.total_bytes), (CURRENT, bytes));
            assert!(!mover.directory.exists());
        }
    }
}
