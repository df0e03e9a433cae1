//! A cache of open file descriptors that bounds the number of open table files, like RocksDB's
//! `max_open_files`.
//!
//! - [`CachingDisk`] wraps a disk, and returns a [`CachedFile`] when a table is opened for reading.
//! - [`CachedFile`] is a proxy for the real file. If its descriptor was evicted, the next read
//!   reopens the file by its path, so the owner must keep the file from being unlinked.
//! - [`FileCache`] counts the open descriptors and chooses which ones to close.
//!
//! Databases with the same shared resources have one cache. Those without a limit use the cache of
//! the process.
//!
//! A secondary cannot keep the primary from unlinking files, so it *retains* them. Retained files
//! are exempt from eviction while they fill at most 3/4 of the cache.
//!
//! A read holds a reference to the real file, so a descriptor is never closed under a read in
//! flight. Reads that hit the block cache do not come here at all.
//!
//! Eviction uses the CLOCK (second chance) algorithm. A read of an open file only sets that file's
//! reference bit, and takes no lock that other files share.
//!
//! No lock here is held across I/O. The locks can therefore be plain `parking_lot` ones, rather
//! than the `base::sync` types that loom and shuttle instrument.

use super::{Advice, Disk, File, OpenMode, Queue, descriptor_limit};
use crate::base::process::Process;
use crate::io::forward_path_calls;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// The default capacity is at most the soft `RLIMIT_NOFILE` divided by this.
const DESCRIPTOR_LIMIT_DIVISOR: usize = 2;
/// The descriptors that a database needs outside the cache: its lock, manifest and WAL, and the
/// files being written.
const DESCRIPTORS_PER_DATABASE: usize = 8;

/// The open files of a group of databases.
#[derive(Debug, Default)]
pub(crate) struct FileCache {
    /// The limits that the databases have set. The smallest applies.
    limits: Mutex<Vec<usize>>,
    /// The number of databases in the process, if this is the cache of the process.
    database_count: AtomicUsize,
    /// Open files in eviction order; the front is the CLOCK hand. May also contain stale entries
    /// for dropped files.
    eviction_queue: Mutex<VecDeque<Weak<CachedFile>>>,
    open_count: AtomicUsize,
    /// The number of open files that are exempt from eviction.
    exempt_count: AtomicUsize,
    /// The process that created the cache, to detect a fork.
    process: Process,
}

impl FileCache {
    /// Returns the smallest limit that a database of this cache has set.
    fn limit(&self) -> Option<usize> {
        self.limits.lock().iter().copied().min()
    }

    /// Returns the maximum number of open files. Without a limit, the cache and the other files of
    /// the databases together leave 1/4 of the descriptors to io_uring and the application.
    fn capacity(&self) -> usize {
        self.limit().unwrap_or_else(|| {
            let total = descriptor_limit();
            let uncached = self.database_count.load(Ordering::Relaxed) * DESCRIPTORS_PER_DATABASE;
            (total / 4 * 3)
                .saturating_sub(uncached)
                .clamp(total / 16, total / DESCRIPTOR_LIMIT_DIVISOR)
        })
    }

    /// Returns the cache of the process. A forked child gets a new one, because the parent's
    /// may have been locked at the fork, and its files are never closed in the child.
    fn of_process() -> Arc<FileCache> {
        static SHARED: AtomicPtr<Arc<FileCache>> = AtomicPtr::new(std::ptr::null_mut());
        loop {
            let current = SHARED.load(Ordering::Acquire);
            // SAFETY: the pointer is null or comes from a box that is never freed.
            if let Some(cache) = unsafe { current.as_ref() }.filter(|it| it.process.is_current()) {
                return Arc::clone(cache);
            }
            let new_cache = Box::into_raw(Box::default());
            // A thread that loses the race leaks an empty cache and uses the winner's.
            let _ =
                SHARED.compare_exchange(current, new_cache, Ordering::AcqRel, Ordering::Acquire);
        }
    }

