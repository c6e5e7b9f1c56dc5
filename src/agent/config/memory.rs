//! Determines the default memory budget: the cgroup's limit or a fraction of system memory, whichever is less.

use std::fs;
use std::path::Path;

use crate::model::MemoryBudget;

/// The default budget is at most system memory divided by this value, because the host runs other services too.
#[cfg(target_os = "linux")]
const MACHINE_DIVISOR: u64 = 4;

/// The budget to use if none is configured.
pub(super) fn default_budget() -> MemoryBudget {
    let bytes = cgroup_limit().into_iter().chain(machine_share()).min();
    // The amount can exceed the address space of a 32-bit process.
    let bytes = bytes.and_then(|bytes| usize::try_from(bytes).ok());
    bytes.map_or(MemoryBudget::UNLIMITED, MemoryBudget::new)
}

#[cfg(target_os = "linux")]
fn machine_share() -> Option<u64> {
    let system = rustix::system::sysinfo();
    #[allow(
        clippy::useless_conversion,
        reason = "the field is 32 bits wide on some targets"
    )]
    let bytes = u64::from(system.totalram).checked_mul(system.mem_unit.into())?;
    Some(bytes / MACHINE_DIVISOR)
}

#[cfg(not(target_os = "linux"))]
const fn machine_share() -> Option<u64> {
    None
}

/// The lowest memory limit of this process's cgroup and its ancestors, in bytes.
pub(super) fn cgroup_limit() -> Option<u64> {
    let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
    lowest_limit(&membership, Path::new("/sys/fs/cgroup"))
}

/// Reads the limits below `root` for `membership`, which has lines of the form `ID:CONTROLLERS:PATH` (cgroups(7)).
///
/// A container may see its own cgroup mounted as the root while the path is still the host's. Visiting all ancestors covers that too.
fn lowest_limit(membership: &str, root: &Path) -> Option<u64> {
    let mut limits = Vec::new();
    for line in membership.lines() {
        let Some((controllers, path)) = line
            .split_once(':')
            .and_then(|(_, rest)| rest.split_once(':'))
        else {
            continue;
        };
        let (mount, files): (_, &[&str]) = if controllers.is_empty() {
            (root.to_owned(), &["memory.max", "memory.high"])
        } else if controllers.split(',').any(|name| name == "memory") {
            (root.join("memory"), &["memory.limit_in_bytes"])
        } else {
            continue;
        };
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            for file in files {
                // Version 2 writes "max" for no limit, and version 1 a number near 2^63.
                let text = fs::read_to_string(mount.join(group).join(file)).unwrap_or_default();
                limits.extend(text.trim().parse::<u64>());
            }
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(membership: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        lowest_limit(membership, root.path())
    }

    #[test]
    fn version_2_takes_the_lowest_limit_of_all_ancestors() {
        let files = [
            ("a/b/memory.max", "max\n"),
            ("a/b/memory.high", "900\n"),
            ("a/memory.max", "800\n"),
            ("other/memory.max", "1\n"),
        ];
        assert_eq!(limit("0::/a/b\n", &files), Some(800));
        assert_eq!(limit("0::/a/b\n", &files[..2]), Some(900));
        assert_eq!(limit("0::/a/b\n", &files[..1]), None);
    }

    #[test]
    fn version_2_finds_a_container_limit_at_the_mount_root() {
        let files = [("memory.max", "700\n"), ("init.scope/memory.max", "max\n")];
        // With a cgroup namespace, in a child of the namespace's root, and without a namespace.
        for path in ["/", "/init.scope", "/system.slice/docker-abc.scope"] {
            assert_eq!(limit(&format!("0::{path}\n"), &files), Some(700), "{path}");
        }
    }

    #[test]
    fn version_2_ignores_the_limits_of_descendants() {
        let files = [("a/memory.max", "800\n"), ("a/b/memory.max", "1\n")];
        assert_eq!(limit("0::/a\n", &files), Some(800));
    }

    #[test]
    fn path_may_contain_colons() {
        let files = [("pod.slice:cri-containerd:abc/memory.max", "700\n")];
        assert_eq!(
            limit("0::/pod.slice:cri-containerd:abc\n", &files),
            Some(700)
        );
    }

    #[test]
    fn missing_or_malformed_files_mean_no_limit() {
        assert_eq!(limit("0::/a\n", &[]), None);
        assert_eq!(limit("0::/a\n", &[("a/memory.max", "")]), None);
        assert_eq!(limit("malformed\n", &[("memory.max", "700\n")]), None);
    }

    #[test]
    fn version_1_finds_a_container_limit_at_the_mount_root() {
        let files = [("memory/memory.limit_in_bytes", "700\n")];
        let membership = "5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n0::/\n";
        assert_eq!(limit(membership, &files), Some(700));
    }
}
