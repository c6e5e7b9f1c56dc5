//! Hard memory limits for agents, on hosts that allow tests to create cgroups.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A cgroup with a memory limit. It is created below the test's own cgroup, whose limits keep applying, and removed when dropped.
pub struct MemoryCgroup {
    directory: PathBuf,
}

impl MemoryCgroup {
    /// Creates a cgroup in which processes are killed beyond `bytes`. Returns `None` if the machine does not allow that.
    pub fn create(bytes: u64) -> Option<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = |marker| {
            membership
                .lines()
                .find_map(|line| Some(line.split_once(marker)?.1))
        };
        let (parent, limit, swap, no_swap) = match own(":memory:/") {
            Some(path) => (
                format!("memory/{path}"),
                "memory.limit_in_bytes",
                "memory.memsw.limit_in_bytes",
                bytes,
            ),
            None => (own("::/")?.to_owned(), "memory.max", "memory.swap.max", 0),
        };
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("serfling-test-{}-{number}", std::process::id());
        let directory = Path::new("/sys/fs/cgroup").join(parent).join(name);
        fs::create_dir(&directory).ok()?;
        let cgroup = Self { directory };
        fs::write(cgroup.directory.join(limit), bytes.to_string()).ok()?;
        // A kernel without swap accounting has no such file.
        let _ = fs::write(cgroup.directory.join(swap), no_swap.to_string());
        Some(cgroup)
    }

    /// A shell command that moves its shell into this cgroup.
    pub fn enter_command(&self) -> String {
        format!(
            "echo $$ > '{}/cgroup.procs' || exit",
            self.directory.display()
        )
    }

    fn processes(&self) -> Vec<rustix::process::Pid> {
        let listed = fs::read_to_string(self.directory.join("cgroup.procs")).unwrap_or_default();
        let numbers = listed.lines().filter_map(|line| line.parse().ok());
        numbers.filter_map(rustix::process::Pid::from_raw).collect()
    }
}

impl Drop for MemoryCgroup {
    /// Kills leftover processes, such as event handlers, because only an empty cgroup can be removed.
    fn drop(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while fs::remove_dir(&self.directory).is_err() && Instant::now() < deadline {
            for process in self.processes() {
                let _ = rustix::process::kill_process(process, rustix::process::Signal::KILL);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
