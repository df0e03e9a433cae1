//! A thin-provisioned disk: a 64 MiB ext4 file system on a loop device that has only 12 MiB of
//! backing memory. Once that is full, writes to the page cache still succeed but fsync fails.
//!
//! The loop device in Linux 6.18 reports success for a request that its backing file accepted only
//! in part, so fsync succeeds although the end of the request is lost. No database can tolerate
//! that. Requests are therefore limited to one page, which succeeds or fails as a whole. The file
//! system's block size is also one page (see [`Ext4Image`]), so that no request spans two pages.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "mounting requires real files"
)]

use crate::workload::{Ext4Image, PowerCutMethod};
use std::ffi::{CStr, CString};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The size that the file system sees.
const APPARENT_BYTES: u64 = 64 << 20;
const TMPFS_INITIAL_SIZE: &CStr = c"size=12m";
const TMPFS_GROWN_SIZE: &CStr = c"size=96m";

/// The request size limit: one page.
const REQUEST_KIB: &str = "4";

/// The file system, the tmpfs that backs it, and their mount points. Create it only inside a
/// private mount namespace.
#[derive(Debug)]
pub(super) struct ThinDisk {
    image: Ext4Image,
    tmpfs_path: PathBuf,
    mount_point: PathBuf,
    /// The sysfs path of the device's request size limit, and its original value. `None` once the
    /// limit has been restored.
    request_limit: Option<(PathBuf, String)>,
    _directory: tempfile::TempDir,
}

/// Returns true if the requirements for a `ThinDisk` are met: root, loop devices and mkfs.ext4.
pub(super) fn is_supported() -> bool {
    // SAFETY: `geteuid` has no preconditions and cannot fail.
    let is_root = unsafe { libc::geteuid() } == 0;
    let exists = |path: &str| Path::new(path).exists();
    is_root
        && exists("/dev/loop-control")
        && (exists("/usr/sbin/mkfs.ext4") || exists("/sbin/mkfs.ext4"))
}

impl ThinDisk {
    pub(super) fn create() -> io::Result<ThinDisk> {
        let directory = tempfile::Builder::new().prefix("treering-hunt-").tempdir()?;
        let tmpfs_path = directory.path().join("memory");
        let mount_point = directory.path().join("mount");
        std::fs::create_dir(&tmpfs_path)?;
        std::fs::create_dir(&mount_point)?;
        mount_tmpfs(&tmpfs_path, TMPFS_INITIAL_SIZE, 0)?;
        let path = tmpfs_path.join("image");
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        file.set_len(APPARENT_BYTES)?;
        let image = Ext4Image::create_in(file, &mount_point)?;
        let device = image.device_name().expect("a new image is mounted");
        let limit_path = Path::new("/sys/block").join(device).join("queue/max_sectors_kb");
        let original_limit = std::fs::read_to_string(&limit_path)?;
        std::fs::write(&limit_path, REQUEST_KIB)?;
        let request_limit = Some((limit_path, original_limit));
        Ok(ThinDisk { image, tmpfs_path, mount_point, request_limit, _directory: directory })
    }

    /// Returns the directory for the database.
    pub(super) fn directory(&self) -> PathBuf {
        self.mount_point.join("db")
    }

    /// Enlarges the backing memory so that all further writes succeed.
    pub(super) fn grow(&self) -> io::Result<()> {
        mount_tmpfs(&self.tmpfs_path, TMPFS_GROWN_SIZE, libc::MS_REMOUNT)
    }

    /// Simulates a power failure, calls `close_files` to release all open files, and remounts the
    /// file system. The device is enlarged first, because a journal replay on a full device would
    /// test ext4 and not the database.
    pub(super) fn cut_power(&mut self, close_files: impl FnOnce()) -> io::Result<()> {
        self.image.cut_power(PowerCutMethod::JournalLost)?;
        close_files();
        self.restore_limit();
        self.image.unmount()?;
        self.grow()?;
        self.image.mount()
    }
}

impl ThinDisk {
    /// Restores the device's request size limit. This must happen before the loop device is
    /// released. Otherwise another `ThinDisk` could acquire the device, have its limit overwritten,
    /// and see partial writes. An error is ignored because it only slows down the device's next
    /// user.
    fn restore_limit(&mut self) {
        if let Some((path, original_limit)) = self.request_limit.take() {
            let _best_effort = std::fs::write(path, original_limit);
        }
    }
}

impl Drop for ThinDisk {
    fn drop(&mut self) {
        self.restore_limit();
        let Ok(path) = CString::new(self.tmpfs_path.as_os_str().as_bytes()) else { return };
        // SAFETY: `path` is NUL-terminated. If the call fails, the mount is removed together with
        // the namespace.
        unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
    }
}

fn mount_tmpfs(path: &Path, options: &CStr, flags: libc::c_ulong) -> io::Result<()> {
    let target = CString::new(path.as_os_str().as_bytes())?;
    let kind = c"tmpfs".as_ptr();
    // SAFETY: All pointers refer to NUL-terminated strings that outlive the call.
    let result =
        unsafe { libc::mount(kind, target.as_ptr(), kind, flags, options.as_ptr().cast()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
