//! Reads the machine description and this process's resource usage from the operating system.

use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The hardware and kernel that a benchmark ran on.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Machine {
    pub(crate) cpu: String,
    pub(crate) cores: usize,
    pub(crate) memory_bytes: u64,
    pub(crate) kernel: String,
    pub(crate) file_system: String,
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the number that follows `label` in the text of a `/proc` file, or 0 if there is none.
fn field(text: &str, label: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

impl Machine {
    /// Describes the current machine and the file system that holds `directory`.
    pub(crate) fn detect(directory: &Path) -> Machine {
        let cpu = read("/proc/cpuinfo");
        let cpu = cpu.lines().find_map(|line| line.strip_prefix("model name"));
        Machine {
            cpu: cpu.unwrap_or("unknown").trim_start_matches([' ', '\t', ':']).to_owned(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: field(&read("/proc/meminfo"), "MemTotal:") << 10,
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            file_system: file_system_of(directory),
        }
    }
}

fn file_system_of(directory: &Path) -> String {
    let Ok(directory) = directory.canonicalize() else { return "unknown".to_owned() };
    let mounts = read("/proc/mounts");
    let mounts = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let (_, point, kind) = (words.next()?, words.next()?, words.next()?);
        directory.starts_with(point).then_some((point.len(), kind))
    });
    mounts.max_by_key(|(length, _)| *length).map_or("unknown", |(_, kind)| kind).to_owned()
}

/// Returns the user and system CPU time of all threads of this process.
pub(crate) fn cpu_secs() -> f64 {
    // SAFETY: an all-zero `rusage` is valid, and `getrusage` writes only to that struct.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &mut usage);
        usage
    };
    let secs = |time: libc::timeval| time.tv_sec as f64 + time.tv_usec as f64 / 1e6;
    secs(usage.ru_utime) + secs(usage.ru_stime)
}

/// Returns the bytes that this process has written to storage. Linux counts a page when it becomes
/// dirty, even if it is never written back.
pub(crate) fn written_bytes() -> u64 {
    field(&read("/proc/self/io"), "write_bytes:")
}

/// Returns the peak resident set size of this process.
pub(crate) fn peak_rss_bytes() -> u64 {
    field(&read("/proc/self/status"), "VmHWM:") << 10
}

/// Returns the sum of `visit` over the files under `directory`. Skips the files that a running
/// engine deletes meanwhile.
fn sum_over_files(directory: &Path, visit: fn(&Path) -> io::Result<u64>) -> Result<u64, String> {
    fn sum(path: &Path, visit: fn(&Path) -> io::Result<u64>) -> io::Result<u64> {
        if !path.is_dir() {
            return visit(path);
        }
        let visit_entry = |entry: io::Result<std::fs::DirEntry>| match sum(&entry?.path(), visit) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            result => result,
        };
        std::fs::read_dir(path)?.map(visit_entry).sum()
    }
    sum(directory, visit).map_err(|error| format!("{}: {error}", directory.display()))
}

/// Returns the disk space allocated to the files under `directory`.
pub(crate) fn allocated_bytes(directory: &Path) -> Result<u64, String> {
    sum_over_files(directory, |path| Ok(path.metadata()?.blocks() * 512))
}

/// Reads the files under `directory` into the page cache.
pub(crate) fn fill_page_cache(directory: &Path) -> Result<(), String> {
    sum_over_files(directory, |path| {
        let mut reader = io::BufReader::with_capacity(1 << 20, std::fs::File::open(path)?);
        io::copy(&mut reader, &mut io::sink())
    })
    .map(drop)
}

/// Writes all pending changes of the file system that holds `directory` to disk.
pub(crate) fn sync_file_system(directory: &Path) -> Result<(), String> {
    let describe = |error: io::Error| format!("{}: {error}", directory.display());
    let file = std::fs::File::open(directory).map_err(describe)?;
    // SAFETY: `file` keeps the descriptor open, and `syncfs` accesses no memory of the process.
    match unsafe { libc::syncfs(file.as_raw_fd()) } {
        0 => Ok(()),
        _ => Err(describe(io::Error::last_os_error())),
    }
}

/// Returns the current Git commit, followed by "with changes" if source files are uncommitted.
pub(crate) fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output = std::process::Command::new("git").args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(commit) = git(&["rev-parse", "--short=12", "HEAD"]) else {
        return "unknown".to_owned();
    };
    let changed = git(&["status", "--porcelain", "--", "*.rs", "*.toml"]).unwrap_or_default();
    if changed.is_empty() { commit } else { format!("{commit} with changes") }
}

/// Returns the current UTC date as YYYY-MM-DD.
pub(crate) fn today() -> String {
    time::OffsetDateTime::now_utc().date().to_string()
}
