//! A real ext4 file system on a memory-backed loop device, on which power cuts can be simulated.
//!
//! Nothing needs cleaning up, even if the process is killed. The backing file is an anonymous
//! memory file, the loop device is released with its last descriptor, and the mounts are in a mount
//! namespace private to one test case.
//!
//! The private namespace also matters for correctness. If another namespace held a copy of the
//! mount, unmounting would not shut down the file system, and the next mount would reuse it instead
//! of recovering it.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "loop devices and mounts need real files"
)]

use std::ffi::CString;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const FS_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587D;
/// The maximum number of attempts to claim a free loop device, or to unmount while the kernel is
/// still cleaning up after a killed child.
const ATTEMPTS_MAX: usize = 200;

/// The ext4 block size: one page, as on full-size disks. For a disk this small mkfs would choose
/// smaller blocks, and a request for several of them could straddle two pages of the backing
/// memory.
const BLOCK_BYTES: &str = "4096";

/// The way in which a power cut is simulated.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PowerCutMethod {
    /// The device abruptly rejects all writes. This is the closest to a real power cut.
    DeviceStopped,
    /// `FS_IOC_SHUTDOWN`, with the journal flushed to the device. See [`Ext4Image::is_corrupt`].
    JournalFlushed,
    /// `FS_IOC_SHUTDOWN`, without flushing the journal.
    JournalLost,
}

/// `struct loop_config` from `linux/loop.h`.
#[repr(C)]
struct LoopConfig {
    descriptor: u32,
    block_size: u32,
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    size_limit: u64,
    number: u32,
    encrypt_type: u32,
    encrypt_key_size: u32,
    flags: u32,
    names_and_key: [u8; 64 + 64 + 32],
    init: [u64; 2],
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<LoopConfig>() == 8 + 232 + 64, "must match the kernel's layout");

/// Runs `body` on a thread with a private mount namespace. Its mounts are visible only to the
/// threads and processes that it starts, and disappear with them. Returns `None` if the namespace
/// cannot be created.
pub fn in_private_mounts<T: Send>(body: impl FnOnce() -> T + Send) -> Option<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| unshare().is_ok().then(body));
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Creates a temporary directory for files that must not be on the file system under test. Uses
/// `/dev/shm` if possible.
///
/// # Errors
/// Returns an I/O error if the directory cannot be created.
pub fn external_temp_dir() -> io::Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("treering-hunt-");
    builder.tempdir_in("/dev/shm").or_else(|_no_shm| builder.tempdir())
}