    /// Closes files until at most `target_count` are open, or all others have reads in flight.
    fn shrink_to(&self, target_count: usize) {
        // Declared first, so that descriptors are closed after the lock is released.
        let mut evicted = Vec::new();
        let mut eviction_queue = self.eviction_queue.lock();
        // Make two passes, because the first may only clear reference bits.
        for _ in 0..2 * eviction_queue.len() {
            if self.open_count.load(Ordering::Relaxed) <= target_count {
                break;
            }
            let Some(entry) = eviction_queue.pop_front() else { break };
            let Some(file) = entry.upgrade().filter(|file| !file.is_exempt()) else { continue };
            match file.try_evict() {
                Some(open_file) => evicted.push(open_file),
                None => eviction_queue.push_back(entry),
            }
        }
    }

    /// Tries to make room for one more file. Returns false if all open files are being read.
    fn make_room(&self) -> bool {
        let capacity = self.capacity();
        self.shrink_to(capacity.saturating_sub(1));
        self.open_count.load(Ordering::Relaxed) < capacity
    }

    /// Makes a file that has just been opened a candidate for eviction.
    fn insert(&self, file: Weak<CachedFile>) {
        let mut eviction_queue = self.eviction_queue.lock();
        // Without evictions, nothing else removes the entries of dropped files.
        if eviction_queue.len() > 2 * self.open_count.load(Ordering::Relaxed) {
            eviction_queue.retain(|entry| entry.strong_count() > 0);
        }
        eviction_queue.push_back(file);
    }

    /// Opens a file. If the process is out of descriptors, closes half of the cached files and
    /// retries.
    fn open_with_retry(
        &self,
        disk: &dyn Disk,
        path: &Path,
        mode: OpenMode,
    ) -> io::Result<Arc<dyn File>> {
        disk.open(path, mode).or_else(|error| {
            let open_count = self.open_count.load(Ordering::Relaxed);
            if open_count == 0 || !matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
            {
                return Err(error);
            }
            self.shrink_to(open_count / 2);
            disk.open(path, mode)
        })
    }
}

/// An immutable file that is open only while the cache has room for it.
struct CachedFile {
    /// Added to the eviction queue each time the file is opened.
    weak_self: Weak<CachedFile>,
    cache: Arc<FileCache>,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    size: u64,
    direct: bool,
    read_unit: usize,
    /// The real file, or `None` while it is evicted.
    inner: RwLock<Option<Arc<dyn File>>>,
    /// The CLOCK reference bit: set if the file was read since eviction last examined it.
    is_referenced: AtomicBool,
    /// Set by [`Advice::Random`], which lasts only as long as a descriptor.
    is_random: AtomicBool,
    is_retained: AtomicBool,
    is_exempt: AtomicBool,
}

impl CachedFile {
    fn is_exempt(&self) -> bool {
        self.is_exempt.load(Ordering::SeqCst)
    }

