//! Agents that cannot write their files because the disk is full or read-only, files are deleted,
//! or file descriptors run out.
//!
//! Every fault uses the same scenario. A node in an encrypted cluster has a snapshot, a tags file
//! and a keyring file when the fault begins. It must keep serving, reject changes that it cannot
//! persist, and log the errors. After the fault, it must persist everything again and rejoin the
//! cluster after a restart.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Rlimit, Signal};
use serfling::client::Records;
use serfling::internal::model::{KeyOperation, MemberStatus};

use crate::cluster::{Node, WAN_PROFILE, wait_for_convergence, wait_for_status, wait_until};
use crate::common::agent::AgentKind::Serfling;
use crate::common::agent::{Agent, FD_EXHAUSTION_PATTERN, LaunchOptions, reserve_port};
use crate::common::mounts::run_in_mount_namespace;
use crate::common::process::new_command;
use crate::common::raw::RawClient;
use crate::common::{next_record, wait_for};
use crate::disk::{DiskFault, FaultyDisk};

const OLD_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
/// The only files that may remain in the data directory after a fault.
const STATE_FILES: [&str; 3] = ["keyring", "snapshot", "tags"];
/// The agent's file descriptor limit in the exhaustion test.
const FD_LIMIT: u32 = 48;
/// How long the agent is observed during the fault.
const FAULT_DURATION: Duration = Duration::from_secs(3);
/// Longer than the agent's retry interval for snapshot writes.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);

/// The observed behavior of an agent during and after a fault.
#[derive(Debug, Default, PartialEq, Eq)]
struct FaultReport {
    /// The error returned for a tag change during the fault, or empty if the change succeeded.
    tags_error: String,
    /// Whether the tag change reached other nodes anyway.
    tags_propagated: bool,
    /// The errors returned for installing a key during the fault and for repeating that request.
    /// Empty on success.
    key_errors: [String; 2],
    /// Files that were left half-written: they have changed but are not valid JSON.
    torn_files: Vec<&'static str>,
    /// Warnings and errors logged during the fault.
    warnings: Vec<String>,
    /// Whether the snapshot is complete soon after the fault.
    snapshot_repaired: bool,
    /// Whether the log, which is on the same disk, reports the repair.
    repair_logged: bool,
    /// Whether a tag change after the fault is persisted.
    tags_persisted: bool,
    /// Whether a key that is installed after the fault is persisted.
    keyring_persisted: bool,
    /// The names of the files in the data directory after the fault.
    file_names: Vec<String>,
    /// Whether the agent restarts from its files and rejoins using its snapshot.
    rejoined: bool,
}

/// Streams the warnings and errors of an agent's log over RPC.
struct LogMonitor {
    lines: Records<String>,
}

impl LogMonitor {
    fn attach(node: &Node) -> Self {
        let client = node.agent.connect();
        let lines = client.monitor("warn").wait().unwrap();
        Self { lines }
    }

    /// Drains new log lines, and returns whether any matches the regular expression.
    fn drain_and_find(&mut self, pattern: &str) -> bool {
        let regex = regex::Regex::new(pattern).unwrap();
        self.drain().iter().any(|line| regex.is_match(line))
    }

    fn drain(&mut self) -> Vec<String> {
        let timeout = Duration::from_millis(20);
        std::iter::from_fn(|| next_record(&mut self.lines, timeout)).collect()
    }
}

/// Starts the node `victim` with all its files and its log on `disk`.
fn start_victim(disk: &FaultyDisk, ports: (u16, u16), fault: DiskFault) -> Node {
    let file_flag = |flag: &str, name: &str| format!("-{flag}={}", disk.file_path(name).display());
    let args = [
        "-node=victim".to_owned(),
        // Use the WAN profile's longer timeout, because this node starts key operations whose
        // responses may wait for the disk.
        WAN_PROFILE.to_owned(),
        file_flag("snapshot", "snapshot"),
        file_flag("tags-file", "tags"),
        file_flag("keyring-file", "keyring"),
    ];
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let ulimit_command = format!("ulimit -n {FD_LIMIT}");
    let options = LaunchOptions {
        shell_prelude: if fault == DiskFault::FdExhaustion {
            &ulimit_command
        } else {
            ""
        },
        ..LaunchOptions::default()
    };
    let dir = tempfile::tempdir_in(disk.root()).unwrap();
    let agent = Agent::start_in_dir(dir, Serfling, &args, options, ports);
    Node::from_agent("victim", agent)
}

