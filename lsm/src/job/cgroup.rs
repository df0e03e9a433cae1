//! Reads the limits that cgroups (v1 or v2) impose on the process. See cgroups(7).

use std::path::{Component, Path, PathBuf};

/// Returns the text of a file: [`read_file`], or a substitute in tests.
pub type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Reads a file of the kernel. A missing or unreadable file imposes no limit.
#[allow(clippy::disallowed_methods, reason = "kernel files, not database files")]
pub fn read_file(path: &Path) -> Option<String> {
    Some(String::from_utf8_lossy(&std::fs::read(path).ok()?).into_owned())
}

/// Returns the lowest quota of the process's cgroup and its ancestors, in cores. Returns `None` if
/// there is no quota, or if the process cannot run on enough cores to exhaust it.
pub(crate) fn effective_quota() -> Option<f64> {
    if cfg!(any(loom, shuttle, miri)) {
        return None;
    }
    let quota = lowest_quota(&read_file)?;
    runnable_cores().is_none_or(|cores| quota < f64::from(cores)).then_some(quota)
}

/// Returns the number of cores in the affinity mask of the calling thread.
fn runnable_cores() -> Option<i32> {
    // SAFETY: all zeros is a valid `cpu_set_t`, and the kernel writes at most the given size.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        let result = libc::sched_getaffinity(0, size_of_val(&set), &raw mut set);
        (result == 0).then(|| libc::CPU_COUNT(&set))
    }
}

/// Returns the lowest CPU quota of the process's cgroup and its ancestors, in cores.
pub fn lowest_quota(read: ReadFile<'_>) -> Option<f64> {
    let quota_of = |directory: &PathBuf| {
        let file = |name| read(&directory.join(name));
        let v1 = || Some(format!("{} {}", file("cpu.cfs_quota_us")?, file("cpu.cfs_period_us")?));
        let text = file("cpu.max").or_else(v1)?;
        // "max" and -1 mean that there is no quota, and do not parse.
        let mut numbers = text.split_whitespace().map(|number| number.parse::<u64>().ok());
        let (quota_us, period_us) = (numbers.next()??, numbers.next()??);
        (quota_us > 0 && period_us > 0).then(|| quota_us as f64 / period_us as f64)
    };
    directories("cpu", read).iter().filter_map(quota_of).min_by(f64::total_cmp)
}

/// Returns the lowest memory limit of the process's cgroup and its ancestors, in bytes.
pub fn lowest_memory_limit(read: ReadFile<'_>) -> Option<u64> {
    // Each file, and the text before the limit in it.
    const LIMITS: [(&str, &str); 4] = [
        ("memory.max", ""),
        // Above this the kernel throttles the process, so it is a limit too.
        ("memory.high", ""),
        ("memory.limit_in_bytes", ""),
        // cgroup v1 also reports the limits of ancestors above the mounted subtree.
        ("memory.stat", "hierarchical_memory_limit "),
    ];
    let limits_of = |directory: PathBuf| {
        LIMITS.map(|(file, prefix)| {
            // "max" means that there is no limit, and does not parse.
            let text = read(&directory.join(file))?;
            text.lines().find_map(|line| line.strip_prefix(prefix)?.parse::<u64>().ok())
        })
    };
    directories("memory", read).into_iter().flat_map(limits_of).flatten().min()
}

/// Returns the directories of the process's cgroup and its ancestors, in every mounted hierarchy
/// that may have `controller`.
fn directories(controller: &str, read: ReadFile<'_>) -> Vec<PathBuf> {
    let [groups, mounts] = ["/proc/self/cgroup", "/proc/self/mountinfo"]
        .map(|path| read(Path::new(path)).unwrap_or_default());
    mounts
        .lines()
        .filter_map(|mount| directories_under(mount, &groups, controller))
        .flatten()
        .collect()
}

