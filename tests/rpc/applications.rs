//! Runs the programs in `docs/applications.md`, and the Rust client's event stream, across
//! restarts.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use rustix::process::Signal;
use serfling::client::{Client, ClientOptions};
use serfling::{Event, Events};

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::process::new_command;
use crate::common::{ChildGuard, TEST_TIMEOUT, prerequisites, wait_for};

const GUIDE: &str = include_str!("../../docs/applications.md");
const PYTHON_PACKAGE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/python/serfling");
const AUTH_TOKEN: &str = "s3cret";
const AUTH_CONFIG: &str = r#"{"rpc_auth": "s3cret"}"#;
const HTTP_PAGE: &str = include_str!("../../docs/http.md");

/// An agent that keeps its ports and its snapshot across restarts.
struct Host {
    agent: Agent,
    http_port: u16,
    flags: Vec<String>,
    dir: tempfile::TempDir,
}

impl Host {
    fn start(name: &str, seed: Option<&Self>) -> Self {
        Self::start_with_config(name, seed, "{}")
    }

    fn start_with_config(name: &str, seed: Option<&Self>, config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        // Python finds a package next to the program that it runs.
        symlink(PYTHON_PACKAGE_DIR, dir.path().join("serfling")).unwrap();
        let http_port = reserve_port();
        let mut flags = vec![
            format!("-node={name}"),
            format!("-snapshot={}", dir.path().join("snapshot").display()),
            format!("-http-addr=127.0.0.1:{http_port}"),
        ];
        let config_path = dir.path().join("agent.json");
        std::fs::write(&config_path, config).unwrap();
        flags.push(format!("-config-file={}", config_path.display()));
        if let Some(seed) = seed {
            flags.push(format!("-retry-join=127.0.0.1:{}", seed.agent.gossip_port));
        }
        let agent = Agent::start(
            AgentKind::Serfling,
            &Vec::from_iter(flags.iter().map(String::as_str)),
        );
        Self {
            agent,
            http_port,
            flags,
            dir,
        }
    }

    /// Stops the agent without leaving, calls `meanwhile`, and starts the agent again.
    fn restart(&mut self, meanwhile: impl FnOnce()) {
        self.agent.signal(Signal::TERM);
        self.agent.wait_for_exit();
        meanwhile();
        let flags = Vec::from_iter(self.flags.iter().map(String::as_str));
        let ports = (self.agent.rpc_port, self.agent.gossip_port);
        self.agent = Agent::start_on_ports(AgentKind::Serfling, &flags, ports);
    }

    /// Returns the command that runs the guide's program in `language` against this host's agent.
    fn program(&self, language: &str) -> Command {
        let (interpreter, file_name) = match language {
            "python" => ("python-msgpack", "app.py"),
            _ => ("node", "app.mjs"),
        };
        let (_, block) = GUIDE.split_once(&format!("```{language}\n")).unwrap();
        let path = self.dir.path().join(file_name);
        if !path.exists() {
            std::fs::write(&path, block.split_once("```").unwrap().0).unwrap();
        }
        let mut command = new_command(prerequisites::find_binary(interpreter));
        command
            .arg(path)
            .current_dir(self.dir.path())
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env("PYTHONUNBUFFERED", "1")
            .env("SERF_RPC_AUTH", AUTH_TOKEN)
            .env(
                "SERF_RPC_ADDR",
                format!("127.0.0.1:{}", self.agent.rpc_port),
            )
            .env("AGENT_URL", format!("http://127.0.0.1:{}", self.http_port));
        command
    }

    /// Runs the program to completion, and returns what it prints, or else its error message.
    fn run(&self, language: &str, arguments: [&str; 2]) -> Result<String, String> {
        let output = self.program(language).args(arguments).output().unwrap();
        if output.status.success() {
            Ok(String::from_utf8(output.stdout).unwrap())
        } else {
            Err(String::from_utf8(output.stderr).unwrap())
        }
    }

    /// The stream positions that the programs have saved.
    fn saved_positions(&self) -> [String; 2] {
        ["app.py.position", "app.mjs.position"]
            .map(|name| std::fs::read_to_string(self.dir.path().join(name)).unwrap_or_default())
    }

    /// Starts the program without arguments, so that it follows the cluster.
    fn follow(&self, language: &str) -> Follower {
        Follower::spawn(&mut self.program(language))
    }
}

/// A running program, and the lines that it prints.
struct Follower {
    _child: ChildGuard,
    lines: Receiver<String>,
}

impl Follower {
    fn spawn(command: &mut Command) -> Self {
        let mut child = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Self {
            _child: child,
            lines,
        }
    }

