//! Tests that make system calls fail. Each runs in a child process, because a seccomp filter cannot
//! be removed.

use super::*;
use std::path::PathBuf;
use treering_lsm::base::options::IoBackend;
use treering_lsm::io::choose;

/// The environment variable that selects the task of a child process.
const CHILD_TASK_VARIABLE: &str = "TREERING_IO_TEST_CHILD";

/// Runs only the `child_process` test in a new process and returns its stdout.
fn run_in_child(task: &str, directory: &Path) -> String {
    let (_binary, test) = concat!(module_path!(), "::child_process").split_once("::").unwrap();
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--include-ignored", "--nocapture", "--test-threads=1"])
        .env(CHILD_TASK_VARIABLE, task)
        .env("TREERING_IO_TEST_DIRECTORY", directory)
        .env_remove("TREERING_IO")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}\n{errors}");
    text
}

/// The entry point of child processes. Does nothing in a normal test run.
#[test]
fn child_process() {
    let Ok(task) = std::env::var(CHILD_TASK_VARIABLE) else { return };
    let directory = PathBuf::from(std::env::var_os("TREERING_IO_TEST_DIRECTORY").unwrap());
    match task.as_str() {
        "refused" => {
            filter_call(libc::SYS_io_uring_setup, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32);
            let error = choose(IoBackend::Uring).unwrap_err();
            println!("[{error}]");
        }
        #[cfg(target_arch = "x86_64")]
        "interrupted" => return run_with_interrupts(&directory),
        "later" => {
            let Ok(disk) = UringDisk::probe() else { return };
            filter_call(libc::SYS_io_uring_setup, libc::SECCOMP_RET_ERRNO | libc::ENOMEM as u32);
            // The first queue reuses the probe's io_uring instance. The second needs a new
            // instance, which now cannot be created.
            let mut queues = [disk.queue(8), disk.queue(8)];
            println!("[{queues:?}]");
            for (index, queue) in queues.iter_mut().enumerate() {
                let path = directory.join(format!("later{index}"));
                let file = disk.open(&path, OpenMode::CREATE_DIRECT).unwrap();
                check_round_trip(&disk, &file, &mut **queue);
            }
            return;
        }
        "killed" => {
            filter_call(libc::SYS_io_uring_setup, libc::SECCOMP_RET_KILL_PROCESS);
            return use_every_feature(&directory, IoBackend::Posix, || ());
        }
        "sandboxed" => {
            let refusal = libc::SECCOMP_RET_ERRNO | libc::EPERM as u32;
            let sandbox = || filter_call(libc::SYS_io_uring_enter, refusal);
            return use_every_feature(&directory, IoBackend::Auto, sandbox);
        }
        other => panic!("{other}"),
    }
    let (disk, reason) = choose(IoBackend::Auto).unwrap();
    println!("[{} because {reason}]", disk.name());
    let file = disk.open(&directory.join("f"), OpenMode::CREATE_DIRECT).unwrap();
    check_round_trip(&*disk, &file, &mut *disk.queue(16));
}