    /// Exempts the file from eviction if the cache has room for that and the file still exists.
    fn try_exempt(&self) {
        if self.is_exempt() {
            return;
        }
        let capacity = self.cache.capacity();
        if self.cache.exempt_count.load(Ordering::Relaxed) < capacity - capacity.div_ceil(4)
            && let Ok(_not_evicted_meanwhile) = self.get_or_reopen()
            && !self.is_exempt.swap(true, Ordering::SeqCst)
        {
            self.cache.exempt_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the open file, or `None` if it was evicted.
    fn get(&self) -> Option<Arc<dyn File>> {
        let file = self.inner.read().clone()?;
        self.is_referenced.store(true, Ordering::Relaxed);
        Some(file)
    }

    /// Returns the open file, reopening it if it was evicted.
    fn get_or_reopen(&self) -> io::Result<Arc<dyn File>> {
        if let Some(file) = self.get() {
            return Ok(file);
        }
        self.cache.make_room();
        let mode = OpenMode { direct: self.direct, ..OpenMode::READ };
        let file = self.cache.open_with_retry(&*self.disk, &self.path, mode).map_err(|error| {
            if error.kind() != io::ErrorKind::NotFound || !self.is_retained.load(Ordering::Relaxed)
            {
                return error;
            }
            let detail = "the primary has deleted this file, and the secondary has too many files \
                to keep them all open; call Db::catch_up and retry, or raise max_open_files or \
                `ulimit -n`";
            io::Error::new(io::ErrorKind::NotFound, detail)
        })?;
        if file.size()? != self.size {
            return Err(io::Error::other("the file was replaced or truncated while it was in use"));
        }
        if self.is_random.load(Ordering::Relaxed) {
            file.advise(0, self.size, Advice::Random);
        }
        Ok(self.install(file))
    }

    /// Caches `file` unless another thread reopened it first. Returns the cached file.
    fn install(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        {
            let mut inner = self.inner.write();
            if let Some(existing) = &*inner {
                return Arc::clone(existing);
            }
            *inner = Some(Arc::clone(&file));
            self.cache.open_count.fetch_add(1, Ordering::Relaxed);
        }
        self.cache.insert(self.weak_self.clone());
        file
    }

    /// Removes and returns the open file, unless it was used recently or is being read.
    fn try_evict(&self) -> Option<Arc<dyn File>> {
        if self.is_referenced.swap(false, Ordering::Relaxed) {
            return None;
        }
        let is_idle = |file: &mut Arc<dyn File>| Arc::strong_count(file) == 1 && !self.is_exempt();
        let file = self.inner.try_write()?.take_if(is_idle)?;
        self.cache.open_count.fetch_sub(1, Ordering::Relaxed);
        Some(file)
    }
}

impl Drop for CachedFile {
    fn drop(&mut self) {
        if self.inner.get_mut().is_some() {
            self.cache.open_count.fetch_sub(1, Ordering::Relaxed);
        }
        if self.is_exempt() {
            self.cache.exempt_count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl std::fmt::Debug for CachedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "CachedFile({})", self.path.display())
    }
}

fn read_only_error() -> io::Error {
    io::Error::from_raw_os_error(libc::EBADF)
}

impl File for CachedFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.get_or_reopen()?.read_at(offset, buffer)
    }

    fn read_cached_at(&self, offset: u64, buffer: &mut [u8]) -> bool {
        // Reopening the file could wait for the disk.
        self.get().is_some_and(|file| file.read_cached_at(offset, buffer))
    }

    fn write_at(&self, _offset: u64, _bytes: &[u8], _durable: bool) -> io::Result<usize> {
        Err(read_only_error())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.get_or_reopen()?.sync_data()
    }

    fn advise(&self, offset: u64, length: u64, advice: Advice) {
        self.is_random.fetch_or(advice == Advice::Random, Ordering::Relaxed);
        if let Some(file) = self.pinned() {
            file.advise(offset, length, advice);
        }
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.size)
    }

    fn set_size(&self, _size: u64) -> io::Result<()> {
        Err(read_only_error())
    }

    fn direct(&self) -> bool {
        self.direct
    }

    fn read_unit(&self) -> usize {
        self.read_unit
    }

    fn descriptor(&self) -> Option<RawFd> {
        None
    }

    fn pinned(&self) -> Option<Arc<dyn File>> {
        // If the file is closed and the cache is full, return `None`. The request then goes through
        // `read_at`, which pins the file only for that call. Deep queues therefore cannot exceed
        // the capacity by more than one file per thread.
        let is_open = self.inner.read().is_some();
        (is_open || self.cache.make_room()).then(|| self.get_or_reopen().ok())?
    }
}

/// A disk that opens some read-only files through a [`FileCache`].
#[derive(Debug)]
pub(crate) struct CachingDisk {
    inner: Arc<dyn Disk>,
    /// The cache of the database's resources, which is used while it has a limit.
    group_cache: Arc<FileCache>,
    process_cache: Arc<FileCache>,
    limit: Option<usize>,
    should_cache: fn(&Path) -> bool,
    retained: Mutex<BTreeMap<PathBuf, Weak<CachedFile>>>,
}

impl CachingDisk {
    /// Caches the files that `should_cache` selects. `limit` applies to all users of `group_cache`.
    pub(crate) fn new(
        inner: Arc<dyn Disk>,
        group_cache: Arc<FileCache>,
        limit: Option<usize>,
        should_cache: fn(&Path) -> bool,
    ) -> CachingDisk {
        group_cache.limits.lock().extend(limit);
        let process_cache = FileCache::of_process();
        process_cache.database_count.fetch_add(1, Ordering::Relaxed);
        for cache in [&group_cache, &process_cache] {
            cache.shrink_to(cache.capacity());
        }
        CachingDisk {
            inner,
            group_cache,
            process_cache,
            limit,
            should_cache,
            retained: Mutex::default(),
        }
    }

