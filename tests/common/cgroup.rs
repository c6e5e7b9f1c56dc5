//! Hard memory limits for agents, on hosts that allow tests to create cgroups.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// How long to wait for killed processes to exit, before leaving the cgroup behind.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A cgroup with a memory limit. It is created below the test's own cgroup, whose limits keep
/// applying, and removed when dropped.
pub struct MemoryCgroup {
    dir: PathBuf,
}

/// The parts of the memory controller's interface that differ between cgroup v1 and v2.
struct ControlFiles {
    /// The test's own cgroup, relative to `/sys/fs/cgroup`.
    parent_path: String,
    memory_limit_file: &'static str,
    swap_limit_file: &'static str,
    /// The value of `swap_limit_file` that disables swap.
    no_swap_value: u64,
}

impl MemoryCgroup {
    /// Creates a cgroup whose processes are killed if they use more than `limit_bytes`, with swap
    /// disabled. Supports cgroup v1 and v2. Returns `None` if the host does not allow creating
    /// cgroups.
    pub fn create(limit_bytes: u64) -> Option<Self> {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        // Each line has the format `ID:CONTROLLERS:/PATH`. In cgroup v2, the list of controllers is
        // empty.
        let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
        let cgroup_path_after = |marker| {
            memberships
                .lines()
                .find_map(|line| Some(line.split_once(marker)?.1))
        };
        let files = match cgroup_path_after(":memory:/") {
            // In cgroup v1, the `memsw` limit covers memory plus swap, so an equal limit leaves
            // nothing for swap.
            Some(path) => ControlFiles {
                parent_path: format!("memory/{path}"),
                memory_limit_file: "memory.limit_in_bytes",
                swap_limit_file: "memory.memsw.limit_in_bytes",
                no_swap_value: limit_bytes,
            },
            // In cgroup v2, swap has a separate limit.
            None => ControlFiles {
                parent_path: cgroup_path_after("::/")?.to_owned(),
                memory_limit_file: "memory.max",
                swap_limit_file: "memory.swap.max",
                no_swap_value: 0,
            },
        };
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("serfling-test-{}-{id}", std::process::id());
        let dir = Path::new("/sys/fs/cgroup")
            .join(files.parent_path)
            .join(name);
        fs::create_dir(&dir).ok()?;
        let cgroup = Self { dir };
        fs::write(
            cgroup.dir.join(files.memory_limit_file),
            limit_bytes.to_string(),
        )
        .ok()?;
        // A kernel without swap accounting has no such file.
        let _ = fs::write(
            cgroup.dir.join(files.swap_limit_file),
            files.no_swap_value.to_string(),
        );
        Some(cgroup)
    }

    /// Returns a shell command that moves the executing shell into this cgroup, or exits the shell
    /// on failure.
    pub fn shell_command_to_enter(&self) -> String {
        format!("echo $$ > '{}/cgroup.procs' || exit", self.dir.display())
    }

    /// Returns the IDs of the processes that are currently in the cgroup.
    fn pids(&self) -> Vec<rustix::process::Pid> {
        let procs = fs::read_to_string(self.dir.join("cgroup.procs")).unwrap_or_default();
        let raw_pids = procs.lines().filter_map(|line| line.parse().ok());
        raw_pids
            .filter_map(rustix::process::Pid::from_raw)
            .collect()
    }
}

impl Drop for MemoryCgroup {
    /// Kills leftover processes, such as event handlers, because only an empty cgroup can be
    /// removed.
    fn drop(&mut self) {
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        while fs::remove_dir(&self.dir).is_err() && Instant::now() < deadline {
            for pid in self.pids() {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
