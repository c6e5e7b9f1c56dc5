//! File I/O that could stall or endanger the agent. A slow disk or a blocked log reader must delay
//! only the requests that depend on it, special files are rejected, and state files get safe
//! permissions.

use std::fs;
use std::io::{self, PipeReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::internal::model::KeyOperation;

use crate::cluster::{Node, wait_for_convergence};
use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::fifo::make_fifo;
use crate::common::process::new_command;
use crate::common::raw::{RawClient, map};
use crate::common::{TEST_TIMEOUT, tempdir_in_memory, wait_for};

use AgentKind::Serfling;

const OLD_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
/// The latency that strace injects into every fsync.
const FSYNC_DELAY: Duration = Duration::from_millis(1500);
/// Maximum latency for unrelated requests, unless the machine itself is slower. A request that
/// waits for the disk takes far longer.
const UNRELATED_LATENCY_MAX: Duration = Duration::from_millis(500);
/// Enough events for their log lines to overflow the pipe and the log buffers.
const FLOOD_EVENT_COUNT: u32 = 2000;

fn start_node(name: &str, args: &[&str], options: LaunchOptions<'_>) -> Node {
    let node_flag = format!("-node={name}");
    let args = [&[&*node_flag, "-log-level=debug"], args].concat();
    let dir = tempfile::tempdir().unwrap();
    let ports = (reserve_port(), reserve_port());
    let agent = Agent::start_in_dir(dir, Serfling, &args, options, ports);
    Node::from_agent(name, agent)
}

/// A client that requests a node's members in a loop, and records the highest latency.
struct LatencyProbe {
    stop_flag: Arc<AtomicBool>,
    thread: JoinHandle<Duration>,
}

impl LatencyProbe {
    fn start(node: &Node) -> Self {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let mut client = node.agent.raw_client();
        let thread = std::thread::spawn({
            let stop_flag = Arc::clone(&stop_flag);
            move || poll_members(&mut client, &stop_flag)
        });
        Self { stop_flag, thread }
    }

    /// Stops the client, and returns the highest latency that it measured.
    fn stop(self) -> Duration {
        self.stop_flag.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Requests the member list until `stop_flag` is set. Returns the highest latency.
fn poll_members(client: &mut RawClient, stop_flag: &AtomicBool) -> Duration {
    let mut worst_latency = Duration::ZERO;
    while !stop_flag.load(Ordering::Relaxed) {
        let sent_at = Instant::now();
        client.call_ok("members", None);
        worst_latency = worst_latency.max(sent_at.elapsed());
        std::thread::sleep(Duration::from_millis(1));
    }
    worst_latency
}

#[test]
#[ignore = "needs strace"]
fn slow_disk_delays_only_requests_that_persist_data() {
    let dir = tempdir_in_memory();
    let path_of = |name: &str| dir.path().join(name);
    let read_file = |name: &str| fs::read_to_string(path_of(name)).unwrap();
    fs::write(path_of("keyring"), format!("[{OLD_KEY:?}]")).unwrap();
    let file_flag = |flag: &str, name: &str| format!("-{flag}={}", path_of(name).display());
    let args = [
        file_flag("tags-file", "tags"),
        file_flag("keyring-file", "keyring"),
        file_flag("snapshot", "snapshot"),
    ];
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    // Delay every fsync with strace. `-D` runs strace as a descendant of the agent, so that the
    // agent remains this test's child.
    let inject_delay = format!(
        "inject=fsync,fdatasync:delay_enter={}",
        FSYNC_DELAY.as_micros()
    );
    let wrapper = [
        "strace",
        "-D",
        "-f",
        "--seccomp-bpf",
        "-o/dev/null",
        "-e",
        "trace=fsync,fdatasync",
        "-e",
        &inject_delay,
    ];
    let options = LaunchOptions {
        wrapper: &wrapper,
        ..LaunchOptions::default()
    };
    let slow_node = start_node("slow", &args, options);
    let encrypt_flag = format!("-encrypt={OLD_KEY}");
    let peer = start_node("peer", &[&encrypt_flag], LaunchOptions::default());
    let mut nodes = [slow_node, peer];
    let slow_addr = nodes[0].gossip_addr();
    assert_eq!(nodes[1].join(&[slow_addr]), (1, None));
    wait_for_convergence(&mut nodes, 2);

    let probes = nodes.each_ref().map(LatencyProbe::start);
    let sent_at = Instant::now();
    nodes[0]
        .client
        .update_tags([("role", "db")], [])
        .wait()
        .unwrap();
    assert!(sent_at.elapsed() >= FSYNC_DELAY, "the disk is not slow");
    assert_eq!(read_file("tags"), "{\n  \"role\": \"db\"\n}");
    // Ignore the result, because the slow node's response may arrive after the operation's timeout.
    // Only the file matters.
    let _ = nodes[1]
        .client
        .rpc()
        .keys(&KeyOperation::Install(NEW_KEY.into()))
        .wait();
    wait_for("the key is persisted", || {
        read_file("keyring").contains(NEW_KEY)
    });
    let [slow_node_latency, baseline_latency] = probes.map(LatencyProbe::stop);
    assert!(
        slow_node_latency <= UNRELATED_LATENCY_MAX.max(3 * baseline_latency),
        "an unrelated request took {slow_node_latency:?}; the baseline is {baseline_latency:?}"
    );
    wait_for_convergence(&mut nodes, 2);

    // On shutdown, the agent waits for all pending writes.
    nodes[0]
        .client
        .update_tags([("role", "web")], [])
        .wait()
        .unwrap();
    let mut client = nodes[0].agent.raw_client();
    let tags = map([("Tags", map([("role", "last".into())]))]);
    client.send("tags", Some(tags));
    // A response to a later request shows that the earlier request has been read.
    nodes[0].client.members().wait().unwrap();
    nodes[0].agent.signal(Signal::TERM);
    nodes[0].agent.wait_for_exit();
    assert_eq!(read_file("tags"), "{\n  \"role\": \"last\"\n}");
    assert!(read_file("snapshot").contains("alive: peer 127.0.0.1:"));
}

/// Sends enough events to overflow the log buffer. The names are long because the log rate limiter
/// admits only about a thousand similar lines in a row.
fn flood_log(node: &mut Node) {
    for index in 0..FLOOD_EVENT_COUNT {
        let name = format!("event-{index:0>400}");
        node.client.broadcast(&name, b"payload").wait().unwrap();
    }
}

/// Reads a log until it contains `needle` and ends with a complete line.
fn read_until(reader: &mut PipeReader, needle: &str) -> String {
    let mut log = String::new();
    let mut buf = vec![0; 1024 * 1024];
    while !log.contains(needle) || !log.ends_with('\n') {
        let len = reader.read(&mut buf).unwrap();
        assert!(len > 0, "the log was closed: {log}");
        log += std::str::from_utf8(&buf[..len]).unwrap();
    }
    log
}

/// Returns the number of lines that a log reports as dropped, and the number of event lines that it
/// contains.
fn count_dropped_and_kept(log: &str) -> (u64, u64) {
    let parse_dropped_count = |line: &str| {
        let (_, suffix) = line.split_once(" [WARN] agent: Dropped ")?;
        suffix
            .split_once(" log lines: standard output was blocked")?
            .0
            .parse::<u64>()
            .ok()
    };
    let kept_count = log.matches("Requesting user event send: event-").count();
    (
        log.lines().filter_map(parse_dropped_count).sum(),
        kept_count as u64,
    )
}

/// Which of the agent's output streams go to the pipe that nobody reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockedOutput {
    Stdout,
    StdoutAndStderr,
}

/// Asserts that a node keeps working while nobody reads its standard output, and later reports how
/// many log lines it dropped.
fn assert_survives_blocked_log(blocked_output: BlockedOutput) {
    let (mut reader, writer) = io::pipe().unwrap();
    let stderr = if blocked_output == BlockedOutput::StdoutAndStderr {
        Some(Stdio::from(writer.try_clone().unwrap()))
    } else {
        None
    };
    let options = LaunchOptions {
        stdout: Some(writer.into()),
        stderr,
        ..LaunchOptions::default()
    };
    let mut node = start_node("stalled", &["-profile=local"], options);
    flood_log(&mut node);
    assert_eq!(node.members().len(), 1);
    let mut nodes = vec![node];
    let peer = Node::start_and_join(Serfling, "peer", &nodes[0], &[]);
    nodes.push(peer);
    wait_for_convergence(&mut nodes, 2);

    // Resume reading the log. No client is sending requests, so only gossip wakes the node.
    let log = read_until(&mut reader, " log lines: standard output was blocked\n");
    let (dropped_count, kept_count) = count_dropped_and_kept(&log);
    assert!(
        dropped_count > 1000,
        "{dropped_count} lines dropped, {kept_count} kept"
    );
    assert!(kept_count > 100 && kept_count < u64::from(FLOOD_EVENT_COUNT));
    // Lines are dropped whole: each remaining line starts with an indented date or belongs to the
    // startup banner.
    let is_log_entry = |line: &&str| line.starts_with("    20") && line.contains("] ");
    let is_banner_line =
        |line: &&str| line.starts_with("==>") || line.contains(": ") || line.is_empty();
    let torn_line = log
        .lines()
        .find(|line| !is_log_entry(line) && !is_banner_line(line));
    assert_eq!(torn_line, None);

    // The agent must exit even though its log is blocked again.
    flood_log(&mut nodes[0]);
    nodes[0].agent.signal(Signal::TERM);
    assert!(nodes[0].agent.wait_for_exit().code().is_some());
}

#[test]
#[ignore = "slow"]
fn blocked_stdout_does_not_stall_agent() {
    assert_survives_blocked_log(BlockedOutput::Stdout);
}

#[test]
#[ignore = "slow"]
fn blocked_stdout_shared_with_stderr_does_not_stall_agent() {
    assert_survives_blocked_log(BlockedOutput::StdoutAndStderr);
}

/// Runs an agent that must fail to start with `args`, and returns its output.
fn run_failing_agent(args: &[&str]) -> String {
    let mut child = new_command(Serfling.binary())
        .args(["agent", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"])
        .args(args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let started_at = Instant::now();
    while child.try_wait().unwrap().is_none() {
        if started_at.elapsed() > TEST_TIMEOUT {
            child.kill().unwrap();
            panic!("{args:?}: the agent started or hung");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let output = child.wait_with_output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(1), "{args:?}: {stdout}");
    stdout
}

#[test]
fn non_regular_files_are_rejected_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe.json");
    make_fifo(&pipe);
    let path_string = |path: &Path| path.display().to_string();
    for flag in ["keyring-file", "tags-file", "snapshot"] {
        for (path, file_type) in [
            (path_string(&pipe), "a pipe (FIFO)"),
            (path_string(dir.path()), "a directory"),
            ("/dev/zero".to_owned(), "a device"),
        ] {
            let stdout = run_failing_agent(&[&format!("-{flag}={path}")]);
            let expected_error = format!("it is {file_type}, not a regular file");
            assert!(
                stdout.contains(&path) && stdout.contains(&expected_error),
                "{stdout}"
            );
        }
    }
    let stdout = run_failing_agent(&["-config-file=/dev/null"]);
    assert!(stdout.contains("/dev/null: it is a device"), "{stdout}");
    let stdout = run_failing_agent(&[&format!("-config-dir={}", path_string(dir.path()))]);
    assert!(stdout.contains("pipe.json: it is a pipe"), "{stdout}");
}

#[test]
fn config_pipe_is_read_at_startup_but_not_on_reload() {
    let config = "{\"tags\": {\"from\": \"pipe\"}}";
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    make_fifo(&pipe);
    let writer_thread = std::thread::spawn({
        let pipe = pipe.clone();
        move || fs::write(pipe, config).unwrap()
    });
    let file_flag = format!("-config-file={}", pipe.display());
    let mut node = start_node("piped", &[&file_flag], LaunchOptions::default());
    writer_thread.join().unwrap();
    assert_eq!(node.members()["piped"].tags.get("from"), Some("pipe"));
    node.agent.signal(Signal::HUP);
    wait_for("the agent logs why it cannot reload", || {
        node.agent.log().contains("can only be read at startup")
    });
    assert_eq!(node.members()["piped"].tags.get("from"), Some("pipe"));
}

#[test]
fn state_files_are_owner_writable_only_regardless_of_umask() {
    let dir = tempdir_in_memory();
    let path_of = |name: &str| dir.path().join(name);
    let mode_of = |name: &str| fs::metadata(path_of(name)).unwrap().permissions().mode() & 0o777;
    fs::write(path_of("keyring"), format!("[{OLD_KEY:?}]")).unwrap();
    fs::set_permissions(path_of("keyring"), fs::Permissions::from_mode(0o640)).unwrap();
    // Create files at the names of likely temporary files, as a crash or another user might. The
    // agent must not write through them.
    fs::write(path_of("keyring.new"), "leftover").unwrap();
    fs::set_permissions(path_of("keyring.new"), fs::Permissions::from_mode(0o666)).unwrap();
    fs::write(path_of("elsewhere"), "elsewhere").unwrap();
    for name in ["tags.new", "snapshot.compact", "snapshot.new"] {
        std::os::unix::fs::symlink(path_of("elsewhere"), path_of(name)).unwrap();
    }
    let file_flag = |flag: &str, name: &str| format!("-{flag}={}", path_of(name).display());
    let args = [
        file_flag("tags-file", "tags"),
        file_flag("keyring-file", "keyring"),
        file_flag("snapshot", "snapshot"),
        file_flag("rpc-addr-file", "address"),
    ];
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let options = LaunchOptions {
        shell_prelude: "umask 000",
        ..LaunchOptions::default()
    };
    let mut node = start_node("open", &args, options);
    node.client
        .update_tags([("role", "db")], [])
        .wait()
        .unwrap();
    let error = node
        .client
        .rpc()
        .keys(&KeyOperation::Install(NEW_KEY.into()))
        .wait()
        .unwrap()
        .error;
    assert_eq!(error, None);
    for (name, expected_mode) in [
        ("tags", 0o600),
        // An existing file keeps its mode.
        ("keyring", 0o640),
        ("snapshot", 0o600),
        ("address", 0o644),
        ("keyring.new", 0o666),
    ] {
        assert_eq!(mode_of(name), expected_mode, "{name}");
    }
    // Truncate the last line, so that the next start rewrites the file.
    node.agent.signal(Signal::KILL);
    node.agent.wait_for_exit();
    fs::write(path_of("snapshot"), "alive: torn 127").unwrap();
    let options = LaunchOptions {
        shell_prelude: "umask 000",
        ..LaunchOptions::default()
    };
    let _node = start_node("open", &args, options);
    wait_for("the snapshot is replaced", || {
        let snapshot = fs::read_to_string(path_of("snapshot")).unwrap();
        snapshot.contains("alive: open ")
    });
    assert_eq!(mode_of("snapshot"), 0o600);
    assert_eq!(fs::read(path_of("keyring.new")).unwrap(), b"leftover");
    assert_eq!(fs::read(path_of("elsewhere")).unwrap(), b"elsewhere");
}
