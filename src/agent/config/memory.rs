//! Determines the default memory budget, from which the agent derives its queue and connection
//! limits.
//!
//! The budget is the memory limit of the process's cgroup or a quarter of the system's memory,
//! whichever is less.

use std::fs;
use std::path::Path;

use crate::model::MemoryBudget;

/// The default budget is at most system memory divided by this value, because the host runs other
/// services too.
#[cfg(target_os = "linux")]
const SYSTEM_MEMORY_DIVISOR: u64 = 4;

/// The budget to use if none is configured.
pub(super) fn default_budget() -> MemoryBudget {
    let limit_bytes = cgroup_memory_limit()
        .into_iter()
        .chain(system_memory_share())
        .min();
    // A limit that exceeds the address space of a 32-bit process is treated as no limit.
    let limit_bytes = limit_bytes.and_then(|limit_bytes| usize::try_from(limit_bytes).ok());
    limit_bytes.map_or(MemoryBudget::UNLIMITED, MemoryBudget::new)
}

/// The share of the system's memory that the agent may use by default, in bytes.
#[cfg(target_os = "linux")]
fn system_memory_share() -> Option<u64> {
    let system_info = rustix::system::sysinfo();
    #[allow(
        clippy::useless_conversion,
        reason = "the field is 32 bits wide on some targets"
    )]
    let total_bytes = u64::from(system_info.totalram).checked_mul(system_info.mem_unit.into())?;
    Some(total_bytes / SYSTEM_MEMORY_DIVISOR)
}

#[cfg(not(target_os = "linux"))]
const fn system_memory_share() -> Option<u64> {
    None
}

/// The lowest memory limit of this process's cgroup and its ancestors, in bytes.
pub(super) fn cgroup_memory_limit() -> Option<u64> {
    let proc_cgroup = fs::read_to_string("/proc/self/cgroup").ok()?;
    lowest_cgroup_limit(&proc_cgroup, Path::new("/sys/fs/cgroup"))
}

/// Returns the lowest memory limit of the cgroups in `proc_cgroup` and their ancestors, reading the
/// cgroup file system at `root`.
///
/// `proc_cgroup` is the content of `/proc/self/cgroup`, with lines of the form
/// `ID:CONTROLLERS:PATH`; see cgroups(7). A container may have its own cgroup mounted at `root`
/// while the path is still the host's. Visiting all ancestors covers that case too.
fn lowest_cgroup_limit(proc_cgroup: &str, root: &Path) -> Option<u64> {
    let mut limits = Vec::new();
    for line in proc_cgroup.lines() {
        let Some((_id, after_id)) = line.split_once(':') else {
            continue;
        };
        let Some((controllers, path)) = after_id.split_once(':') else {
            continue;
        };
        // An empty controller list denotes cgroup v2. Version 1 has a separate hierarchy for the
        // memory controller.
        let (mount, limit_files): (_, &[&str]) = if controllers.is_empty() {
            (root.to_owned(), &["memory.max", "memory.high"])
        } else if controllers
            .split(',')
            .any(|controller| controller == "memory")
        {
            (root.join("memory"), &["memory.limit_in_bytes"])
        } else {
            continue;
        };
        for cgroup in Path::new(path.trim_start_matches('/')).ancestors() {
            for limit_file in limit_files {
                // Without a limit, cgroup v2 has `max`, which does not parse, and v1 has a number
                // near 2^63, which is never the effective limit.
                let content =
                    fs::read_to_string(mount.join(cgroup).join(limit_file)).unwrap_or_default();
                if let Ok(limit) = content.trim().parse::<u64>() {
                    limits.push(limit);
                }
            }
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates `files`, given as path and content, in a temporary cgroup tree, and returns the
    /// limit found there.
    fn limit_in_fake_cgroup_fs(proc_cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        lowest_cgroup_limit(proc_cgroup, root.path())
    }

    #[test]
    fn cgroup_v2_uses_lowest_ancestor_limit() {
        let files = [
            ("a/b/memory.max", "max\n"),
            ("a/b/memory.high", "900\n"),
            ("a/memory.max", "800\n"),
            ("other/memory.max", "1\n"),
        ];
        assert_eq!(limit_in_fake_cgroup_fs("0::/a/b\n", &files), Some(800));
        assert_eq!(limit_in_fake_cgroup_fs("0::/a/b\n", &files[..2]), Some(900));
        assert_eq!(limit_in_fake_cgroup_fs("0::/a/b\n", &files[..1]), None);
    }

    #[test]
    fn cgroup_v2_finds_container_limit_at_mount_root() {
        let files = [("memory.max", "700\n"), ("init.scope/memory.max", "max\n")];
        // The process runs at the root of a cgroup namespace, in a child of that root, or without a
        // namespace.
        for path in ["/", "/init.scope", "/system.slice/docker-abc.scope"] {
            assert_eq!(
                limit_in_fake_cgroup_fs(&format!("0::{path}\n"), &files),
                Some(700),
                "{path}"
            );
        }
    }

    #[test]
    fn cgroup_v2_ignores_limits_of_descendants() {
        let files = [("a/memory.max", "800\n"), ("a/b/memory.max", "1\n")];
        assert_eq!(limit_in_fake_cgroup_fs("0::/a\n", &files), Some(800));
    }

    #[test]
    fn cgroup_path_may_contain_colons() {
        let files = [("pod.slice:cri-containerd:abc/memory.max", "700\n")];
        assert_eq!(
            limit_in_fake_cgroup_fs("0::/pod.slice:cri-containerd:abc\n", &files),
            Some(700)
        );
    }

    #[test]
    fn missing_or_malformed_files_mean_no_limit() {
        assert_eq!(limit_in_fake_cgroup_fs("0::/a\n", &[]), None);
        assert_eq!(
            limit_in_fake_cgroup_fs("0::/a\n", &[("a/memory.max", "")]),
            None
        );
        assert_eq!(
            limit_in_fake_cgroup_fs("malformed\n", &[("memory.max", "700\n")]),
            None
        );
    }

    #[test]
    fn cgroup_v1_finds_container_limit_at_mount_root() {
        let files = [("memory/memory.limit_in_bytes", "700\n")];
        let proc_cgroup = "5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n0::/\n";
        assert_eq!(limit_in_fake_cgroup_fs(proc_cgroup, &files), Some(700));
    }
}
