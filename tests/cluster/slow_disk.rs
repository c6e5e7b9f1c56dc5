//! A slow disk or a slow log reader delays only the requests that depend on it.

use std::fs;
use std::io::{self, PipeReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serfling::model::KeyOperation;

use crate::cluster::{Node, wait_for_agreement};
use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::raw::{RawClient, map};
use crate::common::{PATIENCE, tempdir_in_memory, wait_for};

use Kind::Serfling;

const OLD_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const NEW_KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
/// The injected fsync latency.
const SYNC_TIME: Duration = Duration::from_millis(1500);
/// Maximum latency for unrelated requests, unless the machine itself is slower. A request that waits for the disk takes far
/// longer.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// More events than fit into the pipe and the buffers as log lines.
const EVENTS: u32 = 2000;

/// Starts a node with this name in this environment.
fn start(name: &str, arguments: &[&str], surroundings: Surroundings<'_>) -> Node {
    let node = format!("-node={name}");
    let arguments = [&[&*node, "-log-level=debug"], arguments].concat();
    let folder = tempfile::tempdir().unwrap();
    let ports = (free_port(), free_port());
    let agent = Agent::start_in_environment(folder, Serfling, &arguments, surroundings, ports);
    Node::of(name, agent)
}

/// A client that requests a node's members continuously, and records its longest wait.
struct Bystander {
    stop: Arc<AtomicBool>,
    asking: JoinHandle<Duration>,
}

impl Bystander {
    fn of(node: &Node) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut client = node.agent.client();
        let asking = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || ask(&mut client, &stop)
        });
        Self { stop, asking }
    }

    fn longest_wait(self) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        self.asking.join().unwrap()
    }
}

fn ask(client: &mut RawClient, stop: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed) {
        let asked = Instant::now();
        client.ok("members", None);
        longest = longest.max(asked.elapsed());
        std::thread::sleep(Duration::from_millis(1));
    }
    longest
}

