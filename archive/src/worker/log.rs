//! Uploads the changes of several tablets as one file.

use super::job::Job;
use super::task::{LogRange, Logged, READ_TIME_MAX};
use crate::base::error::{ErrorKind, Result};
use crate::format::changes::put_change;
use crate::format::file::Node;
use crate::format::shift::{Shift, time_of};
use tokio::time::Instant;

pub(super) async fn upload(
    job: &Job<'_>,
    keyspace: u32,
    ranges: &[LogRange],
    shift: Option<Shift>,
) -> Result<Logged> {
    let (mut contents, mut positions) = (Vec::new(), Vec::new());
    let (mut first, mut last) = (u64::MAX, 0);
    let (started, mut has_room) = (Instant::now(), true);
    for LogRange { span, after, until } in ranges {
        let (mut position, mut error) = (*after, None);
        while has_room && position < *until && error.is_none() {
            match job.host.changes(keyspace, span, position).await {
                Ok(page) if page.position > position => {
                    position = page.position;
                    for (version, entry) in page.changes {
                        let version = time_of(shift, version);
                        (first, last) = (first.min(version), last.max(version));
                        put_change(&mut contents, version, entry);
                    }
                }
                Ok(_) => error = Some(ErrorKind::Unavailable.with_message("a replica is behind")),
                Err(cause) => error = Some(cause),
            }
            has_room = contents.len() < job.file_bytes() && started.elapsed() < READ_TIME_MAX;
        }
        positions.push((position, error));
        if !has_room {
            break;
        }
    }
    let file = if contents.is_empty() { None } else { Some(job.upload(contents).await?) };
    Ok(Logged { node: file.map(|file| Node { file, height: 0, first, last }), positions })
}
