//! Changes of the cluster while a backup is in the middle of its scans.

use super::{
    BANK, back_up, balances, create, interrupt_backup, new_path, open_bank, open_changes,
    read_manifest, restored_total, start_empty, start_load, transfer_all,
};
use crate::clock;
use crate::node::{NodeProcess, signal, wait_until};
use crate::split_backups::split;
use std::fs;
use std::io::read_to_string;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;
use treering_client::proto::changes_request::Hold;
use treering_launcher::Process;

fn list(directory: &str) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path())
}

fn hold_id(path: &str) -> u64 {
    read_manifest(&format!("{path}.partial/PLAN"))["snapshot"]["held"]["id"].as_u64().unwrap()
}

/// A backup that is blocked on one file, whose name belongs to a FIFO.
struct PausedBackup {
    process: Process,
    fifo: String,
}

impl PausedBackup {
    fn spawn(node: &NodeProcess, path: &str, fifo: String) -> PausedBackup {
        assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());

        PausedBackup { process: node.start_cli(&["backup", "--cluster", path]), fifo }
    }

    /// Returns once all files but the one with `number` are scanned.
    fn start(node: &NodeProcess, path: &str, number: u32) -> PausedBackup {
        // The command accepts an existing directory only if it has a manifest.
        back_up(node, path, &["--no-snapshot"]);
        let partial = format!("{path}.partial");
        fs::rename(path, &partial).unwrap();
        PausedBackup::resume(node, path, number, list(&partial).count() - 1)
    }

    /// Like [`PausedBackup::start`], for an incomplete backup of `count` files.
    fn resume(node: &NodeProcess, path: &str, number: u32, count: usize) -> PausedBackup {
        let partial = format!("{path}.partial");
        let files = || list(&partial).filter(|it| it.extension().is_some_and(|it| it == "zst"));

        files().for_each(|file| fs::remove_file(file).unwrap());
        let backup = PausedBackup::spawn(node, path, format!("{partial}/{number:06}.tmp"));
        wait_until("the other files are scanned", || {
            node.cli_ok(&["keyspace", "list"]);
            files().count() == count - 1
        });
        backup
    }

    /// Lets the backup succeed, and returns its warnings.
    fn finish(self) -> String {
        self.finish_with(0)
    }

    fn finish_with(mut self, exit_code: i32) -> String {
        // After a stop the kernel restarts the blocked `open`, which then creates a regular file.
        signal(&self.process, libc::SIGSTOP);
        fs::remove_file(&self.fifo).unwrap();
        signal(&self.process, libc::SIGCONT);
        let stderr = read_to_string(self.process.stderr.take().unwrap()).unwrap();
        assert_eq!(self.process.wait().unwrap().code(), Some(exit_code), "{stderr}");
        stderr
    }
}

#[test]
#[ignore = "ci"]
fn backup_resumes_after_a_split() {
    let (node, target, directory) = (start_empty(), start_empty(), TempDir::new().unwrap());
    open_bank(&node);
    let (path, load) = (interrupt_backup(&node, &directory), start_load(&node));
    BANK.iter().for_each(|name| split(&node, name, 32));
    drop(load);
    transfer_all(&node, BANK);
    assert!(back_up(&node, &path, &[])["resumed_files"].as_u64().unwrap() >= 8);
    assert_eq!(restored_total(&target, &[&path]), 0);
    assert_eq!(balances(&target, &BANK), balances(&node, &BANK));
}

#[test]
#[ignore = "ci"]
fn backup_without_a_hold_notices_writes_in_every_part_of_a_tablet() {
    let (node, target, directory) = (start_empty(), start_empty(), TempDir::new().unwrap());
    open_bank(&node);
    assert!((1..=16).all(|id| open_changes(&node, Some(Hold { id, ttl_ms: 3_600_000 }))));
    // The plan keeps 8 tablets. The next run discards its files, and scans them after the split.
    let path = interrupt_backup(&node, &directory);
    split(&node, BANK[0], 32);
    let backup = PausedBackup::resume(&node, &path, 16, 16);
    for number in 0..6 {
        node.cli_ok(&["put", &format!("b{number}"), "7", "-k", BANK[0]]);
    }
    backup.finish();
    target.cli_ok(&["restore", &path]);
    assert_eq!(balances(&target, &BANK), balances(&node, &BANK));
}

