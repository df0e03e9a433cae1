//! A child process that ends with its owner.

use std::io::{self, BufRead, BufReader};
use std::ops::{Deref, DerefMut};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::mpsc;

/// A child process. It is killed on drop, and also if this program is killed.
pub struct Process {
    child: Child,
    /// Keeps the thread that has started the child, because the kernel kills the child with it.
    _parent: mpsc::Sender<()>,
}

impl Process {
    /// Starts `command`.
    pub fn spawn(mut command: Command) -> io::Result<Process> {
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe {
            command.pre_exec(|| match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as u64) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            });
        }
        let ((sender, spawned), (_parent, dropped)) = (mpsc::channel(), mpsc::channel());
        std::thread::spawn(move || {
            // The command may own ends of the child's pipes, so it is dropped at once.
            let child = { command }.spawn();
            sender.send(child).is_ok() && dropped.recv().is_ok()
        });
        Ok(Process { child: spawned.recv().map_err(io::Error::other)??, _parent })
    }

    /// Waits until a node whose standard output is piped serves.
    ///
    /// # Errors
    /// Fails if the node exits instead.
    pub fn wait_until_serving(&mut self) -> io::Result<()> {
        let (output, mut line) = (self.child.stdout.as_mut(), String::new());
        BufReader::new(output.ok_or(io::ErrorKind::BrokenPipe)?).read_line(&mut line)?;
        match line.starts_with("treering node") {
            true => Ok(()),
            false => Err(io::Error::other(format!("the node did not start: {line:?}"))),
        }
    }

    /// Sends a signal. The process must not have been reaped.
    pub fn signal(&self, signal: libc::c_int) -> io::Result<()> {
        // SAFETY: the call takes only integers.
        match unsafe { libc::kill(self.id() as libc::pid_t, signal) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Returns the state of each thread as `ps` shows it: `S` is asleep, and `T` is stopped.
    pub fn thread_states(&self) -> String {
        // Threads that end meanwhile are left out.
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.id())).into_iter().flatten();
        let lines = tasks.flatten().flat_map(|it| std::fs::read_to_string(it.path().join("stat")));
        lines.filter_map(|line| line.rsplit_once(") ")?.1.chars().next()).collect()
    }

    /// Returns the largest resident set so far.
    pub fn peak_rss_mib(&self) -> Option<usize> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        Some(line.trim().trim_end_matches(" kB").parse::<usize>().ok()? >> 10)
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls fail only for a child that is already gone.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
