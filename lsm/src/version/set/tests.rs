//! Tests of the `set` module.

use super::*;
use crate::base::error::Error;
use crate::base::key::FileNumber;
use crate::base::options::KeyspaceOptions;
use crate::io::Disk;
use crate::io::sim::{Call, LossModel, SimDisk};
use crate::mem::budget::MemoryBudget;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

fn context(disk: &SimDisk) -> Arc<TableContext> {
    let budget = MemoryBudget::new(4 << 20);
    Arc::new(TableContext::new(Arc::new(disk.clone()), PathBuf::from("/db"), budget))
}

fn keyspace(id: u32, name: &str) -> KeyspaceRecord {
    let (id, name) = (KeyspaceId(id), name.to_owned());
    KeyspaceRecord { id, name, options: KeyspaceOptions::default(), expires_from: 0 }
}

fn with_keyspace(id: u32, name: &str) -> VersionEdit {
    VersionEdit { keyspaces: vec![keyspace(id, name)], ..VersionEdit::default() }
}

#[test]
fn old_manifest_rejects_edits_if_new_one_may_be_current() {
    // Every acknowledged edit must be in the manifest that the next open reads.
    let disk = SimDisk::new(1);
    disk.create_directory(Path::new("/db")).unwrap();
    let mut set = VersionSet::new(context(&disk), keyspace(0, "default"));
    set.rewrite(FileNumber(1), &VersionEdit::default()).unwrap();
    let renamed = AtomicBool::new(false);
    let is_sync_after_rename = move |call: Call, _: &Path| {
        let was_renamed = renamed.fetch_or(call == Call::Rename, Ordering::Relaxed);
        was_renamed && call == Call::SyncDirectory
    };
    // `true`: inject the fault only once.
    disk.fail_matching(is_sync_after_rename, libc::EIO, true);
    assert!(set.rewrite(FileNumber(2), &VersionEdit::default()).is_err());
    assert_eq!(disk.fault_count(), 1);
    assert!(set.apply(&with_keyspace(1, "late")).is_err());
    for image in [disk.after_kill(), disk.after_power_cut(1, LossModel::DropAll)] {
        let set = VersionSet::recover(context(&image)).unwrap().unwrap();
        assert!(set.keyspace("late").is_none());
    }
}

#[test]
fn old_manifest_stays_usable_after_rewrite_hits_full_disk() {
    let disk = SimDisk::new(1);
    disk.create_directory(Path::new("/db")).unwrap();
    let mut set = VersionSet::new(context(&disk), keyspace(0, "default"));
    set.rewrite(FileNumber(1), &VersionEdit::default()).unwrap();
    disk.fail_matching(|call, _| call == Call::Write, libc::ENOSPC, true);
    let result = set.rewrite(FileNumber(2), &VersionEdit::default());
    assert!(matches!(result, Err(Error::NoSpace { .. })));
    set.apply(&with_keyspace(1, "kept")).unwrap();
    let image = disk.after_power_cut(1, LossModel::DropAll);
    let set = VersionSet::recover(context(&image)).unwrap().unwrap();
    assert!(set.keyspace("kept").is_some());
}
