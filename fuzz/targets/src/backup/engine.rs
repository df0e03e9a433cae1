//! The directory of a `BackupEngine`.
//!
//! ```text
//! contents:  for each file, its name and its bytes, each after its length u16
//! ```

use crate::archive::{DIRECTORY, Files, create_disk, read_files};
use crate::input::{Input, put_part};
use crate::{round_trip, samples};
use std::sync::Arc;
use treering_lsm::base::checksum::context_checksum;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::{BackupEngine, Db, Environment, Error, Result};

const FILE_COUNT_MAX: usize = 8;
const RESTORED: &str = "/restored";

fn environment(disk: &SimDisk) -> Environment {
    Environment::manual(Arc::new(disk.clone()))
}

pub(super) fn accepts(mut input: Input<'_>, fixes_checksums: bool) -> bool {
    let mut files = Files::new();
    while !input.is_empty() && files.len() < FILE_COUNT_MAX {
        let (name, mut bytes) = (String::from_utf8_lossy(input.part()), input.part().to_vec());
        if let Some(id) = name.strip_suffix(".backup").and_then(|id| id.parse().ok()) {
            if let Some((body, checksum)) = bytes.split_last_chunk_mut().filter(|_| fixes_checksums)
            {
                *checksum = context_checksum(id, 0, body).to_le_bytes();
            }
            round_trip::is_accepted(&bytes, |bytes| BackupEngine::reencode_catalog(bytes, id));
        }
        if name.starts_with(char::is_alphanumeric) && !name.contains('/') {
            files.insert(name.into_owned(), bytes);
        }
    }
    match restore(&environment(&create_disk(&files))) {
        Ok(is_restored) => is_restored,
        // `InvalidOption` rejects a directory that is not meant for backups.
        Err(Error::Corruption { .. } | Error::NewerFormat { .. } | Error::InvalidOption { .. }) => {
            false
        }
        Err(error) => panic!("expected a corruption error, got: {error:?}"),
    }
}

/// Restores and opens the newest backup, and deletes the others. Returns false if there is none.
fn restore(environment: &Environment) -> Result<bool> {
    let backups = BackupEngine::open_in(environment, DIRECTORY)?;
    backups.list_unreadable()?;
    let Some(newest) = backups.list()?.pop() else { return Ok(false) };
    let verified = backups.verify(newest.id);
    backups.restore(newest.id, RESTORED)?;
    verified.expect("a restore verifies each file");
    Db::open_in(environment.clone(), RESTORED, samples::tiny_options())?.verify()?;
    backups.delete_old(1)?;
    Ok(true)
}

/// Returns a directory with two backups that share a table.
pub(super) fn directory() -> Vec<u8> {
    let disk = SimDisk::new(1);
    let create = || -> Result<()> {
        let db = Db::open_in(environment(&disk), "/source", samples::tiny_options())?;
        let mut backups = BackupEngine::open_in(&environment(&disk), DIRECTORY)?;
        for key in [b"oak", b"yew"] {
            db.default_keyspace().put(key, b"value")?;
            backups.create(&db)?;
        }
        Ok(())
    };
    create().expect("no faults are injected");
    let mut contents = Vec::new();
    for (name, bytes) in read_files(&disk) {
        put_part(&mut contents, name.as_bytes());
        put_part(&mut contents, &bytes);
    }
    contents
}
