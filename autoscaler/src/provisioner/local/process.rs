//! Starts, finds and signals the process of a local machine.
//!
//! A process is identified by its command line, which names the machine's configuration file. No
//! process ID is stored, because the kernel reuses them.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Stdio;
use tokio::process::Command;
use treering_dataplane::base::task;

/// An open `/proc/PID` directory. It refers to one process, even after the ID is reused.
pub(super) struct Process(File);

/// Starts a node in its own process group, with its output in `log` next to `config`.
pub(super) fn start(program: &Path, config: &Path) -> io::Result<()> {
    let log = File::options().create(true).append(true).open(config.with_file_name("log"))?;
    let mut command = Command::new(program);
    command.args(["serve", "--config"]).arg(config).process_group(0);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // The variables of this node, such as its data directory, would override the file.
    let names = std::env::vars_os().map(|(name, _)| name);
    for name in names.filter(|name| name.as_bytes().starts_with(b"TREERING_")) {
        command.env_remove(name);
    }
    let mut child = command.spawn()?;
    // Reap the child, so that it does not remain as a zombie.
    task::spawn(async move { child.wait().await });
    Ok(())
}

/// Returns the running processes that [`start`] has started with `config`.
pub(super) fn find(config: &Path) -> Result<Vec<Process>, String> {
    let arguments = [b"\0serve\0--config\0", config.as_os_str().as_bytes(), b"\0"].concat();
    let entries = fs::read_dir("/proc").map_err(|error| format!("cannot read /proc: {error}"))?;
    // Entries that are not processes, or that vanish meanwhile, fail to open or to read.
    let open = |entry: io::Result<fs::DirEntry>| {
        let path = entry.ok()?.path();
        path.file_name()?.to_str()?.parse::<u32>().ok()?;
        // Open the directory first. If the ID is reused before the read, signals reach no process.
        let (process, mut line) = (Process(File::open(&path).ok()?), Vec::new());
        File::open(path.join("cmdline")).ok()?.read_to_end(&mut line).ok()?;
        let program = line.strip_suffix(&arguments[..])?;
        (!program.contains(&0)).then_some(process)
    };
    Ok(entries.filter_map(open).collect())
}

impl Process {
    /// Sends a signal. The caller detects a failure by finding the process again.
    pub(super) fn signal(&self, signal: i32) {
        let no_info = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: The descriptor is open, and the kernel accepts a null `info`.
        unsafe {
            libc::syscall(libc::SYS_pidfd_send_signal, self.0.as_raw_fd(), signal, no_info, 0)
        };
    }
}
