//! Freezes the disk of a machine, as `fsfreeze` does.
//!
//! A slow disk is one that is frozen nearly all the time. Unlike the device mapper, this needs no
//! optional kernel module.

use crate::machine::Machine;
use crate::system::Result;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

const FIFREEZE: libc::Ioctl = 0xC004_5877;
const FITHAW: libc::Ioctl = 0xC004_5878;
/// The time between two freezes, in which the blocked writes proceed.
const THAW_DURATION: Duration = Duration::from_millis(2);

/// Keeps a disk frozen until it is dropped. The server cannot be killed meanwhile.
pub(crate) struct Freezer {
    /// The thread ends when the sender is dropped.
    thread: Option<(mpsc::Sender<()>, JoinHandle<io::Result<bool>>)>,
}

impl Freezer {
    /// Freezes the disk, and thaws it for a moment after every `period`.
    pub(crate) fn start(machine: &Machine, period: Duration) -> Result<Freezer> {
        let (root, process_id) = (File::open(machine.disk_path())?, machine.process_id()?);
        let (sender, stop) = mpsc::channel();
        control(&root, FIFREEZE)?;
        let thread = std::thread::spawn(move || {
            let mut has_blocked = false;
            loop {
                let is_stopped = stop.recv_timeout(period) != Err(RecvTimeoutError::Timeout);
                has_blocked = has_blocked || is_blocked(process_id);
                control(&root, FITHAW)?;
                if is_stopped {
                    return Ok(has_blocked);
                }
                std::thread::sleep(THAW_DURATION);
                control(&root, FIFREEZE)?;
            }
        });
        Ok(Freezer { thread: Some((sender, thread)) })
    }

    /// Thaws the disk. Returns true if a freeze has blocked a thread of the server.
    pub(crate) fn stop(&mut self) -> Result<bool> {
        let Some((sender, thread)) = self.thread.take() else { return Ok(false) };
        drop(sender);
        Ok(thread.join().map_err(|_| "the freezer has panicked")??)
    }
}

impl Drop for Freezer {
    fn drop(&mut self) {
        // Only a run that is already failing drops a freezer that has not been stopped.
        let _ = self.stop();
    }
}

fn control(root: &File, request: libc::Ioctl) -> io::Result<()> {
    // SAFETY: both requests ignore their argument, and `root` owns the descriptor.
    match unsafe { libc::ioctl(root.as_raw_fd(), request, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns true if a thread of the process is in an uninterruptible sleep.
fn is_blocked(process_id: u32) -> bool {
    // A thread may end at any time, and is then not blocked.
    let threads = fs::read_dir(format!("/proc/{process_id}/task")).into_iter().flatten().flatten();
    threads.flat_map(|it| fs::read_to_string(it.path().join("stat"))).any(|it| it.contains(") D "))
}
