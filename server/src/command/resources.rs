//! Fits the process of a node to its memory budget and its open files.

use crate::settings::{Settings, available_memory_bytes};

/// With huge pages, the allocator's partly used regions take about 100 MiB more. Below this budget,
/// the peak RSS could then exceed 1.5 times the budget.
const HUGE_PAGES_MEMORY_MIN: u64 = 512 << 20;

/// Raises the soft limit on open files, from which the storage engine sizes its table cache, and
/// warns if the memory budget exceeds the available memory.
pub(super) fn configure(settings: &Settings) {
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
    if settings.memory < HUGE_PAGES_MEMORY_MIN {
        disable_huge_pages();
    }
    if let Some(available) = available_memory_bytes().filter(|bytes| *bytes < settings.memory) {
        tracing::warn!(
            "the memory setting of {} MiB exceeds the {} MiB available to this process: lower it, \
             or the kernel may kill the node",
            settings.memory >> 20,
            available >> 20
        );
    }
}

fn disable_huge_pages() {
    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: this operation takes only integers, and changes no memory contents.
    if unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, on, unused, unused, unused) } != 0 {
        tracing::warn!(error = %std::io::Error::last_os_error(), "cannot disable huge pages");
    }
}