fn unshare() -> io::Result<()> {
    // SAFETY: the call takes only flags, and affects only this thread's namespace.
    check_errno(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
    let flags = libc::MS_REC | libc::MS_PRIVATE;
    let null = std::ptr::null();
    // SAFETY: the path is NUL-terminated, and these flags allow null for the other pointers.
    check_errno(unsafe { libc::mount(null, c"/".as_ptr(), null, flags, null.cast()) })
}

/// An ext4 disk image and its mount point.
#[derive(Debug)]
pub struct Ext4Image {
    backing_file: File,
    /// The loop device and its path, while mounted. Each mount uses a new device. A device's page
    /// cache outlives an unmount, so a reused device could return blocks that the power cut should
    /// have lost.
    device: Option<(File, PathBuf)>,
    mount_point: PathBuf,
    /// True if `backing_file` has been sealed against writes.
    is_stopped: bool,
}

impl Ext4Image {
    /// Creates an empty ext4 file system of `bytes` bytes and mounts it at `mount_point`. Call this
    /// inside [`in_private_mounts`].
    ///
    /// # Errors
    /// Fails without root, loop devices or `mkfs.ext4`.
    pub fn create(bytes: u64, mount_point: &Path) -> io::Result<Ext4Image> {
        Ext4Image::create_in(create_memory_file(bytes)?, mount_point)
    }

    /// Like [`Ext4Image::create`], but uses an existing backing file.
    ///
    /// # Errors
    /// Fails without root, loop devices or `mkfs.ext4`.
    pub fn create_in(backing_file: File, mount_point: &Path) -> io::Result<Ext4Image> {
        let (device, path) = attach_loop_device(&backing_file)?;
        let status = Command::new("mkfs.ext4")
            .args(["-q", "-b", BLOCK_BYTES, "-E", "nodiscard,lazy_itable_init=1", "-m", "0"])
            .arg(&path)
            .stdin(Stdio::null())
            .status()?;
        if !status.success() {
            return Err(io::Error::other(format!("mkfs.ext4 failed: {status}")));
        }
        drop(device);
        let mut image = Ext4Image {
            backing_file,
            device: None,
            mount_point: mount_point.to_owned(),
            is_stopped: false,
        };
        image.mount()?;
        Ok(image)
    }

    /// Returns the loop device's name under `/sys/block`, or `None` if the image is not mounted.
    pub fn device_name(&self) -> Option<&OsStr> {
        self.device.as_ref().and_then(|(_, path)| path.file_name())
    }

    /// Mounts the image, which makes ext4 replay its journal.
    ///
    /// # Errors
    /// Returns the error of any failed system call.
    pub fn mount(&mut self) -> io::Result<()> {
        if self.is_stopped {
            self.backing_file = sparse_copy(&self.backing_file)?;
            self.is_stopped = false;
        }
        let target = c_path(&self.mount_point)?;
        let options = c"noinit_itable".as_ptr();
        let (device, path) = attach_loop_device(&self.backing_file)?;
        let source = c_path(&path)?;
        // SAFETY: all pointers are to NUL-terminated strings.
        check_errno(unsafe {
            libc::mount(
                source.as_ptr(),
                target.as_ptr(),
                c"ext4".as_ptr(),
                libc::MS_NOATIME,
                options.cast(),
            )
        })?;
        self.device = Some((device, path));
        Ok(())
    }

    /// Unmounts the image.
    ///
    /// # Errors
    /// Returns the error of the system call, which is `EBUSY` if a file stays open.
    pub fn unmount(&mut self) -> io::Result<()> {
        let target = c_path(&self.mount_point)?;
        for _ in 0..ATTEMPTS_MAX {
            // SAFETY: the path is NUL-terminated.
            match check_errno(unsafe { libc::umount2(target.as_ptr(), 0) }) {
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                Ok(()) => {
                    self.device = None;
                    return Ok(());
                }
                error => return error,
            }
        }
        Err(io::Error::from_raw_os_error(libc::EBUSY))
    }

    /// Simulates a power cut. All data that has not reached the device is lost.
    ///
    /// # Errors
    /// Returns the error of any failed system call. In that case no power cut took place.
    pub fn cut_power(&mut self, method: PowerCutMethod) -> io::Result<()> {
        let flags: u32 = match method {
            PowerCutMethod::DeviceStopped => {
                let seal = libc::F_SEAL_FUTURE_WRITE;
                // SAFETY: the call takes only integers, and `self.backing_file` owns the
                // descriptor.
                check_errno(unsafe {
                    libc::fcntl(self.backing_file.as_raw_fd(), libc::F_ADD_SEALS, seal)
                })?;
                self.is_stopped = true;
                return Ok(());
            }
            PowerCutMethod::JournalFlushed => 1,
            PowerCutMethod::JournalLost => 2,
        };
        let root = File::open(&self.mount_point)?;
        // SAFETY: the ioctl reads one `u32`, which `flags` provides.
        check_errno(unsafe { libc::ioctl(root.as_raw_fd(), FS_IOC_SHUTDOWN, &flags) })
    }

    /// Returns true if the ext4 file system itself is corrupt.
    ///
    /// This occasionally happens after `FS_IOC_SHUTDOWN`: file system operations in progress fail
    /// halfway, and their partial changes can still be committed. A real power cut does not cause
    /// this.
    ///
    /// # Errors
    /// Fails if `e2fsck` cannot be run or a system call fails.
    pub fn is_corrupt(&mut self) -> io::Result<bool> {
        if self.device.is_some() {
            self.unmount()?;
        }
        // Mount once so that the kernel replays the journal, as in a normal recovery.
        if self.mount().and_then(|()| self.unmount()).is_err() {
            return Ok(true);
        }
        let (_device, path) = attach_loop_device(&self.backing_file)?;
        let status = Command::new("e2fsck")
            .arg("-fn")
            .arg(path)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()?;
        Ok(!status.success())
    }
}

impl Drop for Ext4Image {
    fn drop(&mut self) {
        if self.device.is_some()
            && let Ok(target) = c_path(&self.mount_point)
        {
            // SAFETY: the path is NUL-terminated. A failure can be ignored, because the mount
            // disappears with its namespace.
            unsafe { libc::umount2(target.as_ptr(), libc::MNT_DETACH) };
        }
    }
}

/// Creates an anonymous in-memory file of `bytes` bytes.
fn create_memory_file(bytes: u64) -> io::Result<File> {
    let flags = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING;
    // SAFETY: the name is NUL-terminated.
    let descriptor = unsafe { libc::memfd_create(c"treering-hunt".as_ptr(), flags) };
    check_errno(descriptor)?;
    // SAFETY: the descriptor was just created and has no other owner.
    let file = unsafe { File::from_raw_fd(descriptor) };
    file.set_len(bytes)?;
    Ok(file)
}

/// Returns a writable copy of `original`, preserving its holes.
fn sparse_copy(original: &File) -> io::Result<File> {
    let length = original.metadata()?.len();
    let copy = create_memory_file(length)?;
    let mut buffer = vec![0; 1 << 20];
    let mut offset = 0;
    while let Some(data_start) = seek(original, offset, libc::SEEK_DATA)? {
        let end = seek(original, data_start, libc::SEEK_HOLE)?.unwrap_or(length);
        offset = data_start;
        while offset < end {
            let chunk_bytes = buffer.len().min((end - offset) as usize);
            original.read_exact_at(&mut buffer[..chunk_bytes], offset)?;
            copy.write_all_at(&buffer[..chunk_bytes], offset)?;
            offset += chunk_bytes as u64;
        }
    }
    Ok(copy)
}

/// Returns the offset of the next data or hole at or after `offset`, if there is one.
fn seek(file: &File, offset: u64, whence: libc::c_int) -> io::Result<Option<u64>> {
    // SAFETY: the call takes only integers, and `file` owns the descriptor.
    let position = unsafe { libc::lseek(file.as_raw_fd(), offset as i64, whence) };
    match u64::try_from(position) {
        Ok(position) => Ok(Some(position)),
        Err(_) => match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
            error => Err(error),
        },
    }
}

/// Attaches a loop device to `file`. The device is released when its last descriptor and mount are
/// closed.
fn attach_loop_device(file: &File) -> io::Result<(File, PathBuf)> {
    let open = |path: &str| OpenOptions::new().read(true).write(true).open(path);
    let control = open("/dev/loop-control")?;
    // SAFETY: the struct contains only integers, so all zeros is a valid value.
    let mut config: LoopConfig = unsafe { std::mem::zeroed() };
    config.descriptor = file.as_raw_fd() as u32;
    config.flags = LO_FLAGS_AUTOCLEAR;
    for _ in 0..ATTEMPTS_MAX {
        // SAFETY: this ioctl takes no pointer.
        let number = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
        check_errno(number)?;
        let path = format!("/dev/loop{number}");
        let device = open(&path)?;
        // SAFETY: `config` has the layout that the ioctl reads.
        match check_errno(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &config) }) {
            Ok(()) => return Ok((device, PathBuf::from(path))),
            // Another process claimed the device first.
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::from_raw_os_error(libc::EBUSY))
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

fn check_errno(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
