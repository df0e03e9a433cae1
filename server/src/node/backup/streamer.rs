//! The server side of `treering backup`: creates a temporary checkpoint and streams its files.
//!
//! Each backup runs on a dedicated thread, so it never blocks a serving thread. It reads ahead
//! while earlier chunks are being sent. Files are read with tokio-uring if the storage engine uses
//! io_uring, and with ordinary system calls otherwise.
//!
//! Guarantees:
//! 1. The stream ends without an error only if every chunk was sent. `CURRENT` is sent last, so an
//!    interrupted backup cannot be opened as a database.
//! 2. The checkpoint keeps obsolete files on disk, so it is removed when the stream ends for any
//!    reason. After a crash, it is removed at the next start.

use super::checkpoint;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::wire::v1::BackupResponse;
use treering_lsm::Db;
use treering_lsm::base::checksum;
use treering_lsm::file::name::CURRENT;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{BackupChunks as Pieces, BackupStreamer as Mover};

/// The size of one read, and of the payload of one response.
const CHUNK_BYTES: u64 = 1 << 20;
/// The number of chunks that are read ahead of the client.
const READ_AHEAD_COUNT: usize = 4;
/// The backup is aborted if the client accepts no chunk for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The chunks of a backup. If the backup fails, the last item is the error.
pub type BackupChunks = mpsc::Receiver<Result<BackupResponse>>;
type Sender = mpsc::Sender<Result<BackupResponse>>;

/// Streams backups of a node, one at a time.
#[derive(Clone, Debug)]
pub struct BackupStreamer {
    /// The directory of the temporary checkpoint.
    directory: PathBuf,
    running: Arc<Semaphore>,
}

impl BackupStreamer {
    /// Creates a streamer, and removes any checkpoint left by a crash. The temporary checkpoint is
    /// `.backup` in `checkpoints`, a name that operators cannot use for their own checkpoints.
    pub fn new(checkpoints: &Path) -> BackupStreamer {
        let streamer = BackupStreamer {
            directory: checkpoints.join(".backup"),
            running: Arc::new(Semaphore::new(1)),
        };
        streamer.remove_checkpoint();
        streamer
    }

    /// Starts a backup, or returns `None` if another one is in progress. `is_alone` means that the
    /// cluster has a single node.
    ///
    /// # Errors
    /// Fails if the backup thread cannot be spawned.
    pub fn start(&self, db: Db, is_alone: bool) -> io::Result<Option<BackupChunks>> {
        let Ok(permit) = Arc::clone(&self.running).try_acquire_owned() else { return Ok(None) };
        let (sender, chunks) = mpsc::channel(READ_AHEAD_COUNT + 1);
        let error_slot = sender.clone().try_reserve_owned().expect("a new channel has capacity");
        let streamer = self.clone();
        std::thread::Builder::new().name("treering-backup".to_owned()).spawn(move || {
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                streamer.run(db, is_alone, &sender)
            }));
            streamer.remove_checkpoint();
            // Release the permit before the stream ends, so that a client can start the next backup
            // as soon as it sees the end.
            drop(permit);
            if let Err(error) = result
                .unwrap_or_else(|_| Err(Error::Refused("the backup thread panicked".to_owned())))
            {
                tracing::warn!(%error, "backup aborted");
                error_slot.send(Err(error));
            }
        })?;
        Ok(Some(chunks))
    }

    fn run(&self, db: Db, is_alone: bool, sender: &Sender) -> Result<()> {
        checkpoint::create(&db, &self.directory, is_alone)?;
        let has_uring = db.stats().io_backend.starts_with("uring");
        drop(db);
        match has_uring.then(|| tokio_uring::Runtime::new(&tokio_uring::builder())) {
            Some(Ok(runtime)) => runtime.block_on(self.send(FileReader::uring, sender)),
            _ => {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
                runtime
                    .map_err(Error::file(&self.directory))?
                    .block_on(self.send(FileReader::Plain, sender))
            }
        }
    }

    async fn send(&self, source: fn(std::fs::File) -> FileReader, sender: &Sender) -> Result<()> {
        let files = self.list_files().map_err(Error::file(&self.directory))?;
        let total_bytes = files.iter().map(|(_, size)| size).sum();
        for (name, size) in files {
            let path = self.directory.join(&name);
            let source = source(std::fs::File::open(&path).map_err(Error::file(&path))?);
            for offset in (0..size.max(1)).step_by(CHUNK_BYTES as usize) {
                let length = CHUNK_BYTES.min(size - offset) as usize;
                let bytes = source.read_at(offset, length).await.map_err(Error::file(&path))?;
                let (file, checksum) = (name.clone(), checksum::extend(0, &bytes));
                let chunk =
                    BackupResponse { file, offset, bytes: bytes.into(), checksum, total_bytes };
                let client_gone = |_| {
                    Error::Refused("the backup client disconnected or stopped reading".to_owned())
                };
                sender.send_timeout(Ok(chunk), SEND_TIMEOUT).await.map_err(client_gone)?;
            }
        }
        Ok(())
    }

    /// Returns the names and sizes of the checkpoint's files, with `CURRENT` last.
    fn list_files(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.directory)? {
            let entry = entry?;
            files.push((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len()));
        }
        files.sort_by_key(|(name, _)| name == CURRENT);
        Ok(files)
    }

    fn remove_checkpoint(&self) {
        if let Err(error) = std::fs::remove_dir_all(&self.directory)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error,
                "cannot remove the temporary backup directory {}; delete it \
                 manually", self.directory.display());
        }
    }
}

