//! Multipart uploads of a size that is not known in advance.

use super::client::{Client, transfer_time};
use crate::base::error::{Error, ErrorKind, Result};
use object_store::multipart::{MultipartStore, PartId};
use object_store::{MultipartId, PutPayload};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Returns the size of a part, or `None` after the last. S3 allows 10,000 parts of 5 MiB to 5 GiB.
/// Cloudflare R2 requires equal parts, so they grow only beyond the size of any usual tablet.
fn part_bytes(index: usize) -> Option<u64> {
    let doubling_count = index.saturating_sub(4_700) / 420;
    (index < 10_000).then(|| (8 << 20) << doubling_count.min(9))
}

/// Writes an object on a blocking thread. Its errors wrap an [`Error`], and are permanent. Dropping
/// it aborts the upload, which blocks too.
///
/// It fills one part while it uploads another. A part has 8 MiB, and more after 40 GiB.
pub struct ObjectWriter {
    client: Arc<Client>,
    runtime: Handle,
    name: String,
    buffer: Vec<u8>,
    /// Is set while a multipart upload is open.
    id: Option<MultipartId>,
    parts: Vec<PartId>,
    in_flight: Option<JoinHandle<Result<PartId>>>,
    error: Option<Error>,
}

impl ObjectWriter {
    pub(super) fn new(client: &Arc<Client>, runtime: &Handle, name: &str) -> ObjectWriter {
        ObjectWriter {
            client: client.clone(),
            runtime: runtime.clone(),
            name: name.into(),
            buffer: Vec::new(),
            id: None,
            parts: Vec::new(),
            in_flight: None,
            error: None,
        }
    }

    /// Creates or replaces the object atomically. After an error, it is the old or the new one.
    pub fn finish(mut self) -> Result<()> {
        self.error.take().map_or(Ok(()), Err)?;
        let Some(id) = self.id.clone() else {
            let contents = std::mem::take(&mut self.buffer).into();
            return self.runtime.block_on(self.client.put(&self.name, contents));
        };
        if !self.buffer.is_empty() {
            self.send_part()?;
        }
        self.wait_for_part()?;
        let (client, key) = (&self.client, self.client.key(&self.name)?);
        // The server may take minutes to join the parts.
        let time = Duration::from_secs(60 + self.parts.len() as u64 / 4);
        let done =
            client.send(time, || client.s3.complete_multipart(&key, &id, self.parts.clone()));
        self.runtime.block_on(done).map_err(|it| client.error("write", &self.name, it))?;
        self.id = None;
        Ok(())
    }

    fn append(&mut self, data: &[u8]) -> Result<usize> {
        self.error.clone().map_or(Ok(()), Err)?;
        let index = self.parts.len() + usize::from(self.in_flight.is_some());
        let part_bytes = part_bytes(index).ok_or_else(|| {
            let file = self.client.describe(&self.name);
            ErrorKind::Invalid.with_message(format!("{file} exceeds the size limit of S3"))
        })?;
        let free_bytes = part_bytes as usize - self.buffer.len();
        let taken_bytes = data.len().min(free_bytes);
        self.buffer.reserve_exact(free_bytes);
        self.buffer.extend_from_slice(&data[..taken_bytes]);
        if taken_bytes == free_bytes {
            self.send_part()?;
        }
        Ok(taken_bytes)
    }

    fn send_part(&mut self) -> Result<()> {
        self.wait_for_part()?;
        let (client, name, index) = (self.client.clone(), self.name.clone(), self.parts.len());
        let key = client.key(&name)?;
        let id = match self.id.clone() {
            Some(id) => id,
            None => {
                let id = client.send(Duration::ZERO, || client.s3.create_multipart(&key));
                self.runtime.block_on(id).map_err(|it| client.error("write", &name, it))?
            }
        };
        self.id = Some(id.clone());
        let time = transfer_time(self.buffer.len() as u64);
        let part = PutPayload::from(std::mem::take(&mut self.buffer));
        self.in_flight = Some(self.runtime.spawn(async move {
            let result = client.send(time, || client.s3.put_part(&key, &id, index, part.clone()));
            result.await.map_err(|it| client.error("write", &name, it))
        }));
        Ok(())
    }

    fn wait_for_part(&mut self) -> Result<()> {
        if let Some(task) = self.in_flight.take() {
            let part = self.runtime.block_on(task);
            self.parts.push(part.map_err(|it| ErrorKind::Unavailable.with_message(it))??);
        }
        Ok(())
    }
}

impl Write for ObjectWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.append(data).map_err(|error| io::Error::other(self.error.insert(error).clone()))
    }

    /// Does nothing, because a part has a minimum size.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for ObjectWriter {
    fn drop(&mut self) {
        let (Some(id), Ok(key)) = (self.id.take(), self.client.key(&self.name)) else { return };
        if let Some(task) = &self.in_flight {
            task.abort();
        }
        let (client, name) = (self.client.clone(), self.name.clone());
        let abort = self.runtime.spawn(async move {
            let result = client.send(Duration::ZERO, || client.s3.abort_multipart(&key, &id)).await;
            if let Err(failure) = result {
                let error = client.error("abort the upload of", &name, failure);
                tracing::warn!(error = error.message, "uploaded parts may remain in the bucket");
            }
        });
        // The task is cancelled only if the runtime has stopped, and then no request is possible.
        let _ = self.runtime.block_on(abort);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_equal_for_40_gib_and_hold_5_tib() {
        let sizes = Vec::from_iter((0..).map_while(part_bytes));
        assert!(sizes.len() <= 10_000);
        assert!(sizes.iter().all(|it| (5 << 20..=5 << 30).contains(it)));
        assert!(sizes.iter().take_while(|it| **it == sizes[0]).sum::<u64>() >= 40 << 30);
        assert!(sizes.iter().sum::<u64>() >= 5 << 40);
    }
}
