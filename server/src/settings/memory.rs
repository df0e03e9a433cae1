//! The memory available to the process: physical memory and the limits of its cgroups.

use super::parse_bytes;
use std::path::Path;
use treering_lsm::job::cgroup;

/// The budget when the available memory is unknown.
const FALLBACK_BYTES: u64 = 512 << 20;
/// The smallest default budget.
const DEFAULT_BYTES_MIN: u64 = 16 << 20;

/// Returns 25% of the available memory, in whole MiB. The rest is left to the page cache.
pub(super) fn default_budget_bytes(available_bytes: Option<u64>) -> u64 {
    let quarter = |bytes: u64| ((bytes / 4) >> 20 << 20).max(DEFAULT_BYTES_MIN);
    available_bytes.map_or(FALLBACK_BYTES, quarter)
}

/// Returns the lowest of physical memory and the limits of this process's cgroup and its ancestors.
pub(crate) fn available_memory_bytes() -> Option<u64> {
    lowest_limit(&cgroup::read_file)
}

fn lowest_limit(read: cgroup::ReadFile<'_>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let physical = meminfo.lines().find_map(|line| parse_bytes(line.strip_prefix("MemTotal:")?));
    physical.into_iter().chain(cgroup::lowest_memory_limit(read)).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const V2_MOUNT: &str = "30 25 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";

    /// Returns the limit on a machine with 16 GiB and these files.
    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> u64 {
        let system = [
            ("/proc/meminfo", "MemTotal:       16777216 kB\nMemFree: 1 kB\n"),
            ("/proc/self/cgroup", groups),
            ("/proc/self/mountinfo", mounts),
        ];
        let read = |path: &Path| {
            let file = system.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| (*text).to_owned())
        };
        lowest_limit(&read).unwrap()
    }

    #[test]
    fn v2_takes_the_lowest_limit_of_the_group_and_its_ancestors() {
        let nested = |files: &[(&str, &str)]| limit("0::/a/b\n", V2_MOUNT, files);
        let (own_limit, sibling) = (("/cg/a/b/memory.max", "max\n"), ("/cg/a/c/memory.max", "1\n"));
        assert_eq!(nested(&[own_limit, sibling]), 16 * GIB);
        let parent = ("/cg/a/memory.max", "2147483648\n");
        assert_eq!(nested(&[own_limit, parent]), 2 * GIB);
        assert_eq!(nested(&[parent, ("/cg/a/b/memory.high", "1073741824\n")]), GIB);
    }

    #[test]
    fn v2_namespace_root_limits_only_its_members() {
        let files = [("/cg/memory.max", "1073741824\n")];
        assert_eq!(limit("0::/\n", V2_MOUNT, &files), GIB);
        assert_eq!(limit("0::/../other\n", V2_MOUNT, &files), 16 * GIB);
    }

    #[test]
    fn v1_resolves_a_mounted_subtree_and_hidden_ancestors() {
        let groups = "5:cpu:/x\n4:blkio,memory:/docker/a\\x2db/job\n0::/\n";
        let mounts = "1 0 0:1 / /cpu rw - cgroup cgroup rw,cpu\n\
                      2 0 0:2 /docker/a\\134x2db /my\\040cg rw - cgroup cgroup rw,blkio,memory\n";
        let own_limit = ("/my cg/job/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit(groups, mounts, &[own_limit]), 16 * GIB);
        let parent = ("/my cg/memory.limit_in_bytes", "2147483648\n");
        assert_eq!(limit(groups, mounts, &[own_limit, parent]), 2 * GIB);
        let hidden = ("/my cg/job/memory.stat", "rss 5\nhierarchical_memory_limit 1073741824\n");
        assert_eq!(limit(groups, mounts, &[own_limit, parent, hidden]), GIB);
    }

    #[test]
    fn default_is_a_quarter_with_a_lower_bound() {
        assert_eq!(default_budget_bytes(Some(GIB + 12_345)), 256 << 20);
        assert_eq!(default_budget_bytes(Some(8 << 20)), DEFAULT_BYTES_MIN);
        assert_eq!(default_budget_bytes(None), FALLBACK_BYTES);
    }
}