    fn lines(&self) -> impl Iterator<Item = String> {
        std::iter::repeat_with(|| self.lines.recv_timeout(TEST_TIMEOUT).unwrap())
    }

    /// Asserts that these are the next lines, apart from member lists.
    #[track_caller]
    fn assert_prints(&self, expected: &[&str]) {
        let lines = self.lines().filter(|line| !line.starts_with("alive:"));
        assert_eq!(Vec::from_iter(lines.take(expected.len())), expected);
    }
}

#[test]
#[ignore = "needs python3 and node"]
fn guide_programs_resume_after_restart() {
    const LANGUAGES: [&str; 2] = ["python", "js"];
    let a = Host::start_with_config("a", None, AUTH_CONFIG);
    let mut b = Host::start_with_config("b", Some(&a), AUTH_CONFIG);
    let followers = LANGUAGES.map(|language| b.follow(language));
    for follower in &followers {
        follower.lines().find(|line| line == "alive: a b");
    }
    a.run("python", ["deploy", "v1"]).unwrap();
    for follower in &followers {
        follower.assert_prints(&["deploy v1"]);
    }
    b.restart(|| drop(a.run("js", ["deploy", "v2"]).unwrap()));
    for follower in &followers {
        follower.assert_prints(&["events may be missing", "deploy v2"]);
    }
    wait_for("a lists b as alive", || {
        let address = format!("127.0.0.1:{}", a.agent.rpc_port).parse().unwrap();
        let client = ClientOptions::new(address)
            .auth_token(AUTH_TOKEN)
            .reconnect(false)
            .connect()
            .wait()
            .unwrap();
        let members = client.members().wait().unwrap();
        members.iter().all(|member| member.is_alive())
    });
    // The responder has a connection of its own, which may return later than the stream's.
    wait_for("the responder registers again", || {
        a.run("python", ["version", "b"]).is_ok()
    });
    for language in LANGUAGES {
        assert_eq!(a.run(language, ["version", "b"]).unwrap(), "v2\n");
        let error = a.run(language, ["version", "a"]).unwrap_err();
        assert!(error.contains("no-handler"), "{error}");
    }
}

#[test]
#[ignore = "needs python3 and node"]
fn guide_programs_get_events_from_while_they_were_stopped() {
    const LANGUAGES: [&str; 2] = ["python", "js"];
    let host = Host::start_with_config("a", None, AUTH_CONFIG);
    let followers = LANGUAGES.map(|language| host.follow(language));
    wait_for("both programs save a position", || {
        host.saved_positions().iter().all(|text| !text.is_empty())
    });
    drop(followers);
    host.run("python", ["deploy", "v1"]).unwrap();
    for language in LANGUAGES {
        host.follow(language).assert_prints(&["deploy v1"]);
    }
}

#[test]
#[ignore = "needs python3 and node"]
fn guide_programs_notice_pruned_member() {
    let a = Host::start_with_config("a", None, AUTH_CONFIG);
    let b = Host::start("b", Some(&a));
    let followers = ["python", "js"].map(|language| a.follow(language));
    for follower in &followers {
        follower.lines().find(|line| line == "alive: a b");
    }
    drop(b);
    let output = new_command(AgentKind::Serfling.binary())
        .args(["force-leave", "-prune", "b"])
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", a.agent.rpc_port))
        .env("SERF_RPC_AUTH", AUTH_TOKEN)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    for follower in &followers {
        follower.lines().find(|line| line == "alive: a");
    }
}

#[test]
#[ignore = "needs python3 and node"]
fn guide_programs_report_gap_after_empty_position_file() {
    let host = Host::start_with_config("a", None, AUTH_CONFIG);
    for (language, file_name) in [("python", "app.py.position"), ("js", "app.mjs.position")] {
        std::fs::write(host.dir.path().join(file_name), "").unwrap();
        let follower = host.follow(language);
        follower.assert_prints(&["events may be missing"]);
    }
}