#[test]
#[ignore = "ci"]
fn backup_omits_a_dropped_keyspace() {
    let (node, target, directory) = (start_empty(), start_empty(), TempDir::new().unwrap());
    open_bank(&node);
    // File 17 is that of the dropped keyspace, so a pause at 16 follows its scan.
    for (engine, file, is_held) in
        [("raft", 16, true), ("raft", 17, true), ("quorum", 17, true), ("raft", 16, false)]
    {
        if !is_held {
            assert!((1..=16).all(|id| open_changes(&node, Some(Hold { id, ttl_ms: 3_600_000 }))));
        }
        node.cli_ok(&["keyspace", "create", "loans", "--engine", engine, "--tablets", "1"]);
        let path = new_path(&directory);
        let backup = PausedBackup::start(&node, &path, file);
        node.cli_ok(&["keyspace", "drop", "loans"]);
        if engine == "raft" {
            transfer_all(&node, BANK);
        }
        let warnings = backup.finish();
        assert!(warnings.contains(r#""loans" was dropped"#), "{warnings}");
        assert!(!warnings.contains("scanned again"), "{warnings}");
        assert_eq!(list(&path).count(), 17, "the manifest and the files of the bank");
        assert_eq!(read_manifest(&format!("{path}/MANIFEST"))["snapshot"], "complete");
        target.cli_ok(&["restore", "--overwrite", &path]);
        assert_eq!(balances(&target, &BANK), balances(&node, &BANK));
    }
}

#[test]
fn resumed_backup_renews_its_hold_before_it_verifies_files() {
    let (node, directory) = (start_empty(), TempDir::new().unwrap());
    open_bank(&node);
    let path = interrupt_backup(&node, &directory);
    // A renewal is visible, because it takes the last of the 16 holds again.
    let hold = |id, ttl_ms| open_changes(&node, Some(Hold { id, ttl_ms }));
    assert!((1..16).all(|id| hold(id, 3_600_000)) && hold(hold_id(&path), 0));
    let file = format!("{path}.partial/000001.zst");
    fs::remove_file(&file).unwrap();
    let backup = PausedBackup::spawn(&node, &path, file);
    let mut writer = None;
    wait_until("the backup reads the file", || {
        let mut options = fs::File::options();
        writer = options.write(true).custom_flags(libc::O_NONBLOCK).open(&backup.fifo).ok();
        writer.is_some()
    });
    assert!(!hold(16, 3_600_000), "the hold was not renewed");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "outlasts the renewal of a hold, which takes a minute"]
    fn slow_backup_renews_its_hold_and_survives_the_loss_of_a_node() {
        const SHORT_HOLD_MS: u32 = 100_000;
        let (mut first, directory) = (start_empty(), TempDir::new().unwrap());
        let others = [(); 2].map(|()| NodeProcess::start(&["--join", &first.peer_address]));
        BANK.iter().for_each(|name| create(&first, name, &["--factor", "3"]));
        wait_until("all voters are promoted", || first.wait_for_rebalancing()["voters"][2] == 3);
        transfer_all(&first, BANK);
        let (path, loads) = (new_path(&directory), [&first, &others[0]].map(start_load));
        let backup = PausedBackup::start(&first, &path, 16);

        // Without a renewal, the shortened hold expires during the pause.
        let id = hold_id(&path);
        assert!(open_changes(&first, Some(Hold { id, ttl_ms: SHORT_HOLD_MS })));
        first.kill();
        // The load must continue, so this test cannot skip the time.
        std::thread::sleep(Duration::from_millis(u64::from(SHORT_HOLD_MS) + 5000));
        let late_load = start_load(&others[1]);
        let warnings = backup.finish();
        drop((loads, late_load));
        assert!(!warnings.contains("scanned again"), "{warnings}");
        assert_eq!(restored_total(&start_empty(), &[&path]), 0);
    }

    #[test]
    #[ignore = "outlasts the renewal of a hold, which takes a minute"]
    fn gap_in_a_renewal_stops_the_scan() {
        clock::enable();
        let (node, directory) = (start_empty(), TempDir::new().unwrap());
        open_bank(&node);
        let path = new_path(&directory);
        let backup = PausedBackup::start(&node, &path, 16);
        assert!(open_changes(&node, Some(Hold { id: hold_id(&path), ttl_ms: 0 })));
        transfer_all(&node, BANK);
        // The second attempt fails to discard this file, which preserves those of the first.
        let obstacle = format!("{path}.partial/000001.zst");
        fs::remove_file(&obstacle).unwrap();
        fs::create_dir(&obstacle).unwrap();
        clock::skip(&[node.process(), &backup.process], Duration::from_secs(75));
        assert!(backup.finish_with(4).contains("scanned again"));
        assert!(!fs::exists(format!("{path}.partial/000016.zst")).unwrap());
        fs::remove_dir(&obstacle).unwrap();
        back_up(&node, &path, &[]);
        assert_eq!(restored_total(&start_empty(), &[&path]), 0);
    }
}