#[test]
#[ignore = "needs strace"]
fn slow_disk_delays_only_requests_that_persist_data() {
    let folder = tempdir_in_memory();
    let path = |name: &str| folder.path().join(name);
    let read = |name: &str| fs::read_to_string(path(name)).unwrap();
    fs::write(path("keyring"), format!("[{OLD_KEY:?}]")).unwrap();
    let file = |flag: &str, name: &str| format!("-{flag}={}", path(name).display());
    let arguments = [
        file("tags-file", "tags"),
        file("keyring-file", "keyring"),
        file("snapshot", "snapshot"),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    // `-D` runs strace as a descendant of the agent, so that the agent remains this test's child.
    let slow = format!(
        "inject=fsync,fdatasync:delay_enter={}",
        SYNC_TIME.as_micros()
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
        &slow,
    ];
    let surroundings = Surroundings {
        wrapper: &wrapper,
        ..Surroundings::default()
    };
    let slow = start("slow", &arguments, surroundings);
    let key = format!("-encrypt={OLD_KEY}");
    let peer = start("peer", &[&key], Surroundings::default());
    let mut nodes = [slow, peer];
    let to = nodes[0].gossip_addr();
    assert_eq!(nodes[1].join(&[to]), (1, None));
    wait_for_agreement(&mut nodes, 2);

    let bystanders = nodes.each_ref().map(Bystander::of);
    let asked = Instant::now();
    nodes[0].client.update_tags(&[("role", "db")], &[]).unwrap();
    assert!(asked.elapsed() >= SYNC_TIME, "the disk is not slow");
    assert_eq!(read("tags"), "{\n  \"role\": \"db\"\n}");
    // The response may arrive too late for the client; only the file matters.
    let _ = nodes[1].client.keys(&KeyOperation::Install(NEW_KEY.into()));
    wait_for("the key is kept", || read("keyring").contains(NEW_KEY));
    let [waited, machine] = bystanders.map(Bystander::longest_wait);
    assert!(
        waited <= WAIT_MAX.max(3 * machine),
        "a bystander waited for {waited:?}, another node's for {machine:?}"
    );
    wait_for_agreement(&mut nodes, 2);

    // On shutdown, the agent waits for all pending writes.
    nodes[0]
        .client
        .update_tags(&[("role", "web")], &[])
        .unwrap();
    let mut client = nodes[0].agent.client();
    let tags = map([("Tags", map([("role", "last".into())]))]);
    client.send("tags", Some(tags));
    // A response to a later request shows that the earlier request has been read.
    nodes[0].client.members().unwrap();
    nodes[0].agent.signal(Signal::TERM);
    nodes[0].agent.wait_exit();
    assert_eq!(read("tags"), "{\n  \"role\": \"last\"\n}");
    assert!(read("snapshot").contains("alive: peer 127.0.0.1:"));
}

/// Overflows the log buffer. The event names are long because the log admits only about a thousand similar lines in a row.
fn send_events(node: &mut Node) {
    for number in 0..EVENTS {
        let name = format!("event-{number:0>400}");
        node.client.user_event(&name, b"payload", false).unwrap();
    }
}

/// Reads a log until it contains this text, and checks that it consists of whole lines.
fn read_until(reader: &mut PipeReader, text: &str) -> String {
    let (mut log, mut buffer) = (String::new(), vec![0; 1024 * 1024]);
    while !log.contains(text) || !log.ends_with('\n') {
        let length = reader.read(&mut buffer).unwrap();
        assert!(length > 0, "the log has ended: {log}");
        log += std::str::from_utf8(&buffer[..length]).unwrap();
    }
    log
}

/// The number of lines that a log reports as missing, and the number of its lines about events.
fn dropped_and_kept(log: &str) -> (u64, u64) {
    let of = |line: &str| {
        let (_, rest) = line.split_once(" [WARN] agent: Dropped ")?;
        rest.split_once(" log lines: standard output was blocked")?
            .0
            .parse::<u64>()
            .ok()
    };
    let kept = log.matches("Requesting user event send: event-").count();
    (log.lines().filter_map(of).sum(), kept as u64)
}

/// Checks that a node keeps working while its log is not read, and later reports the dropped lines.
fn assert_survives_blocked_log(errors_too: bool) {
    let (mut reader, writer) = io::pipe().unwrap();
    let stderr = errors_too.then(|| Stdio::from(writer.try_clone().unwrap()));
    let surroundings = Surroundings {
        stdout: Some(writer.into()),
        stderr,
        ..Surroundings::default()
    };
    let mut node = start("stalled", &["-profile=local"], surroundings);
    send_events(&mut node);
    assert_eq!(node.members().len(), 1);
    let mut nodes = vec![node];
    let peer = Node::joining(Serfling, "peer", &nodes[0], &[]);
    nodes.push(peer);
    wait_for_agreement(&mut nodes, 2);

    // Resume reading the log. No client is sending requests, so only gossip wakes the node.
    let log = read_until(&mut reader, " log lines: standard output was blocked\n");
    let (dropped, kept) = dropped_and_kept(&log);
    assert!(dropped > 1000, "{dropped} are missing, {kept} are there");
    assert!(kept > 100 && kept < u64::from(EVENTS));
    let is_whole = |line: &&str| line.starts_with("    20") && line.contains("] ");
    let of_the_agent =
        |line: &&str| line.starts_with("==>") || line.contains(": ") || line.is_empty();
    let torn = log
        .lines()
        .find(|line| !is_whole(line) && !of_the_agent(line));
    assert_eq!(torn, None);

    // The agent must exit even though its log is blocked again.
    send_events(&mut nodes[0]);
    nodes[0].agent.signal(Signal::TERM);
    assert!(nodes[0].agent.wait_exit().code().is_some());
}

#[test]
#[ignore = "slow"]
fn blocked_stdout_does_not_stall_agent() {
    assert_survives_blocked_log(false);
}

#[test]
#[ignore = "slow"]
fn blocked_stdout_shared_with_stderr_does_not_stall_agent() {
    assert_survives_blocked_log(true);
}

/// Returns the output of an agent that refuses to start with these arguments.
fn refusal(arguments: &[&str]) -> String {
    let mut child = Command::new(Serfling.program())
        .args(["agent", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"])
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let started = Instant::now();
    while child.try_wait().unwrap().is_none() {
        if started.elapsed() > PATIENCE {
            child.kill().unwrap();
            panic!("{arguments:?}: it runs, or hangs");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
    text
}

#[test]
fn non_regular_files_are_rejected_at_startup() {
    let folder = tempfile::tempdir().unwrap();
    let pipe = folder.path().join("pipe.json");
    make_pipe(&pipe);
    let text = |path: &Path| path.display().to_string();
    for flag in ["keyring-file", "tags-file", "snapshot"] {
        for (path, what) in [
            (text(&pipe), "a pipe (FIFO)"),
            (text(folder.path()), "a directory"),
            ("/dev/zero".to_owned(), "a device"),
        ] {
            let said = refusal(&[&format!("-{flag}={path}")]);
            let expected = format!("it is {what}, not a regular file");
            assert!(said.contains(&path) && said.contains(&expected), "{said}");
        }
    }
    let said = refusal(&["-config-file=/dev/null"]);
    assert!(said.contains("/dev/null: it is a device"), "{said}");
    let said = refusal(&[&format!("-config-dir={}", text(folder.path()))]);
    assert!(said.contains("pipe.json: it is a pipe"), "{said}");
}

fn make_pipe(path: &Path) {
    let mode = rustix::fs::Mode::from_raw_mode(0o600);
    rustix::fs::mknodat(rustix::fs::CWD, path, rustix::fs::FileType::Fifo, mode, 0).unwrap();
}

#[test]
fn config_pipe_is_read_at_startup_but_not_on_reload() {
    let config = "{\"tags\": {\"from\": \"pipe\"}}";
    let folder = tempfile::tempdir().unwrap();
    let pipe = folder.path().join("pipe");
    make_pipe(&pipe);
    let writing = std::thread::spawn({
        let pipe = pipe.clone();
        move || fs::write(pipe, config).unwrap()
    });
    let file = format!("-config-file={}", pipe.display());
    let mut node = start("piped", &[&file], Surroundings::default());
    writing.join().unwrap();
    assert_eq!(node.members()["piped"].tags.get("from"), Some("pipe"));
    node.agent.signal(Signal::HUP);
    wait_for("it says why it does not reload", || {
        node.agent.log().contains("can only be read at startup")
    });
    assert_eq!(node.members()["piped"].tags.get("from"), Some("pipe"));
}

#[test]
fn state_files_are_owner_writable_only_regardless_of_umask() {
    let folder = tempdir_in_memory();
    let path = |name: &str| folder.path().join(name);
    let mode = |name: &str| fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
    fs::write(path("keyring"), format!("[{OLD_KEY:?}]")).unwrap();
    fs::set_permissions(path("keyring"), fs::Permissions::from_mode(0o640)).unwrap();
    // Files left behind by a crash or planted by another user.
    fs::write(path("keyring.new"), "leftover").unwrap();
    fs::set_permissions(path("keyring.new"), fs::Permissions::from_mode(0o666)).unwrap();
    fs::write(path("elsewhere"), "elsewhere").unwrap();
    for name in ["tags.new", "snapshot.compact", "snapshot.new"] {
        std::os::unix::fs::symlink(path("elsewhere"), path(name)).unwrap();
    }
    let file = |flag: &str, name: &str| format!("-{flag}={}", path(name).display());
    let arguments = [
        file("tags-file", "tags"),
        file("keyring-file", "keyring"),
        file("snapshot", "snapshot"),
        file("rpc-addr-file", "address"),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let surroundings = Surroundings {
        shell: "umask 000",
        ..Surroundings::default()
    };
    let mut node = start("open", &arguments, surroundings);
    node.client.update_tags(&[("role", "db")], &[]).unwrap();
    let (_, error) = node
        .client
        .keys(&KeyOperation::Install(NEW_KEY.into()))
        .unwrap();
    assert_eq!(error, None);
    for (name, expected) in [
        ("tags", 0o600),
        // An existing file keeps its mode.
        ("keyring", 0o640),
        ("snapshot", 0o600),
        ("address", 0o644),
        ("keyring.new", 0o666),
    ] {
        assert_eq!(mode(name), expected, "{name}");
    }
    // Truncate the last line, so that the next start rewrites the file.
    node.agent.signal(Signal::KILL);
    node.agent.wait_exit();
    fs::write(path("snapshot"), "alive: torn 127").unwrap();
    let surroundings = Surroundings {
        shell: "umask 000",
        ..Surroundings::default()
    };
    let _node = start("open", &arguments, surroundings);
    wait_for("the snapshot is replaced", || {
        let text = fs::read_to_string(path("snapshot")).unwrap();
        text.contains("alive: open ")
    });
    assert_eq!(mode("snapshot"), 0o600);
    assert_eq!(fs::read(path("keyring.new")).unwrap(), b"leftover");
    assert_eq!(fs::read(path("elsewhere")).unwrap(), b"elsewhere");
}