    /// Opens a file for reading. While the result is alive, [`Disk::open`] returns the same file,
    /// even if it has been unlinked, unless the cache had to evict it.
    pub(crate) fn retain(&self, path: &Path, direct: bool) -> io::Result<Arc<dyn File>> {
        if let Some(file) = self.retained_file(path) {
            return Ok(file);
        }
        let mode = OpenMode { direct, ..OpenMode::READ };
        let file = self.cache().open_with_retry(&*self.inner, path, mode)?;
        let unlimited =
            || FileCache { limits: Mutex::new(vec![usize::MAX]), ..FileCache::default() };
        let cache = self.cache_for(&*file).map_or_else(|| Arc::new(unlimited()), Arc::clone);
        let file = self.insert(&cache, path, file)?;
        file.is_retained.store(true, Ordering::Relaxed);
        file.try_exempt();
        self.retained.lock().insert(path.to_owned(), Arc::downgrade(&file));
        Ok(file)
    }

    /// Passes the room of files that are no longer retained to those that had none.
    pub(crate) fn keep_retained_open(&self) {
        let mut retained = self.retained.lock();
        retained.retain(|_, file| file.strong_count() > 0);
        let files: Vec<_> = retained.values().filter_map(Weak::upgrade).collect();
        drop(retained);
        files.iter().for_each(|file| file.try_exempt());
    }

    fn retained_file(&self, path: &Path) -> Option<Arc<CachedFile>> {
        self.retained.lock().get(path)?.upgrade()
    }

    fn cache(&self) -> &Arc<FileCache> {
        if self.group_cache.limit().is_some() { &self.group_cache } else { &self.process_cache }
    }

    /// Returns the cache for `file`. Simulated files, which have no descriptor, stay out of the
    /// cache of the process, where other databases could disturb a deterministic run.
    fn cache_for(&self, file: &dyn File) -> Option<&Arc<FileCache>> {
        Some(self.cache()).filter(|cache| cache.limit().is_some() || file.descriptor().is_some())
    }

    /// Adds a file that has just been opened to `cache`.
    fn insert(
        &self,
        cache: &Arc<FileCache>,
        path: &Path,
        file: Arc<dyn File>,
    ) -> io::Result<Arc<CachedFile>> {
        let size = file.size()?;
        let cached = Arc::new_cyclic(|weak_self| CachedFile {
            weak_self: weak_self.clone(),
            cache: Arc::clone(cache),
            disk: Arc::clone(&self.inner),
            path: path.to_owned(),
            size,
            direct: file.direct(),
            read_unit: file.read_unit(),
            inner: RwLock::default(),
            is_referenced: AtomicBool::new(false),
            is_random: AtomicBool::new(false),
            is_retained: AtomicBool::new(false),
            is_exempt: AtomicBool::new(false),
        });
        cache.make_room();
        cached.install(file);
        Ok(cached)
    }
}

impl Drop for CachingDisk {
    fn drop(&mut self) {
        self.process_cache.database_count.fetch_sub(1, Ordering::Relaxed);
        let mut limits = self.group_cache.limits.lock();
        if let Some(index) = limits.iter().position(|&limit| Some(limit) == self.limit) {
            limits.swap_remove(index);
        }
    }
}

impl Disk for CachingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let is_cacheable = !mode.write && !mode.create && (self.should_cache)(path);
        // A caller that asks for buffered I/O does not align its reads.
        let is_usable = |file: &Arc<CachedFile>| is_cacheable && (mode.direct || !file.direct);
        if let Some(file) = self.retained_file(path).filter(is_usable) {
            return Ok(file);
        }
        let file = self.cache().open_with_retry(&*self.inner, path, mode)?;
        match self.cache_for(&*file).filter(|_| is_cacheable) {
            Some(cache) => Ok(self.insert(cache, path, file)?),
            None => Ok(file),
        }
    }

    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn queue(&self, depth: usize) -> Box<dyn Queue> {
        self.inner.queue(depth)
    }

    fn ring(&self, depth: usize) -> Option<Box<dyn Queue>> {
        self.inner.ring(depth)
    }

    forward_path_calls!(inner);
}
