//! Determines the default memory budget, from which the agent derives its queue and connection
//! limits.
//!
//! The budget is the lowest of the memory limit of the process's cgroup, a quarter of the system's
//! memory, and what the process's resource limits allow.

use std::fs;
use std::path::Path;

use rustix::process::{Resource, getrlimit};

use crate::model::MemoryBudget;
use crate::util::byte_size::format_byte_size;

/// The default budget is at most system memory divided by this value, because the host runs other
/// services too.
#[cfg(target_os = "linux")]
const SYSTEM_MEMORY_DIVISOR: u64 = 4;

/// What has determined the agent's memory budget.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BudgetSource {
    /// The option `memory_budget_bytes`.
    Configured,
    /// The memory limit of the process's cgroup.
    Cgroup,
    /// The size of the system's memory.
    Host,
    /// The process's `RLIMIT_DATA`.
    DataLimit,
    /// The process's `RLIMIT_AS`.
    AddressSpaceLimit,
    /// Another source allows less than [`MemoryBudget::MIN`].
    Minimum,
    /// No limit is known.
    #[default]
    Unlimited,
}

impl BudgetSource {
    /// Describes a budget from this source, for the startup banner.
    pub(crate) fn describe(self, budget: MemoryBudget) -> String {
        let origin = match self {
            Self::Configured => "set by memory_budget_bytes",
            Self::Cgroup => "the cgroup's limit",
            Self::Host => "a quarter of the host's memory",
            Self::DataLimit => "the limit of ulimit -d",
            Self::AddressSpaceLimit => "half of the limit of ulimit -v",
            Self::Minimum => "the minimum",
            Self::Unlimited => return "unlimited".to_owned(),
        };
        format!("{} ({origin})", format_byte_size(budget.bytes() as u64))
    }
}

/// The budget to use if none is configured.
pub(super) fn default_budget() -> (MemoryBudget, BudgetSource) {
    // The address space also holds the libraries, and stacks and arenas that are mostly unused.
    #[cfg(not(target_os = "openbsd"))]
    let address_space_bytes = getrlimit(Resource::As).current.map(|bytes| bytes / 2);
    #[cfg(target_os = "openbsd")]
    let address_space_bytes = None;
    lowest_budget(&[
        (cgroup_memory_limit(), BudgetSource::Cgroup),
        (system_memory_share(), BudgetSource::Host),
        (getrlimit(Resource::Data).current, BudgetSource::DataLimit),
        (address_space_bytes, BudgetSource::AddressSpaceLimit),
    ])
}

fn lowest_budget(limits: &[(Option<u64>, BudgetSource)]) -> (MemoryBudget, BudgetSource) {
    let mut lowest_bytes = usize::MAX;
    let mut lowest_source = BudgetSource::Unlimited;
    for &(bytes, source) in limits {
        // A limit that exceeds the address space of a 32-bit process is treated as no limit.
        if let Some(bytes) = bytes
            && let Ok(bytes) = usize::try_from(bytes)
            && bytes < lowest_bytes
        {
            lowest_bytes = bytes;
            lowest_source = source;
        }
    }
    if lowest_bytes < MemoryBudget::MIN.bytes() {
        return (MemoryBudget::MIN, BudgetSource::Minimum);
    }
    (MemoryBudget::new(lowest_bytes), lowest_source)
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

    #[test]
    fn default_budget_is_described_with_the_lower_limit() {
        for (cgroup_bytes, host_bytes, expected) in [
            (Some(16 << 20), Some(1 << 30), "16 MiB (the cgroup's limit)"),
            (
                Some(2 << 30),
                Some(1 << 30),
                "1 GiB (a quarter of the host's memory)",
            ),
            (None, Some(4 << 20), "6 MiB (the minimum)"),
            (None, None, "unlimited"),
        ] {
            let (budget, source) = lowest_budget(&[
                (cgroup_bytes, BudgetSource::Cgroup),
                (host_bytes, BudgetSource::Host),
            ]);
            assert_eq!(source.describe(budget), expected);
        }
    }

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