/// An open file, read through io_uring or with ordinary system calls.
enum FileReader {
    Uring(tokio_uring::fs::File),
    Plain(std::fs::File),
}

impl FileReader {
    fn uring(file: std::fs::File) -> FileReader {
        FileReader::Uring(tokio_uring::fs::File::from_std(file))
    }

    async fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        let (result, bytes) = match self {
            // `read_exact_at` of tokio-uring does not support an empty buffer.
            FileReader::Uring(_) if length == 0 => (Ok(()), bytes),
            FileReader::Uring(file) => file.read_exact_at(bytes, offset).await,
            FileReader::Plain(file) => (file.read_exact_at(&mut bytes, offset), bytes),
        };
        result.map(|()| bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_lsm::{IoBackend, Options};
    use treering_random::Random;

    #[tokio::test]
    async fn checkpoint_is_removed_after_completed_and_abandoned_backups() {
        for io in [IoBackend::Auto, IoBackend::Posix] {
            let directory = tempfile::tempdir().unwrap();
            let mut options = Options::default();
            options.io = io;
            let db = Db::open(directory.path(), options).unwrap();
            // An incompressible value that is larger than the read-ahead.
            let mut random = Random::new(1);
            let value: Vec<_> = (0..CHUNK_BYTES).map(|_| random.next_u64().to_le_bytes()).collect();
            db.put(b"oak", value.as_flattened()).unwrap();
            let streamer = BackupStreamer::new(&directory.path().join("checkpoints"));

            let mut abandoned = streamer.start(db.clone(), true).unwrap().unwrap();
            abandoned.recv().await.unwrap().unwrap();
            assert!(streamer.start(db.clone(), true).unwrap().is_none(), "only one backup may run");
            drop(abandoned);
            drop(streamer.running.acquire().await);
            assert!(!streamer.directory.exists());

            let mut chunks = streamer.start(db, false).unwrap().unwrap();
            let (mut bytes, mut last_chunk) = (0, BackupResponse::default());
            while let Some(chunk) = chunks.recv().await {
                last_chunk = chunk.unwrap();
                bytes += last_chunk.bytes.len() as u64;
            }
            assert_eq!((&last_chunk.file[..], last_chunk.total_bytes), (CURRENT, bytes));
            assert!(!streamer.directory.exists());
        }
    }
}
