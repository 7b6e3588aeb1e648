//! The memory of a process, and how much it may have.

use std::fs;
use std::path::Path;

/// Returns the peak of a running process's resident memory, in bytes.
pub fn peak_memory(process: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = peak.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}

/// Returns the bytes of memory that this process and its children can ever have.
pub fn most_memory() -> u64 {
    let machine = rustix::system::sysinfo();
    let all = machine.totalram.saturating_mul(machine.mem_unit.into());
    memory_limit().map_or(all, |(limit, _)| limit.min(all))
}

/// Returns limit and use of memory in the tightest control group, of version 1 or 2, or in a parent of it.
pub fn memory_limit() -> Option<(u64, u64)> {
    tightest_limit(
        Path::new("/sys/fs/cgroup"),
        &fs::read_to_string("/proc/self/cgroup").ok()?,
    )
}

fn tightest_limit(root: &Path, groups: &str) -> Option<(u64, u64)> {
    let mut limits = Vec::new();
    let fields = groups
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(':'));
    for (controllers, group) in fields {
        let (root, files) = if controllers.is_empty() {
            (root.to_owned(), ["max", "current"])
        } else if controllers.split(',').any(|name| name == "memory") {
            (root.join("memory"), ["limit_in_bytes", "usage_in_bytes"])
        } else {
            continue;
        };

        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let texts = files.map(|file| fs::read_to_string(root.join(group).join(format!("memory.{file}"))));
            let [limit, used] = texts.map(|text| text.ok()?.trim().parse::<u64>().ok());
            limits.extend(limit.map(|limit| (limit, used.unwrap_or(0))));
        }
    }

    limits
        .into_iter()
        .min_by_key(|(max, used)| max.saturating_sub(*used))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_groups_of_both_versions_are_read_up_to_the_root() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let limit = |groups: &str| tightest_limit(root.path(), groups);
        assert_eq!(limit("0::/a/b\n"), None);
        write("a/b/memory.max", "max\n");
        write("a/memory.max", "1000\n");
        write("a/memory.current", "100\n");
        assert_eq!(limit("0::/a/b\n"), Some((1000, 100)));
        write("a/b/memory.max", "950\n");
        write("a/b/memory.current", "10\n");
        assert_eq!(
            limit("0::/a/b\n"),
            Some((1000, 100)),
            "900 are left of one, 940 of the other"
        );
        write("memory/c/memory.limit_in_bytes", "500\n");
        write("memory/c/memory.usage_in_bytes", "20\n");
        assert_eq!(
            limit("9:name=systemd:/\n4:cpu,memory:/c\n0::/a/b\n"),
            Some((500, 20))
        );
        // In a container, the root is another, and the path of the group does not exist.
        write("memory.max", "700\n");
        assert_eq!(limit("0::/elsewhere/x\n"), Some((700, 0)));
    }
}
