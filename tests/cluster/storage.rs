//! Agents that cannot write their files because the disk is full or read-only, files are deleted, or file descriptors run out.
//!
//! Every fault uses the same scenario. A node in an encrypted cluster has a snapshot, a tags file and a keyring file when the
//! fault begins. It must keep serving, reject changes that it cannot persist, and log the errors. After the fault, it must
//! persist everything again and rejoin the cluster after a restart.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use serfling::client::{Client, Subscription};
use serfling::model::{KeyOperation, MemberStatus};

use crate::cluster::{Node, PATIENT, wait_for_agreement, wait_for_status, wait_until};
use crate::common::agent::Kind::Serfling;
use crate::common::agent::{Agent, Surroundings, free_port};
use crate::common::mounts::with_own_mounts;
use crate::common::raw::RawClient;
use crate::common::wait_for;
use crate::disk::{Disk, Fault};

const OLD_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
/// The agent's file descriptor limit in the exhaustion test.
const DESCRIPTORS: u32 = 48;
/// How long the agent is observed during the fault.
const WATCHED: Duration = Duration::from_secs(3);
/// Longer than the agent's retry interval for snapshot writes.
const REPAIR: Duration = Duration::from_secs(90);

/// The observed behavior of an agent during and after a fault.
#[derive(Debug, Default, PartialEq, Eq)]
struct Outcome {
    /// The error for a tag change that cannot be persisted.
    tags_refusal: String,
    /// Whether the tag change reached other nodes anyway.
    tags_spread: bool,
    /// The errors for installing a key that cannot be persisted, and for repeating the request.
    key_refusals: [String; 2],
    /// Files with neither their old nor their new content.
    torn: Vec<&'static str>,
    /// Warnings and errors logged during the fault.
    complaints: Vec<String>,
    /// Whether the snapshot is complete soon after the fault.
    repaired: bool,
    /// Whether the log, which is on the same disk, reports the repair.
    repair_told: bool,
    /// Whether tags and keys are persisted when set again.
    kept: [bool; 2],
    /// The files after the fault.
    files: Vec<String>,
    /// Whether the agent restarts from its files and rejoins using its snapshot.
    found_back: bool,
}

/// The warnings and errors in an agent's log.
struct Monitor {
    client: Client,
    lines: Subscription<String>,
}

impl Monitor {
    fn of(node: &Node) -> Self {
        let mut client = node.agent.connect();
        let lines = client.monitor("warn").unwrap();
        Self { client, lines }
    }

    /// Whether new lines contain this text.
    fn tells(&mut self, text: &str) -> bool {
        self.read().iter().any(|line| line.contains(text))
    }

    fn read(&mut self) -> Vec<String> {
        let wait = Some(Duration::from_millis(20));
        std::iter::from_fn(|| self.client.next(&self.lines, wait).unwrap()).collect()
    }
}