/// Starts a cluster of two nodes: a healthy `peer` at index 0, and the `victim`, which uses `disk`,
/// at index 1.
fn start_cluster(disk: &FaultyDisk, fault: DiskFault) -> Vec<Node> {
    std::fs::write(disk.file_path("tags"), r#"{"role":"old"}"#).unwrap();
    std::fs::write(disk.file_path("keyring"), format!("[{OLD_KEY:?}]")).unwrap();
    let peer = Node::start(Serfling, "peer", &[&format!("-encrypt={OLD_KEY}")]);
    let mut victim = start_victim(disk, (reserve_port(), reserve_port()), fault);
    // In the local profile, a join attempt times out after one second, so it may need a retry.
    wait_for("the join succeeds", || {
        victim.join(&[peer.gossip_addr()]).0 == 1
    });
    let mut nodes = vec![peer, victim];
    wait_for_convergence(&mut nodes, 2);
    wait_until("the snapshot lists the peer", &mut nodes, |_| {
        disk.read("snapshot").contains("alive: peer ")
    });
    nodes
}

/// Runs the fault scenario and reports how the agent behaved.
fn run_fault_scenario(fault: DiskFault) -> FaultReport {
    let disk = FaultyDisk::new(fault);
    let mut nodes = start_cluster(&disk, fault);
    let mut monitor = LogMonitor::attach(&nodes[1]);
    monitor.drain();
    let fd_guard = inject_fault(&disk, &nodes[1], &mut monitor, fault);
    let mut report = FaultReport::default();

    assert_keeps_serving(&mut nodes, &mut monitor, &mut report);
    change_tags_and_keys(&mut nodes, &disk, &mut report);
    // On a full disk, only the snapshot fails, because the tags and keys fit into their existing
    // files. Otherwise, one tags write and two keyring writes fail.
    let (expected_warning, expected_count) = match fault {
        DiskFault::Full => ("Failed to update snapshot", 1),
        _ => ("Failed to write ", 3),
    };
    wait_for("every failed write is logged", || {
        report.warnings.extend(monitor.drain());
        let lines = report.warnings.iter();
        lines.filter(|line| line.contains(expected_warning)).count() >= expected_count
    });

    disk.clear_fault();
    drop(fd_guard);
    report.snapshot_repaired = wait_for_snapshot_repair(&mut nodes, &disk);
    // The event loop logs the repair only after the disk thread has finished.
    let has_recovery_line = |log: &str| log.contains("Snapshot writes have recovered");
    if report.snapshot_repaired {
        wait_for("the repair is logged", || {
            has_recovery_line(&nodes[1].agent.log())
        });
    }
    let log = nodes[1].agent.log();
    report.repair_logged = has_recovery_line(&log);
    let tags_result = nodes[1].client.update_tags([("role", "new")], []).wait();
    report.tags_persisted = tags_result.is_ok() && disk.read("tags").contains("new");
    let error = nodes[1]
        .client
        .rpc()
        .keys(&KeyOperation::Install(NEW_KEY.into()))
        .wait()
        .unwrap()
        .error;
    report.keyring_persisted = error.is_none() && disk.read("keyring").contains(NEW_KEY);
    report.file_names = disk.file_names();

    // Kill and prune the node, so that it must rejoin using only its own files.
    let mut victim = nodes.pop().unwrap();
    let ports = victim.ports();
    victim.agent.signal(Signal::KILL);
    victim.agent.wait_for_exit();
    drop(victim);
    wait_for_status(&mut nodes, "victim", Some(MemberStatus::Failed));
    nodes[0]
        .client
        .rpc()
        .send_force_leave("victim", true)
        .wait()
        .unwrap();
    wait_for_status(&mut nodes, "victim", None);
    let restart = || {
        nodes.push(start_victim(&disk, ports, fault));
        wait_for_convergence(&mut nodes, 2);
        nodes[0].members()["victim"].tags.get("role") == Some("new")
    };
    report.rejoined = catch_unwind(AssertUnwindSafe(restart)).is_ok_and(|rejoined| rejoined);
    report
}

/// Starts the fault and waits until it affects the agent. Returns a guard that keeps file
/// descriptors exhausted, if applicable.
fn inject_fault(
    disk: &FaultyDisk,
    node: &Node,
    monitor: &mut LogMonitor,
    fault: DiskFault,
) -> Option<FdExhaustionGuard> {
    let fd_guard = if fault == DiskFault::FdExhaustion {
        Some(FdExhaustionGuard::new(node))
    } else {
        None
    };
    if fd_guard.is_some() {
        wait_for("the agent runs out of file descriptors", || {
            monitor.drain_and_find(FD_EXHAUSTION_PATTERN)
        });
    }
    disk.inject_fault();
    fd_guard
}

/// Sets another process's limit on file descriptors, and returns the previous limit.
#[cfg(target_os = "linux")]
fn replace_fd_limit(pid: Pid, limit: Rlimit) -> Rlimit {
    rustix::process::prlimit(Some(pid), rustix::process::Resource::Nofile, limit).unwrap()
}

#[cfg(not(target_os = "linux"))]
fn replace_fd_limit(_: Pid, _: Rlimit) -> Rlimit {
    crate::common::prerequisites::abort_missing("Linux, for prlimit")
}

/// Keeps an agent out of file descriptors until dropped.
///
/// Connecting many clients is not enough, because the agent reserves descriptors for its own files.
/// The guard therefore also lowers the agent's limit to its lowest unused descriptor number.
struct FdExhaustionGuard {
    pid: Pid,
    original_limit: Rlimit,
    _clients: Vec<RawClient>,
}

impl FdExhaustionGuard {
    fn new(node: &Node) -> Self {
        let raw_pid = node.agent.child.id();
        let pid = Pid::from_raw(raw_pid as i32).unwrap();
        let open_fds = std::fs::read_dir(format!("/proc/{raw_pid}/fd")).unwrap();
        let open_fds: HashSet<u64> = open_fds
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
            .collect();
        let lowest_unused_fd = (0..).find(|fd| !open_fds.contains(fd)).unwrap();
        let limit = Rlimit {
            current: Some(lowest_unused_fd),
            maximum: Some(FD_LIMIT.into()),
        };
        let original_limit = replace_fd_limit(pid, limit);
        let clients = (0..FD_LIMIT).map(|_| RawClient::connect(node.agent.rpc_port));
        Self {
            pid,
            original_limit,
            _clients: clients.collect(),
        }
    }
}

impl Drop for FdExhaustionGuard {
    fn drop(&mut self) {
        replace_fd_limit(self.pid, self.original_limit);
    }
}

/// Sends events for `FAULT_DURATION` to trigger snapshot writes, and asserts that the faulty node
/// keeps receiving events and serving RPC requests.
fn assert_keeps_serving(nodes: &mut [Node], monitor: &mut LogMonitor, report: &mut FaultReport) {
    let started_at = Instant::now();
    let mut expected_clock = nodes[0].fetch_stat("serf", "event_time");
    while started_at.elapsed() < FAULT_DURATION {
        nodes[0].client.broadcast("tick", b"").wait().unwrap();
        expected_clock += 1;
        wait_until("the event arrives", nodes, |nodes| {
            nodes[1].fetch_stat("serf", "event_time") >= expected_clock
        });
        assert_eq!(nodes[1].members().len(), 2);
        report.warnings.extend(monitor.drain());
    }
}

/// Changes the tags and installs a key during the fault, and records the results in `report`.
fn change_tags_and_keys(nodes: &mut [Node], disk: &FaultyDisk, report: &mut FaultReport) {
    let original_contents = ["tags", "keyring"].map(|name| disk.read(name));
    let tags_result = nodes[1].client.update_tags([("role", "during")], []).wait();
    report.tags_error = tags_result
        .err()
        .map(|error| error.to_string())
        .unwrap_or_default();
    for error in &mut report.key_errors {
        let key_report = nodes[1]
            .client
            .rpc()
            .keys(&KeyOperation::Install(NEW_KEY.into()))
            .wait()
            .unwrap()
            .report;
        let message = key_report
            .messages
            .into_iter()
            .find(|(name, _)| name == "victim");
        *error = message.map(|(_, error)| error).unwrap_or_default();
    }
    // Use an event as a barrier: once it has arrived, a tag change would have arrived too.
    let clock_before = nodes[1].fetch_stat("serf", "event_time");
    nodes[1].client.broadcast("last", b"").wait().unwrap();
    wait_until("the last event arrives", nodes, |nodes| {
        nodes[0].fetch_stat("serf", "event_time") > clock_before
    });
    let role = nodes[0].members()["victim"]
        .tags
        .get("role")
        .map(str::to_owned);
    report.tags_propagated = role.as_deref() != Some("old");
    for (name, original_contents) in ["tags", "keyring"].into_iter().zip(original_contents) {
        let current_contents = disk.read(name);
        let is_json = serde_json::from_str::<serde_json::Value>(&current_contents).is_ok();
        if current_contents != original_contents && !is_json {
            report.torn_files.push(name);
        }
    }
}

/// Waits until the snapshot lists both nodes and the current event clock. Returns `false` on
/// timeout.
fn wait_for_snapshot_repair(nodes: &mut [Node], disk: &FaultyDisk) -> bool {
    // The snapshot records the last event's Lamport time, which is one less than the current clock.
    let clock_line = format!(
        "\nevent-clock: {}\n",
        nodes[1].fetch_stat("serf", "event_time") - 1
    );
    let started_at = Instant::now();
    loop {
        let snapshot = format!("\n{}", disk.read("snapshot"));
        let has_both_nodes = ["\nalive: peer ", "\nalive: victim "]
            .iter()
            .all(|line| snapshot.contains(line));
        if has_both_nodes && snapshot.contains(&clock_line) && snapshot.ends_with('\n') {
            return true;
        }
        if started_at.elapsed() > REPAIR_TIMEOUT {
            return false;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Runs the scenario for `fault` and asserts the expected behavior. The agent's error messages must
/// contain `os_error`.
fn assert_survives_fault(fault: DiskFault, os_error_pattern: &str) {
    let os_error = regex::Regex::new(os_error_pattern).unwrap();
    let mut report = run_fault_scenario(fault);
    let warnings = std::mem::take(&mut report.warnings);
    println!("{report:#?}, {warnings:#?}");
    let count_warnings = |message: &str| {
        let is_match = |line: &&String| line.contains(message) && os_error.is_match(line);
        warnings.iter().filter(is_match).count()
    };
    // Expect one failed append and at most one failed rewrite, then silence until the next retry.
    assert!(
        (1..=2).contains(&count_warnings("Failed to update snapshot")),
        "expected one or two snapshot warnings"
    );
    // On a full disk, tag and key changes still succeed, because they fit into the existing files.
    let is_rejected = fault != DiskFault::Full;
    let rejection_count = if is_rejected { 1 } else { 0 };
    assert_eq!(count_warnings("Failed to write tags file"), rejection_count);
    assert_eq!(
        count_warnings("Failed to write keyring file"),
        2 * rejection_count
    );
    let mut errors = report.key_errors.iter().chain([&report.tags_error]);
    assert!(errors.all(|error| os_error.is_match(error) == is_rejected));
    let expected = FaultReport {
        tags_error: report.tags_error.clone(),
        key_errors: report.key_errors.clone(),
        tags_propagated: !is_rejected,
        snapshot_repaired: true,
        repair_logged: true,
        tags_persisted: true,
        keyring_persisted: true,
        file_names: STATE_FILES.map(str::to_owned).to_vec(),
        rejoined: true,
        ..FaultReport::default()
    };
    assert_eq!(report, expected);
}

#[test]
#[ignore = "needs namespaces"]
fn agent_survives_full_disk() {
    run_in_mount_namespace("storage::agent_survives_full_disk", || {
        assert_survives_fault(DiskFault::Full, "No space left on device");
    });
}

#[test]
#[ignore = "needs namespaces"]
fn agent_survives_read_only_disk() {
    run_in_mount_namespace("storage::agent_survives_read_only_disk", || {
        assert_survives_fault(DiskFault::ReadOnly, "Read-only file system");
    });
}

#[test]
#[ignore = "slow"]
fn agent_survives_deleted_data_directory() {
    assert_survives_fault(DiskFault::DirDeleted, "No such file or directory");
}

#[test]
#[ignore = "slow"]
fn agent_survives_file_descriptor_exhaustion() {
    assert_survives_fault(DiskFault::FdExhaustion, FD_EXHAUSTION_PATTERN);
}

#[test]
#[ignore = "needs namespaces"]
fn agent_restarted_on_full_disk_rejoins() {
    run_in_mount_namespace("storage::agent_restarted_on_full_disk_rejoins", || {
        let disk = FaultyDisk::new(DiskFault::Full);
        let mut nodes = start_cluster(&disk, DiskFault::Full);
        disk.inject_fault();
        let mut victim = nodes.pop().unwrap();
        let ports = victim.ports();
        victim.agent.signal(Signal::KILL);
        victim.agent.wait_for_exit();
        // Append a truncated line by hand, because the agent may have completed the line that the
        // fault cut off.
        std::fs::remove_file(disk.root().join("ballast")).unwrap();
        let snapshot = disk.read("snapshot") + "event-cl";
        std::fs::write(disk.file_path("snapshot"), snapshot).unwrap();
        disk.inject_fault();
        nodes.push(start_victim(&disk, ports, DiskFault::Full));
        wait_for_convergence(&mut nodes, 2);
        assert_eq!(nodes[0].members()["victim"].tags.get("role"), Some("old"));
        let mut monitor = LogMonitor::attach(&nodes[1]);
        let mut warnings = Vec::new();
        wait_for("the fault is logged", || {
            warnings.extend(monitor.drain());
            let torn_line_warning = "Ignoring 1 malformed lines in the snapshot";
            warnings.iter().any(|line| line.contains(torn_line_warning))
        });
    });
}

#[test]
#[ignore = "needs namespaces"]
fn startup_on_full_disk_reports_error_and_leaves_no_files() {
    let test_name = "storage::startup_on_full_disk_reports_error_and_leaves_no_files";
    run_in_mount_namespace(test_name, || {
        let disk = FaultyDisk::new(DiskFault::Full);
        std::fs::write(disk.file_path("snapshot"), "alive: peer 127.0.0.1:1\n").unwrap();
        disk.inject_fault();
        let files_before = disk.file_names();
        let addr_file = disk.file_path("address");
        let output = new_command(Serfling.binary())
            .args(["agent", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"])
            .arg(format!("-rpc-addr-file={}", addr_file.display()))
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(1), "{stdout}");
        let expected = format!("cannot write the RPC address to {}", addr_file.display());
        assert!(
            stdout.contains("No space left") && stdout.contains(&expected),
            "{stdout}"
        );
        assert_eq!(disk.file_names(), files_before);
    });
}