/// Returns the directories that are visible through `mount`, a line of `/proc/self/mountinfo`.
/// `groups` is the text of `/proc/self/cgroup`.
fn directories_under(mount: &str, groups: &str, controller: &str) -> Option<Vec<PathBuf>> {
    let list_contains = |list: &str, name: &str| list.split(',').any(|item| item == name);
    let (location, file_system) = mount.split_once(" - ")?;
    let controller = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => "",
        ["cgroup", _, options] if list_contains(options, controller) => controller,
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        list_contains(controllers, controller).then_some(Path::new(path))
    })?;
    let mut paths = location.split(' ').skip(3).map(unescape_mount_path);
    let (root, mount_point) = (paths.next()?, paths.next()?);
    // A container often has only its own subtree mounted.
    let relative = group.strip_prefix(root).ok()?;
    if relative.components().any(|component| component == Component::ParentDir) {
        return None;
    }
    Some(relative.ancestors().map(|group| mount_point.join(group)).collect())
}

fn unescape_mount_path(path: &str) -> PathBuf {
    let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
    escapes.iter().fold(path.to_owned(), |path, (escape, text)| path.replace(escape, text)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<f64> {
        let system = [("/proc/self/cgroup", groups), ("/proc/self/mountinfo", mounts)];
        lowest_quota(&|path| {
            let file = system.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn v2_takes_the_lowest_quota_of_the_group_and_its_ancestors() {
        let mount = "30 25 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
        let own = ("/cg/a/b/cpu.max", "max 100000\n");
        let sibling = ("/cg/a/c/cpu.max", "1000 100000\n");
        assert_eq!(quota("0::/a/b\n", mount, &[own, sibling]), None);
        let parent = ("/cg/a/cpu.max", "50000 100000\n");
        let root = ("/cg/cpu.max", "250000 100000\n");
        assert_eq!(quota("0::/a/b\n", mount, &[own, parent, root]), Some(0.5));
        assert_eq!(quota("0::/\n", mount, &[root]), Some(2.5));
        assert_eq!(quota("0::/../other\n", mount, &[root]), None);
    }

    #[test]
    fn v1_resolves_a_mounted_subtree() {
        let groups = "6:cpuset:/x\n5:cpu,cpuacct:/docker/a/job\n0::/\n";
        let mounts = "1 0 0:1 / /set rw - cgroup cgroup rw,cpuset\n\
                      2 0 0:2 /docker/a /my\\040cg rw - cgroup cgroup rw,cpu,cpuacct\n";
        let with_parent_quota = |text| {
            let files = [
                ("/my cg/job/cpu.cfs_quota_us", "-1\n"),
                ("/my cg/job/cpu.cfs_period_us", "100000\n"),
                ("/my cg/cpu.cfs_quota_us", text),
                ("/my cg/cpu.cfs_period_us", "100000\n"),
            ];
            quota(groups, mounts, &files)
        };
        assert_eq!(with_parent_quota("150000\n"), Some(1.5));
        assert_eq!(with_parent_quota("-1\n"), None);
    }

    #[test]
    fn quota_is_the_lowest_of_the_group_and_its_ancestors() {
        let v2 = |files: &[_]| quota("0::/a/b\n", "1 0 0:1 / /cg rw - cgroup2 cgroup2 rw", files);
        let unlimited = ("/cg/a/b/cpu.max", "max 100000\n");
        assert_eq!(v2(&[unlimited]), None);
        let parent = ("/cg/a/cpu.max", "50000 100000\n");
        assert_eq!(v2(&[unlimited, parent, ("/cg/cpu.max", "250000 100000\n")]), Some(0.5));

        // Only the container's own group is mounted.
        let mount = "2 0 0:2 /docker/x /cg/cpu rw - cgroup cgroup rw,cpu,cpuacct";
        let v1 = |text| {
            let files =
                [("/cg/cpu/cpu.cfs_period_us", "100000\n"), ("/cg/cpu/cpu.cfs_quota_us", text)];
            quota("5:cpu,cpuacct:/docker/x\n4:memory:/y\n", mount, &files)
        };
        assert_eq!(v1("150000\n"), Some(1.5));
        assert_eq!(v1("-1\n"), None);
    }
}