/// A node with all its files and its log on this disk.
fn start(disk: &Disk, ports: (u16, u16), fault: Fault) -> Node {
    let file = |flag: &str, name: &str| format!("-{flag}={}", disk.file(name).display());
    let arguments = [
        "-node=b".to_owned(),
        // This node starts the key operations, whose responses may have to wait for the disk.
        PATIENT.to_owned(),
        file("snapshot", "snapshot"),
        file("tags-file", "tags"),
        file("keyring-file", "keyring"),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let limit = format!("ulimit -n {DESCRIPTORS}");
    let surroundings = Surroundings {
        shell: if fault == Fault::NoDescriptors {
            &limit
        } else {
            ""
        },
        ..Surroundings::default()
    };
    let folder = tempfile::tempdir_in(disk.root()).unwrap();
    let agent = Agent::start_in_environment(folder, Serfling, &arguments, surroundings, ports);
    Node::of("b", agent)
}

/// A cluster of two nodes, the second of which uses the disk.
fn cluster(disk: &Disk, fault: Fault) -> Vec<Node> {
    std::fs::write(disk.file("tags"), r#"{"role":"old"}"#).unwrap();
    std::fs::write(disk.file("keyring"), format!("[{OLD_KEY:?}]")).unwrap();
    let a = Node::start(Serfling, "a", &[&format!("-encrypt={OLD_KEY}")]);
    let mut b = start(disk, (free_port(), free_port()), fault);
    // In the local profile an attempt may take a second.
    wait_for("it joins", || b.join(&[a.gossip_addr()]).0 == 1);
    let mut nodes = vec![a, b];
    wait_for_agreement(&mut nodes, 2);
    wait_until("the snapshot has the other", &mut nodes, |_| {
        disk.read("snapshot").contains("alive: a ")
    });
    nodes
}

/// Runs the fault scenario and records the outcome.
fn run_fault_scenario(fault: Fault) -> Outcome {
    let disk = Disk::new(fault);
    let mut nodes = cluster(&disk, fault);
    let mut monitor = Monitor::of(&nodes[1]);
    monitor.read();
    let lack = begin(&disk, &nodes[1], &mut monitor, fault);
    let mut outcome = Outcome::default();

    watch(&mut nodes, &mut monitor, &mut outcome);
    change_all(&mut nodes, &disk, &mut outcome);
    // On a full disk the tags and keys fit into their old files.
    let (complaint, count) = match fault {
        Fault::Full => ("Failed to update snapshot", 1),
        _ => ("Failed to write ", 3),
    };
    wait_for("all that it can't store is logged", || {
        outcome.complaints.extend(monitor.read());
        let lines = outcome.complaints.iter();
        lines.filter(|line| line.contains(complaint)).count() >= count
    });

    disk.end_fault();
    drop(lack);
    outcome.repaired = repaired(&mut nodes, &disk);
    // The event loop logs the repair only after the disk thread has finished.
    let told = |log: &str| log.contains("Snapshot writes have recovered");
    if outcome.repaired {
        wait_for("the repair is told", || told(&nodes[1].agent.log()));
    }
    let log = nodes[1].agent.log();
    outcome.repair_told = told(&log);
    let tags = nodes[1].client.update_tags(&[("role", "new")], &[]);
    outcome.kept[0] = tags.is_ok() && disk.read("tags").contains("new");
    let (_, error) = nodes[1]
        .client
        .keys(&KeyOperation::Install(NEW_KEY.into()))
        .unwrap();
    outcome.kept[1] = error.is_none() && disk.read("keyring").contains(NEW_KEY);
    outcome.files = disk.names();

    // Kill and prune the node, so that it must rejoin using only its own files.
    let mut b = nodes.pop().unwrap();
    let ports = b.ports();
    b.agent.signal(Signal::KILL);
    b.agent.wait_exit();
    drop(b);
    wait_for_status(&mut nodes, "b", Some(MemberStatus::Failed));
    nodes[0].client.force_leave("b", true).unwrap();
    wait_for_status(&mut nodes, "b", None);
    let restart = || {
        nodes.push(start(&disk, ports, fault));
        wait_for_agreement(&mut nodes, 2);
        nodes[0].members()["b"].tags.get("role") == Some("new")
    };
    outcome.found_back = catch_unwind(AssertUnwindSafe(restart)).is_ok_and(|found| found);
    outcome
}

/// Starts the fault and waits until it affects the agent. Returns a guard that keeps file descriptors exhausted, if applicable.
fn begin(disk: &Disk, node: &Node, monitor: &mut Monitor, fault: Fault) -> Option<Lack> {
    let lack = (fault == Fault::NoDescriptors).then(|| Lack::of(node));
    if lack.is_some() {
        wait_for("it lacks descriptors", || {
            monitor.tells("oo many open files")
        });
    }
    disk.begin_fault();
    lack
}

/// Exhausts an agent's file descriptors. Clients alone would leave the reserve untouched, so this lowers the limit to the number
/// of open descriptors.
struct Lack {
    pid: Pid,
    before: Rlimit,
    _clients: Vec<RawClient>,
}

impl Lack {
    fn of(node: &Node) -> Self {
        let id = node.agent.child.id();
        let pid = Pid::from_raw(id as i32).unwrap();
        let open = std::fs::read_dir(format!("/proc/{id}/fd")).unwrap();
        let open: HashSet<u64> = open
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
            .collect();
        let limit = (0..).find(|number| !open.contains(number)).unwrap();
        let limit = Rlimit {
            current: Some(limit),
            maximum: Some(DESCRIPTORS.into()),
        };
        let before = prlimit(Some(pid), Resource::Nofile, limit).unwrap();
        let clients = (0..DESCRIPTORS).map(|_| RawClient::connect(node.agent.rpc_port));
        Self {
            pid,
            before,
            _clients: clients.collect(),
        }
    }
}

impl Drop for Lack {
    fn drop(&mut self) {
        prlimit(Some(self.pid), Resource::Nofile, self.before).unwrap();
    }
}

/// Sends events for a while to trigger snapshot writes, and checks that the node keeps serving.
fn watch(nodes: &mut [Node], monitor: &mut Monitor, outcome: &mut Outcome) {
    let begin = Instant::now();
    let mut sent = nodes[0].stat("serf", "event_time");
    while begin.elapsed() < WATCHED {
        nodes[0].client.user_event("news", b"", false).unwrap();
        sent += 1;
        wait_until("the event comes", nodes, |nodes| {
            nodes[1].stat("serf", "event_time") >= sent
        });
        assert_eq!(nodes[1].members().len(), 2);
        outcome.complaints.extend(monitor.read());
    }
}

/// Changes tags and keys while the node cannot persist them.
fn change_all(nodes: &mut [Node], disk: &Disk, outcome: &mut Outcome) {
    let old = ["tags", "keyring"].map(|name| disk.read(name));
    let tags = nodes[1].client.update_tags(&[("role", "unkept")], &[]);
    outcome.tags_refusal = tags
        .err()
        .map(|error| error.to_string())
        .unwrap_or_default();
    for refusal in &mut outcome.key_refusals {
        let (report, _) = nodes[1]
            .client
            .keys(&KeyOperation::Install(NEW_KEY.into()))
            .unwrap();
        let message = report.messages.into_iter().find(|(name, _)| name == "b");
        *refusal = message.map(|(_, text)| text).unwrap_or_default();
    }
    // When later events have arrived, the tags would have arrived too.
    let sent = nodes[1].stat("serf", "event_time");
    nodes[1].client.user_event("last", b"", false).unwrap();
    wait_until("the last event comes", nodes, |nodes| {
        nodes[0].stat("serf", "event_time") > sent
    });
    let seen = nodes[0].members()["b"].tags.get("role").map(str::to_owned);
    outcome.tags_spread = seen.as_deref() != Some("old");
    for (name, old) in ["tags", "keyring"].into_iter().zip(old) {
        let now = disk.read(name);
        let is_json = serde_json::from_str::<serde_json::Value>(&now).is_ok();
        if now != old && !is_json {
            outcome.torn.push(name);
        }
    }
}

/// Whether the snapshot becomes complete soon.
fn repaired(nodes: &mut [Node], disk: &Disk) -> bool {
    let clock = format!(
        "\nevent-clock: {}\n",
        nodes[1].stat("serf", "event_time") - 1
    );
    let begin = Instant::now();
    loop {
        let text = format!("\n{}", disk.read("snapshot"));
        let has_both = ["\nalive: a ", "\nalive: b "]
            .iter()
            .all(|line| text.contains(line));
        if has_both && text.contains(&clock) && text.ends_with('\n') {
            return true;
        }
        if begin.elapsed() > REPAIR {
            return false;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Checks an agent's behavior under a fault. Its errors must contain the OS error text `words`.
fn bears(fault: Fault, words: &str, files: &[&str]) {
    let mut outcome = run_fault_scenario(fault);
    let complaints = std::mem::take(&mut outcome.complaints);
    println!("{outcome:#?}, {complaints:#?}");
    let told = |what: &str| {
        let is_it = |line: &&String| line.contains(what) && line.contains(words);
        complaints.iter().filter(is_it).count()
    };
    // One failed append and one failed repair, then nothing until the next retry.
    assert!(
        (1..=2).contains(&told("Failed to update snapshot")),
        "the snapshot"
    );
    // On a full disk the changes fit into the old files.
    let is_refused = fault != Fault::Full;
    let refused = usize::from(is_refused);
    assert_eq!(told("Failed to write tags file"), refused);
    assert_eq!(told("Failed to write keyring file"), 2 * refused);
    let mut refusals = outcome.key_refusals.iter().chain([&outcome.tags_refusal]);
    assert!(refusals.all(|refusal| refusal.contains(words) == is_refused));
    let expected = Outcome {
        tags_refusal: outcome.tags_refusal.clone(),
        key_refusals: outcome.key_refusals.clone(),
        tags_spread: !is_refused,
        repaired: true,
        repair_told: true,
        kept: [true, true],
        files: files.iter().copied().map(str::to_owned).collect(),
        found_back: true,
        ..Outcome::default()
    };
    assert_eq!(outcome, expected);
}

const ALL_FILES: [&str; 3] = ["keyring", "snapshot", "tags"];

#[test]
#[ignore = "needs namespaces"]
fn agent_survives_full_disk() {
    with_own_mounts("storage::agent_survives_full_disk", || {
        bears(Fault::Full, "No space left on device", &ALL_FILES);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn agent_survives_read_only_disk() {
    with_own_mounts("storage::agent_survives_read_only_disk", || {
        bears(Fault::ReadOnly, "Read-only file system", &ALL_FILES);
    });
}

#[test]
#[ignore = "slow"]
fn agent_survives_deleted_data_directory() {
    bears(Fault::Vanished, "No such file or directory", &ALL_FILES);
}

#[test]
#[ignore = "slow"]
fn agent_survives_file_descriptor_exhaustion() {
    bears(Fault::NoDescriptors, "Too many open files", &ALL_FILES);
}

#[test]
#[ignore = "needs namespaces"]
fn agent_restarted_on_full_disk_rejoins() {
    with_own_mounts("storage::agent_restarted_on_full_disk_rejoins", || {
        let disk = Disk::new(Fault::Full);
        let mut nodes = cluster(&disk, Fault::Full);
        disk.begin_fault();
        let mut b = nodes.pop().unwrap();
        let ports = b.ports();
        b.agent.signal(Signal::KILL);
        b.agent.wait_exit();
        // Recreate a line that the fault truncated, because the agent may have completed it since.
        std::fs::remove_file(disk.root().join("ballast")).unwrap();
        let snapshot = disk.read("snapshot") + "event-cl";
        std::fs::write(disk.file("snapshot"), snapshot).unwrap();
        disk.begin_fault();
        nodes.push(start(&disk, ports, Fault::Full));
        wait_for_agreement(&mut nodes, 2);
        assert_eq!(nodes[0].members()["b"].tags.get("role"), Some("old"));
        let (mut monitor, mut told) = (Monitor::of(&nodes[1]), Vec::new());
        wait_for("the fault is logged", || {
            told.extend(monitor.read());
            let torn = "Ignoring 1 malformed lines in the snapshot";
            told.iter().any(|line| line.contains(torn))
        });
    });
}

#[test]
#[ignore = "needs namespaces"]
fn startup_on_full_disk_reports_error_and_leaves_no_files() {
    let name = "storage::startup_on_full_disk_reports_error_and_leaves_no_files";
    with_own_mounts(name, || {
        let disk = Disk::new(Fault::Full);
        std::fs::write(disk.file("snapshot"), "alive: a 127.0.0.1:1\n").unwrap();
        disk.begin_fault();
        let names = disk.names();
        let path = disk.file("address");
        let output = Command::new(Serfling.program())
            .args(["agent", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"])
            .arg(format!("-rpc-addr-file={}", path.display()))
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(1), "{text}");
        let said = format!("cannot write the RPC address to {}", path.display());
        assert!(
            text.contains("No space left") && text.contains(&said),
            "{text}"
        );
        assert_eq!(disk.names(), names);
    });
}
