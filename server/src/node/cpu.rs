//! The CPU time that the process has used, and the number of cores that it may use.

use rustix::time::{ClockId, clock_gettime};
use std::path::Path;
use std::time::Duration;

/// Returns the CPU time of all threads of the process.
pub(super) fn process_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Returns the process's cgroup quota in cores, or else the number of cores that it can run on.
pub(super) fn available_cores() -> f64 {
    // This covers the affinity mask, and the quota rounded down to at least 1 whole core.
    let whole_cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    // A missing or unreadable file imposes no limit.
    let read = |path: &Path| String::from_utf8(crate::net::dial::read(path).ok()?).ok();
    lowest_quota(&read).filter(|quota| *quota < whole_cores + 1.0).unwrap_or(whole_cores)
}

/// Returns the lowest quota of the process's cgroup and its ancestors. See cgroups(7).
fn lowest_quota(read: &dyn Fn(&Path) -> Option<String>) -> Option<f64> {
    let quota_at = |group: &Path, is_v2: bool| {
        let text = match is_v2 {
            true => read(&Path::new("/sys/fs/cgroup").join(group).join("cpu.max"))?,
            false => {
                let directory = Path::new("/sys/fs/cgroup/cpu").join(group);
                let [quota, period] =
                    ["cpu.cfs_quota_us", "cpu.cfs_period_us"].map(|it| read(&directory.join(it)));
                format!("{} {}", quota?, period?)
            }
        };
        // "max" and -1 mean that there is no quota, and do not parse.
        let mut numbers = text.split_whitespace().map(|number| number.parse::<u64>().ok());
        let (quota_us, period_us) = (numbers.next()??, numbers.next()??);
        (quota_us > 0 && period_us > 0).then(|| quota_us as f64 / period_us as f64)
    };
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let quotas = groups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let is_v2 = controllers.is_empty();
        if !is_v2 && !controllers.split(',').any(|controller| controller == "cpu") {
            return None;
        }
        // A container often has only its own group mounted, which the empty path finds.
        let ancestors = Path::new(path.trim_start_matches('/')).ancestors();
        ancestors.filter_map(|group| quota_at(group, is_v2)).min_by(f64::total_cmp)
    });
    quotas.min_by(f64::total_cmp)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(files: &[(&str, &str)]) -> Option<f64> {
        let find = |path: &Path| files.iter().find(|(name, _)| Path::new(name) == path);
        lowest_quota(&|path| find(path).map(|(_, text)| (*text).to_owned()))
    }

    #[test]
    fn quota_is_the_lowest_of_the_group_and_its_ancestors() {
        let v2 = ("/proc/self/cgroup", "0::/a/b\n");
        let unlimited = ("/sys/fs/cgroup/a/b/cpu.max", "max 100000\n");
        assert_eq!(quota(&[v2, unlimited]), None);
        let parent = ("/sys/fs/cgroup/a/cpu.max", "50000 100000\n");
        let root = ("/sys/fs/cgroup/cpu.max", "250000 100000\n");
        assert_eq!(quota(&[v2, unlimited, parent, root]), Some(0.5));

        let v1 = ("/proc/self/cgroup", "5:cpu,cpuacct:/docker/x\n4:memory:/y\n");
        let period = ("/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n");
        let limit = |text| ("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", text);
        assert_eq!(quota(&[v1, period, limit("150000\n")]), Some(1.5));
        assert_eq!(quota(&[v1, period, limit("-1\n")]), None);
    }
}