/// Opens a database, calls `after_open`, and then does everything that queues I/O requests.
fn use_every_feature(directory: &Path, io: IoBackend, after_open: impl FnOnce()) {
    use crate::fixture::{key, value};
    use treering_lsm::{BackupEngine, Db, SstFileWriter};
    let mut options = crate::fixture::options();
    (options.io, options.direct_io) = (io, true);
    let (path, table) = (directory.join("db"), directory.join("table"));
    let db = Db::open(&path, options.clone()).unwrap();
    after_open();
    let mut writer = SstFileWriter::create(&table, &options.default_keyspace).unwrap();
    (0..2000).for_each(|number| writer.put(&key(number), &value(number, 400)).unwrap());
    writer.finish().unwrap();
    db.default_keyspace().ingest(&[&table], &Default::default()).unwrap();
    let keys = Vec::from_iter((0..2000).step_by(50).map(key));
    let keys = Vec::from_iter(keys.iter().map(|key| &key[..]));
    let options = &treering_lsm::ReadOptions { fill_cache: false, ..Default::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for _ in 0..2 {
        let mut values = db.default_keyspace().multi_get(&keys, options);
        values.extend(runtime.block_on(db.default_keyspace().multi_get_async(&keys, options)));
        assert!(values.into_iter().all(|value| value.unwrap().is_some()));
    }
    db.put(&key(7), b"").and_then(|()| db.compact()).unwrap();
    db.checkpoint(directory.join("checkpoint")).unwrap();
    let mut backups = BackupEngine::open(directory.join("backups")).unwrap();
    let id = backups.create(&db).unwrap().id;
    backups.restore(id, directory.join("restored")).unwrap();
    db.close().and_then(|()| Db::destroy(&path)).unwrap();
    println!("[done]");
}

#[test]
fn posix_backend_never_calls_io_uring() {
    assert!(run_in_child("killed", tempfile::tempdir().unwrap().path()).contains("[done]"));
}

#[test]
fn requests_succeed_when_io_uring_is_refused_after_the_open() {
    assert!(run_in_child("sandboxed", tempfile::tempdir().unwrap().path()).contains("[done]"));
}

#[test]
fn auto_falls_back_to_posix_when_io_uring_is_blocked() {
    let directory = tempfile::tempdir().unwrap();
    let text = run_in_child("refused", directory.path());
    assert!(text.contains("[posix because posix: io_uring refused (EPERM)]"), "{text}");
    assert!(text.contains("[probe io_uring: Operation not permitted"), "{text}");
}

#[test]
fn queue_falls_back_to_threads_when_io_uring_setup_fails() {
    if UringDisk::probe().is_err() {
        return eprintln!("skipped: io_uring is unavailable");
    }
    let directory = tempfile::tempdir().unwrap();
    let text = run_in_child("later", directory.path());
    assert!(text.contains("[[UringQueue(") && text.contains(", PosixQueue"), "{text}");
}

/// Checks on real files that EINTR is never returned to callers (guarantee 4 of the `io` module). A
/// seccomp supervisor fails every second invocation of each system call with EINTR.
#[cfg(target_arch = "x86_64")]
#[test]
fn interrupted_system_calls_are_retried() {
    let directory = tempfile::tempdir().unwrap();
    let text = run_in_child("interrupted", directory.path());
    if let Some(reason) = text.split("[skipped: ").nth(1) {
        return eprintln!("skipped: {reason}");
    }
    for (call, _) in interruptible_syscalls() {
        let is_unavailable = call == "io_uring_enter" && UringDisk::probe().is_err();
        let count = text.split(&format!("[{call} ")).nth(1).and_then(|rest| rest.split(']').next());
        let count: u32 = count.unwrap().parse().unwrap();
        assert!(count > 0 || is_unavailable, "{call} was never interrupted: {text}");
    }
}

/// Returns the system calls that the real backends use and that can fail with EINTR.
#[cfg(target_arch = "x86_64")]
fn interruptible_syscalls() -> [(&'static str, i64); 13] {
    [
        ("openat", libc::SYS_openat),
        ("pread64", libc::SYS_pread64),
        ("pwrite64", libc::SYS_pwrite64),
        ("pwritev2", libc::SYS_pwritev2),
        ("fdatasync", libc::SYS_fdatasync),
        ("fsync", libc::SYS_fsync),
        ("ftruncate", libc::SYS_ftruncate),
        ("rename", libc::SYS_rename),
        ("unlink", libc::SYS_unlink),
        ("mkdir", libc::SYS_mkdir),
        ("flock", libc::SYS_flock),
        ("statfs", libc::SYS_statfs),
        ("io_uring_enter", libc::SYS_io_uring_enter),
    ]
}

/// Exercises the real backends while their system calls are interrupted. Runs in the child process.
#[cfg(target_arch = "x86_64")]
fn run_with_interrupts(directory: &Path) {
    use std::sync::atomic::{AtomicU64, Ordering};
    static CALL_COUNTS: [AtomicU64; 13] = [const { AtomicU64::new(0) }; 13];
    // Start the supervisor before installing the filter, so that it does not inherit the filter. It
    // runs until the process exits.
    let (sender, receiver) = std::sync::mpsc::channel();
    #[allow(clippy::disallowed_methods, reason = "the test needs its own thread")]
    let _supervisor = std::thread::spawn(move || {
        let listener: i32 = receiver.recv().unwrap();
        loop {
            // SAFETY: All zeros is a valid value of this struct, and the kernel requires it as
            // input.
            let mut notification: libc::seccomp_notif = unsafe { std::mem::zeroed() };
            // SAFETY: `notification` is valid for writes and has the type that this ioctl expects.
            if unsafe { libc::ioctl(listener, libc::SECCOMP_IOCTL_NOTIF_RECV, &mut notification) }
                != 0
            {
                continue;
            }
            let number = i64::from(notification.data.nr);
            let kind = interruptible_syscalls()
                .iter()
                .position(|(_, syscall)| *syscall == number)
                .unwrap();
            let should_interrupt =
                CALL_COUNTS[kind].fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
            // SAFETY: The struct contains only integers, so all zeros is a valid value.
            let mut response: libc::seccomp_notif_resp = unsafe { std::mem::zeroed() };
            response.id = notification.id;
            match should_interrupt {
                true => response.error = -libc::EINTR,
                false => response.flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
            }
            // SAFETY: `response` is initialized and has the type that this ioctl expects.
            unsafe { libc::ioctl(listener, libc::SECCOMP_IOCTL_NOTIF_SEND, &mut response) };
        }
    });
    let listener = supervise(&interruptible_syscalls().map(|(_, number)| number));
    if listener < 0 {
        return println!("[skipped: {}]", std::io::Error::last_os_error());
    }
    sender.send(listener).unwrap();
    let mut disks: Vec<Box<dyn Disk>> = vec![Box::new(PosixDisk::new())];
    disks.extend(UringDisk::probe().ok().map(|disk| Box::new(disk) as Box<dyn Disk>));
    for disk in disks {
        let directory = directory.join(disk.name());
        disk.create_directory(&directory.join("a/b")).unwrap();
        for mode in [OpenMode::CREATE, OpenMode::CREATE_DIRECT] {
            let path = directory.join(format!("{}", mode.direct));
            let file = disk.open(&path, mode).unwrap();
            check_round_trip(&*disk, &file, &mut *disk.queue(64));
            let bytes = AlignedBuffer::copy_of(&[1; IO_ALIGN]);
            write_full(&*file, 0, &bytes, true).unwrap();
            write_full(&*file, 0, &bytes, false).unwrap();
            file.sync_data().unwrap();
            file.set_size(IO_ALIGN as u64).unwrap();
            assert_eq!(read_whole(&*disk, &path, 1 << 20).unwrap(), [1; IO_ALIGN]);
            disk.rename(&path, &directory.join("moved")).unwrap();
            disk.sync_directory(&directory).unwrap();
            assert_eq!(disk.list(&directory).unwrap(), ["a", "moved"]);
            disk.remove(&directory.join("moved")).unwrap();
        }
        disk.map_shared(&directory.join("map"), 10_000).unwrap();
        drop(disk.lock(&directory.join("LOCK")).unwrap());
        drop(disk.lock(&directory.join("LOCK")).unwrap());
        assert!(disk.free_bytes(&directory).unwrap() > 0);
    }
    for ((name, _), calls) in interruptible_syscalls().iter().zip(&CALL_COUNTS) {
        println!("[{name} {}]", calls.load(Ordering::Relaxed).div_ceil(2));
    }
}

/// Installs a seccomp filter that forwards `calls` to a supervisor. The filter applies to this
/// thread and to the threads it spawns. Returns the listener's file descriptor, or -1 on failure.
#[cfg(target_arch = "x86_64")]
fn supervise(calls: &[i64]) -> i32 {
    let statement = |code: u32, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    // The first word of `seccomp_data` is the system call number.
    let mut program = vec![statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0)];
    for (index, call) in calls.iter().enumerate() {
        let compare = statement(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, *call as u32);
        let jt = (calls.len() - index) as u8;
        program.push(libc::sock_filter { jt, ..compare });
    }
    program.push(statement(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW));
    program.push(statement(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_USER_NOTIF));
    let filter = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: `prctl` only sets a flag, and the filter program outlives the call that reads it.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
        let (operation, flags) =
            (libc::SECCOMP_SET_MODE_FILTER, libc::SECCOMP_FILTER_FLAG_NEW_LISTENER);
        libc::syscall(libc::SYS_seccomp, operation, flags, &filter) as i32
    }
}

/// Answers `call` with `action` in this thread and the threads it spawns, as a container's seccomp
/// profile does.
fn filter_call(call: libc::c_long, action: u32) {
    let load_number = libc::sock_filter {
        code: (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16,
        jt: 0,
        jf: 0,
        k: 0, // offset of `nr` in seccomp_data
    };
    let compare = libc::sock_filter {
        code: (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16,
        jt: 0,
        jf: 1,
        k: call as u32,
    };
    let return_action =
        |k| libc::sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k };
    let deny = return_action(action);
    let mut program = [load_number, compare, deny, return_action(libc::SECCOMP_RET_ALLOW)];
    let filter = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: The first call only sets a flag, and the filter program outlives the call that reads
    // it.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
        let mode = libc::SECCOMP_MODE_FILTER;
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &filter), 0);
    }
}