#[test]
#[ignore = "needs node"]
fn event_source_example_reopens_after_bad_gateway() {
    let node = ["node", "--experimental-eventsource", "--no-warnings", "-e"];
    let trial_run = prerequisites::command(&node).arg("EventSource").output();
    if !trial_run.unwrap().status.success() {
        prerequisites::abort_missing("Node.js 20.18 or later");
    }
    let a = Host::start("a", None);
    let mut b = Host::start("b", Some(&a));
    let http_addr = format!("127.0.0.1:{}", b.http_port);
    let (_, block) = HTTP_PAGE.split_once("```js\n").unwrap();
    let example = block.split_once("```").unwrap().0;
    // Node.js has no base URL, and does not wait for an `EventSource` that reconnects.
    let script = example.replace("\"/v1/", &format!("\"http://{http_addr}/v1/"))
        + "setInterval(() => {}, 1000);";
    let follower = Follower::spawn(prerequisites::command(&node).arg(script));
    let deploy = |version| a.agent.connect().broadcast("deploy", version).wait();
    wait_for("the example subscribes", || {
        deploy(b"v1").unwrap();
        follower.lines.try_recv().is_ok()
    });
    b.restart(|| {
        deploy(b"v2").unwrap();
        let (mut client, _) = TcpListener::bind(&http_addr).unwrap().accept().unwrap();
        let mut request_lines = BufReader::new(&client).lines().map_while(Result::ok);
        request_lines.find(String::is_empty);
        let response = b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n";
        client.write_all(response).unwrap();
    });
    let lines = follower.lines().filter(|line| line != "deploy v1");
    assert_eq!(
        Vec::from_iter(lines.take(2)),
        ["events may be missing", "deploy v2"]
    );
}

/// Summarizes the next update of a stream.
fn next_update(stream: &mut Events) -> String {
    match stream.next().wait_timeout(TEST_TIMEOUT).unwrap().unwrap() {
        Event::User(event) => event.name().to_owned(),
        Event::Disconnected(_) => "Disconnected".to_owned(),
        Event::Lost(lost) => lost.to_string(),
        update => format!("{update:?}"),
    }
}

fn follow_user_events(agent: &Agent) -> Events {
    let client = Client::connect(format!("127.0.0.1:{}", agent.rpc_port))
        .wait()
        .unwrap();
    client.subscribe("user").wait().unwrap()
}

/// The updates that a stream returns when its agent has restarted.
const RESTART_UPDATES: [&str; 3] = ["Disconnected", "Reconnected", "events may be missing"];

#[test]
#[ignore = "slow"]
fn agent_command_of_the_guide_catches_up_after_ctrl_c() {
    let guide = include_str!("../../docs/applications.md");
    let command = guide
        .lines()
        .find_map(|line| line.strip_prefix("serfling agent "));
    let dir = tempfile::tempdir().unwrap();
    let snapshot_prefix = format!("-snapshot={}/", dir.path().display());
    let command = command.unwrap().replace("-snapshot=", &snapshot_prefix);
    let flags = Vec::from_iter(command.split(' ').chain(["-http-addr=127.0.0.1:0"]));

    let peer = Agent::start(AgentKind::Serfling, &[]);
    let mut agent = Agent::join_with(AgentKind::Serfling, &peer, "web-1", &flags);
    wait_for("the agent joins", || agent.log().contains("Join completed"));
    agent.signal(Signal::INT);
    agent.wait_for_exit();
    peer.connect().broadcast("missed", b"").wait().unwrap();
    let ports = (agent.rpc_port, agent.gossip_port);
    let agent = Agent::start_on_ports(AgentKind::Serfling, &flags, ports);
    wait_for("the agent catches up", || {
        agent.log().contains("user-event: missed")
    });
}

#[test]
#[ignore = "slow"]
fn reconnecting_stream_gets_events_that_its_agent_caught_up_on() {
    let a = Host::start("a", None);
    let mut b = Host::start("b", Some(&a));
    let send = |name| a.agent.connect().broadcast(name, b"").wait().unwrap();
    let mut stream = follow_user_events(&b.agent);
    wait_for("b joins", || {
        b.agent.connect().members().wait().unwrap().len() == 2
    });
    send("before");
    assert_eq!(next_update(&mut stream), "before");
    b.restart(|| send("during"));
    wait_for("b catches up", || {
        b.agent.log().contains("user-event: during")
    });
    for expected in RESTART_UPDATES {
        assert_eq!(next_update(&mut stream), expected);
    }
    send("after");
    assert_eq!(next_update(&mut stream), "during");
    assert_eq!(next_update(&mut stream), "after");
}

#[test]
#[ignore = "needs serf"]
fn reconnecting_stream_reports_gap_when_agent_is_replaced() {
    let mut agent = Agent::start(AgentKind::Serfling, &[]);
    let mut stream = follow_user_events(&agent);
    for kind in [AgentKind::GoSerf, AgentKind::GoSerf, AgentKind::Serfling] {
        agent.connect().broadcast("e", b"").wait().unwrap();
        assert_eq!(next_update(&mut stream), "e");
        agent.signal(Signal::KILL);
        agent.wait_for_exit();
        agent = Agent::start_on_ports(kind, &[], (agent.rpc_port, agent.gossip_port));
        assert_eq!(
            RESTART_UPDATES.map(|_| next_update(&mut stream)),
            RESTART_UPDATES,
            "{kind:?}"
        );
    }
}
