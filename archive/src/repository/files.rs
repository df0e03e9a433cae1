//! Single files, with their envelope.

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::random_id;
use crate::format::catalog::Marker;
use crate::format::envelope::{self, FILE_BYTES_MAX, Key};
use crate::format::file::{File, MARKER};
use crate::format::slice::Layer;
use crate::format::summary::Summary;
use crate::storage::Store;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::sync::Arc;

/// The number of files that are read at once.
pub(crate) const READ_DEPTH: usize = 8;

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the types of an archive are serializable")
}

/// A target and its key.
#[derive(Clone)]
pub(crate) struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) key: Option<Key>,
}

impl Repository {
    pub(crate) fn seal(&self, name: &str, contents: &[u8]) -> Result<Bytes> {
        envelope::seal(name, self.key.as_ref(), contents)
    }

    pub(crate) fn unseal(&self, name: &str, file: Bytes) -> Result<Bytes> {
        envelope::open(name, &self.store.describe(name), self.key.as_ref(), file)
    }

    pub(crate) fn corrupt(&self, file: File, detail: impl Display) -> Error {
        Error::corrupt(self.store.describe(&file.name()), detail)
    }

    /// Reads a file without verifying it.
    pub(crate) async fn download(&self, file: File) -> Result<Bytes> {
        self.store.get(&file.name(), file.bytes.min(FILE_BYTES_MAX)).await
    }

    pub(crate) async fn read(&self, file: File) -> Result<Bytes> {
        self.unseal(&file.name(), self.download(file).await?)
    }

    pub(crate) async fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        let contents = self.unseal(name, self.store.get(name, FILE_BYTES_MAX).await?)?;
        serde_json::from_slice(&contents)
            .map_err(|it| Error::corrupt(self.store.describe(name), it))
    }

    pub(crate) fn decode_summary(&self, file: File, contents: &[u8]) -> Result<Summary> {
        postcard::from_bytes(contents).map_err(|error| self.corrupt(file, error))
    }

    /// Returns the combined summary of the first layers of a slice.
    pub(crate) async fn read_summary(&self, layers: &[Layer]) -> Result<Summary> {
        let files = Vec::from_iter(layers.iter().map(|layer| layer.summary));
        let mut reads = stream::iter(files)
            .map(|file| async move { self.decode_summary(file, &self.read(file).await?) })
            .buffered(READ_DEPTH);
        let mut summary = Summary::default();
        while let Some(layer) = reads.try_next().await? {
            summary.apply(layer);
        }
        Ok(summary)
    }

    /// Chooses a new file for `contents`, which [`Repository::upload`] then creates.
    pub(crate) fn prepare(&self, sequence: u64, contents: Vec<u8>) -> Result<(File, Bytes)> {
        let file = File { sequence, id: random_id(), bytes: 0 };
        let sealed = self.seal(&file.name(), &contents)?;
        Ok((File { bytes: sealed.len() as u64, ..file }, sealed))
    }

    pub(crate) async fn upload(&self, (file, sealed): (File, Bytes)) -> Result<File> {
        if self.store.create(&file.name(), sealed).await? {
            return Ok(file);
        }
        let message = format!("{} already exists", self.store.describe(&file.name()));
        Err(ErrorKind::Unavailable.with_message(message))
    }

    pub(crate) async fn write_json(&self, sequence: u64, value: &impl Serialize) -> Result<File> {
        self.upload(self.prepare(sequence, to_json(value))?).await
    }

    /// Fails unless this is the archive that was started. An unmounted directory is not.
    pub(crate) async fn check_marker(&self, archive_id: u64) -> Result<()> {
        match self.read_json::<Marker>(MARKER).await {
            Ok(marker) if marker.archive_id == archive_id => Ok(()),
            Err(error) if error.kind == ErrorKind::Corrupt => {
                Err(ErrorKind::Invalid.with_message(format!("{error}; choose another target")))
            }
            Err(error) if error.kind != ErrorKind::Missing => Err(error),
            _ => Err(ErrorKind::Invalid.with_message(format!(
                "{} does not hold this cluster's archive; all nodes must share the target. If it \
                 was emptied, run `treering archive stop --force` and `start`",
                self.store.describe("")
            ))),
        }
    }
}
