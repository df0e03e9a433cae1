//! Tests on real file systems: a database at the root of a new volume, and a full disk while the
//! blocks of the memory-mapped WAL ring buffer (`RING`) are shared with a reflink copy or are
//! sparse.

use super::process::run_isolated;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use treering_lsm::{Db, Error, Options};

fn options() -> Options {
    let mut options = Options::default();
    options.memory_limit = 24 << 20;
    options
}

pub(crate) fn run_script(script: &str, directory: &Path) -> bool {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stderr));
    output.status.success()
}

/// Runs `body` on the root of a new file system, which the script `mount` mounts on `mnt`. The
/// mount is in a private namespace, so it is removed when the test ends.
pub(crate) fn on_volume(mount: &str, body: impl FnOnce(&Path)) {
    if !run_script("unshare --mount true", Path::new("/")) {
        return println!("skipped: mounting needs root");
    }
    run_isolated(&["unshare", "--mount"], || {
        let directory = tempfile::tempdir().unwrap();
        if !run_script(&format!("mkdir mnt; {mount}"), directory.path()) {
            return println!("skipped: this machine cannot run `{mount}`");
        }
        body(&directory.path().join("mnt"));
        assert!(run_script("umount mnt", directory.path()));
    });
}

/// Allocates all free blocks, most of them with `fallocate` to avoid writing them.
fn fill_disk(root: &Path) {
    let script = "free=$(df --output=avail -B1 . | tail -1)
                  [ $free -lt 9000000 ] || fallocate -l $((free - 8000000)) .filler || true
                  sync -f .";
    assert!(run_script(script, root));
    let mut file = std::fs::File::create(root.join(".filler2")).unwrap();
    for bytes in [1 << 20, 4096] {
        while file.write_all(&vec![1; bytes]).is_ok() {}
        file.sync_all().unwrap();
    }
}

/// Writes until the full disk is reported, then frees space and checks every acknowledged write.
fn assert_reports_no_space(db: Db, root: &Path) {
    let key = |number: u32| number.to_be_bytes();
    let first_failure = (0..1_000_000).find_map(|n| Some((n, db.put(&key(n), &[7; 1000]).err()?)));
    let (count, error) = first_failure.expect("a write should have failed on the full disk");
    assert!(matches!(error, Error::NoSpace { .. }), "{error}");
    assert!(run_script("rm -f .filler .filler2; sync -f .", root));
    while let Err(error) = db.put(b"after", b"") {
        assert!(matches!(error, Error::NoSpace { .. }), "{error}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    // Copying the open database simulates the state after a process kill.
    db.wait_for_compactions().unwrap();
    db.put(b"last", b"").unwrap();
    assert!(run_script("cp -a db killed", root));
    let db = Db::open(root.join("killed"), options()).unwrap();
    assert!((0..count).all(|number| db.get(&key(number)).unwrap().is_some()));
    assert!(db.get(b"last").unwrap().is_some());
}

fn reflink_copy_then_full_disk(root: &Path) {
    let db = Db::open(root.join("db"), options()).unwrap();
    db.put(b"before", b"").unwrap();
    assert!(run_script("cp -a --reflink=always db copy", root));
    fill_disk(root);
    assert_reports_no_space(db, root);
}

#[test]
fn full_xfs_after_a_reflink_copy_reports_no_space() {
    let mount = "truncate -s 300M image; mkfs.xfs -q -m reflink=1 image; mount -o loop image mnt";
    on_volume(mount, reflink_copy_then_full_disk);
}

#[test]
fn full_overlay_on_xfs_after_a_reflink_copy_reports_no_space() {
    let mount = "truncate -s 300M image; mkfs.xfs -q -m reflink=1 image; mkdir xfs lower
                 mount -o loop image xfs; mkdir xfs/upper xfs/work
                 mount -t overlay -o lowerdir=lower,upperdir=xfs/upper,workdir=xfs/work none mnt
                 umount -l xfs";
    on_volume(mount, reflink_copy_then_full_disk);
}

#[test]
fn full_btrfs_after_a_reflink_copy_reports_no_space() {
    let mount = "truncate -s 150M image; mkfs.btrfs -q image; mount -o loop image mnt";
    on_volume(mount, reflink_copy_then_full_disk);
}

#[test]
fn sparse_ring_file_on_a_full_disk_reports_no_space() {
    on_volume("mount -t tmpfs -o size=24m none mnt", |root| {
        Db::open(root.join("db"), options()).unwrap().close().unwrap();
        // Reserve enough space for a manifest, but not enough to fill the holes in `RING`.
        let script = "fallocate --dig-holes db/RING; head -c 65536 /dev/zero >spare";
        assert!(run_script(script, root));
        fill_disk(root);
        assert!(run_script("rm spare", root));
        assert_reports_no_space(Db::open(root.join("db"), options()).unwrap(), root);
    });
}

#[test]
fn open_and_destroy_ignore_lost_and_found_and_dotfiles() {
    let directory = tempfile::tempdir().unwrap();
    let script = "for it in db copy; do mkdir -p $it/lost+found; touch $it/.gitkeep; done";
    assert!(run_script(script, directory.path()));
    let (path, copy) = (directory.path().join("db"), directory.path().join("copy"));
    let db = Db::open(&path, options()).unwrap();
    db.put(b"oak", b"600").unwrap();
    db.checkpoint(&copy).unwrap();
    db.close().unwrap();
    assert!(Db::open(&copy, options()).unwrap().get(b"oak").unwrap().is_some());

    Db::destroy(&path).unwrap();
    assert!(path.join("lost+found").is_dir() && path.join(".gitkeep").is_file());
    assert_eq!(std::fs::read_dir(&path).unwrap().count(), 2);
    std::fs::write(path.join("notes.txt"), b"").unwrap();
    assert!(matches!(Db::open(&path, options()), Err(Error::NotADatabase { .. })));
}
