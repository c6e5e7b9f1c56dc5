//! Runs the commands in the documentation: the README's code blocks in common shells, and every example in the help and man
//! pages. Each runs in its own network namespace, with the addresses that it mentions.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use crate::common::agent::{AgentKind, search_path};
use crate::common::mounts::run_in_mount_namespace;
use crate::common::namespace::Namespace;
use crate::common::{ChildGuard, ProcessGroupGuard, prerequisites, wait_for};

/// Shells and flags for running a block without user settings, both with and without exiting on the first error.
const SHELLS: [(&str, &str); 6] = [
    ("bash", "-c"),
    ("bash", "-ec"),
    ("dash", "-c"),
    ("dash", "-ec"),
    ("zsh", "-fc"),
    ("zsh", "-efc"),
];

const README: &str = include_str!("../../README.md");
const DNS_GUIDE: &str = include_str!("../../docs/dns.md");

/// The shell blocks of a text.
fn shell_blocks(text: &str) -> impl Iterator<Item = &str> {
    let blocks = text.split("```sh\n").skip(1);
    blocks.filter_map(|block| block.split("```").next())
}

/// The shell blocks of a page under a heading.
fn section_blocks(page: &'static str, heading: &str) -> Vec<&'static str> {
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).unwrap();
    let section = section.split("\n## ").next().unwrap_or_default();
    shell_blocks(section).collect()
}

/// Runs a script in a shell inside the namespace.
fn run_in_shell(
    namespace: &Namespace,
    shell: (&str, &str),
    text: &str,
    dir: &Path,
    path: &str,
) -> Output {
    let mut command = namespace.command(&[shell.0, shell.1, text]);
    command
        .current_dir(dir)
        .env("PATH", path)
        .stdin(Stdio::null());
    command
        .env_remove("SERF_RPC_ADDR")
        .env_remove("SERF_RPC_AUTH");
    command.output().unwrap()
}

/// The paths and contents of all Markdown pages.
fn markdown_pages() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let dirs =
        ["", "docs", "benches", "tests"].map(|dir| std::fs::read_dir(root.join(dir)).unwrap());
    let files = dirs
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    let pages = files.filter(|file| file.extension().is_some_and(|extension| extension == "md"));
    let with_text = |file: PathBuf| (file.clone(), std::fs::read_to_string(file).unwrap());
    pages.map(with_text).collect()
}

/// Interactive zsh treats comments as arguments, so blocks must not contain any. Blocks also must not use the HTTP port for RPC.
#[test]
fn every_block_can_be_pasted_into_a_terminal() {
    let mut line_count = 0;
    for (file, text) in markdown_pages() {
        for line in shell_blocks(&text).flat_map(str::lines) {
            let is_plain = !line.starts_with('#') && !line.contains(" # ");
            assert!(is_plain, "{}: {line}", file.display());
            assert!(!line.contains("-rpc-addr=127.0.0.1:7374"), "{line}");
            line_count += 1;
        }
    }
    assert!(line_count > 50, "{line_count}");
}

/// The anchor that Markdown renderers generate for a heading.
fn anchor(heading: &str) -> String {
    let is_kept = |char: &char| char.is_alphanumeric() || matches!(char, ' ' | '-' | '_');
    let text: String = heading.trim().chars().filter(is_kept).collect();
    text.to_lowercase().replace(' ', "-")
}

#[test]
fn all_documentation_links_resolve() {
    let mut link_count = 0;
    for (file, text) in markdown_pages() {
        // Skip code blocks, which may contain link-like brackets.
        let prose = text.split("```").step_by(2).collect::<String>();
        for link in prose.split("](").skip(1) {
            let (link, _) = link.split_once(')').unwrap();
            let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
            if path.contains("://") {
                continue;
            }
            let target = match path {
                "" => file.clone(),
                path => file.parent().unwrap().join(path),
            };
            assert!(target.exists(), "{}: {link}", file.display());
            if !fragment.is_empty() {
                let page = std::fs::read_to_string(target).unwrap();
                let mut headings = page.lines().filter(|line| line.starts_with('#'));
                let exists = headings.any(|line| anchor(line.trim_start_matches('#')) == fragment);
                assert!(exists, "{}: {link}", file.display());
            }
            link_count += 1;
        }
    }
    assert!(link_count > 50, "{link_count}");
}

#[test]
fn files_mentioned_in_contributing_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let spans = include_str!("../../CONTRIBUTING.md").split('`');
    let is_file = |span: &&str| {
        let has_extension = [".rs", ".txt", ".md"]
            .iter()
            .any(|suffix| span.ends_with(suffix));
        has_extension && span.contains('/') && !span.contains(' ')
    };
    let files: Vec<_> = spans.filter(is_file).collect();
    assert!(!files.is_empty());
    for file in files {
        let exists = root.join(file).exists() || root.join("src").join(file).exists();
        assert!(
            exists,
            "CONTRIBUTING.md mentions {file}, which does not exist"
        );
    }
}

#[test]
fn tests_cited_by_security_claims_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut code, mut dirs) = (String::new(), vec![root.join("src"), root.join("tests")]);
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                code += &std::fs::read_to_string(path).unwrap();
            }
        }
    }
    // Test names have at least five words, which distinguishes them from configuration options.
    let pattern = regex::Regex::new(r"`([a-z0-9]+(?:_[a-z0-9]+){4,})`").unwrap();
    let claims = include_str!("../security-claims.md");
    let names: Vec<_> = pattern
        .captures_iter(claims)
        .map(|captures| captures[1].to_owned())
        .collect();
    assert!(!names.is_empty());
    for name in names {
        assert!(
            code.contains(&format!("fn {name}(")),
            "security-claims.md cites {name}, which does not exist"
        );
    }
}

#[test]
#[ignore = "needs namespaces"]
fn three_node_tutorial_works_in_every_shell() {
    // Extend the timeouts. On a busy machine, a reader would simply repeat the command.
    let block = section_blocks(README, "Try a three-node cluster").concat();
    let relaxed_block = block
        .replace(" -wait=3", " -wait=3 -timeout=60s")
        .replace("-timeout=1s", "-timeout=8s");
    assert_eq!(relaxed_block.matches(" -timeout=").count(), 3);
    let relaxed_block = &*relaxed_block;
    std::thread::scope(|scope| {
        for shell in SHELLS {
            scope.spawn(move || run_three_node_tutorial(shell, relaxed_block));
        }
    });
}

fn run_three_node_tutorial((program, flags): (&str, &str), block: &str) {
    let (namespace, dir) = (Namespace::new(), tempfile::tempdir().unwrap());
    let output = run_in_shell(
        &namespace,
        (program, flags),
        block,
        dir.path(),
        &search_path(),
    );
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{program} {flags}: {stdout}{stderr}"
    );
    // Some shells report the agent that the tutorial kills.
    let is_expected = |line: &str| line.contains("Killed");
    assert!(
        stderr.lines().all(is_expected),
        "{program} {flags}: {stderr}"
    );
    for node in ["one ", "two ", "three "] {
        let member = stdout.lines().find(|line| line.starts_with(node));
        assert!(
            member.is_some_and(|line| line.contains("alive")),
            "{stdout}"
        );
    }
    assert!(stdout.contains("Response from 'two': "), "{stdout}");
    assert!(stdout.contains("\nv1.2.3\n"), "{stdout}");
    assert!(
        stdout.contains("\nthree  127.0.0.1:7948  failed"),
        "{stdout}"
    );
    assert!(
        !stdout.contains("==>"),
        "an agent's banner is mixed into the output: {stdout}"
    );
}

#[test]
#[ignore = "needs namespaces"]
fn three_node_tutorial_fails_fast_without_the_binary() {
    let (namespace, dir) = (Namespace::new(), tempfile::tempdir().unwrap());
    let block = section_blocks(README, "Try a three-node cluster")[0];
    let output = run_in_shell(
        &namespace,
        ("dash", "-ec"),
        block,
        dir.path(),
        "/usr/bin:/bin",
    );
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("serfling: not found"));
}

#[test]
#[ignore = "needs namespaces"]
fn readme_quick_start_works() {
    // `tests/task quick-start` runs the first two blocks.
    let readme_blocks: Vec<_> = shell_blocks(README).map(str::trim).collect();
    let run_command = "cargo run --release -- agent -http-addr=127.0.0.1";
    assert_eq!(readme_blocks[..2], [run_command, "tests/run"]);
    let (namespace, dir) = (Namespace::new(), tempfile::tempdir().unwrap());
    let log = std::fs::File::create(dir.path().join("log")).unwrap();
    let mut command = namespace.command(&[
        AgentKind::Serfling.binary(),
        "agent",
        "-bind=127.0.0.1",
        "-http-addr=127.0.0.1",
    ]);
    command
        .env("PATH", search_path())
        .stdin(Stdio::null())
        .stdout(log);
    let mut agent = ChildGuard(command.spawn().unwrap());
    run_in_shell(
        &namespace,
        ("dash", "-ec"),
        "serfling members -wait=1",
        dir.path(),
        &search_path(),
    );
    // The last command needs a terminal and has its own tests.
    let (_, commands) = readme_blocks[2].split_once("\n").unwrap();
    let (commands, _) = commands.split_once("serfling top").unwrap();
    let output = run_in_shell(
        &namespace,
        ("dash", "-ec"),
        commands,
        dir.path(),
        &search_path(),
    );
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains(" 127.0.0.1:7946  alive"),
        "{output:?}"
    );
    let log = || std::fs::read_to_string(dir.path().join("log")).unwrap();
    // The agent prints the URL that the README gives.
    let status_url = "http://127.0.0.1:7374/ui/";
    assert!(README.contains(status_url) && log().contains(&format!("Status page: {status_url}\n")));
    wait_for("the event is logged", || {
        log().contains("user-event: deploy")
    });
    let pid = rustix::process::Pid::from_child(&agent.0);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert_eq!(agent.0.wait().unwrap().code(), Some(0));
}

/// The two machines are simulated by two addresses on one host, and the service is started as its unit would start it. The block
/// writes to a private `/etc`.
#[test]
#[ignore = "needs namespaces"]
fn readme_two_machine_setup_forms_a_cluster() {
    run_in_mount_namespace(
        "documentation::readme_two_machine_setup_forms_a_cluster",
        || {
            let (namespace, dir) = (Namespace::new(), tempfile::tempdir().unwrap());
            let setup = r#"
            mkdir -p etc/serfling
            cp "$DIST/agent.json" "$DIST/secrets.json" etc/serfling
            sed -i '/snapshot_path/d' etc/serfling/agent.json
            echo root:x:0:0::/:/bin/sh >etc/passwd
            mount --bind etc /etc
            sudo() { "$@"; }
            start() {
                serfling agent -config-dir=/etc/serfling "$@" >/dev/null &
            }
            systemctl() {
                [ "$1" = restart ] || return 0
                ip address add 10.0.0.1/32 dev lo
                ip address add 10.0.0.2/32 dev lo
                start -node=two -bind=10.0.0.2 -rpc-addr=127.0.0.1:7473
                start -node=one -bind=10.0.0.1
            }"#;
            let key = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";
            let block = section_blocks(README, "Connect two machines")[0].replace("KEY", key);
            let text = format!("{setup}\n{block}\ntouch joined; wait");
            let mut command = namespace.command(&["dash", "-ec", &text]);
            command
                .current_dir(dir.path())
                .env("PATH", search_path())
                .env("DIST", concat!(env!("CARGO_MANIFEST_DIR"), "/dist"))
                .stdin(Stdio::null());
            let _running = ProcessGroupGuard(command.process_group(0).spawn().unwrap());
            wait_for("both machines join", || dir.path().join("joined").exists());
        },
    );
}

/// The guide's commands write to `/etc`, so the test mounts a private directory there.
#[test]
#[ignore = "needs dig"]
fn dns_guide_resolves_member_name() {
    for program in ["dig", "dnsmasq", "ping"] {
        prerequisites::find_binary(program);
    }
    run_in_mount_namespace("documentation::dns_guide_resolves_member_name", || {
        let (namespace, dir) = (Namespace::new(), tempfile::tempdir().unwrap());
        namespace.add_interface("lan");
        namespace.ip("address add 10.7.0.1/24 dev lan");
        let dnsmasq = "dnsmasq --conf-dir=/etc/dnsmasq.d --no-resolv --stop-dns-rebind --keep-in-foreground --user=root --pid-file=";
        let setup = format!(
            "mkdir -p etc/dnsmasq.d
            echo nameserver 127.0.0.1 >etc/resolv.conf
            echo hosts: files dns >etc/nsswitch.conf
            echo root:x:0:0::/:/bin/sh >etc/passwd
            mount --bind etc /etc
            sudo() {{ \"$@\"; }}
            service() {{ {dnsmasq} &
                until dig +tries=1 +time=1 @127.0.0.1 web1.node.serf >dig; do sleep 0.1; done; }}"
        );
        let commands: Vec<_> = shell_blocks(DNS_GUIDE).take(2).collect();
        let text = format!("{setup}\n{}\ntouch resolved; wait", commands.concat());
        let mut command = namespace.command(&["dash", "-ec", &text]);
        command
            .current_dir(dir.path())
            .env("PATH", search_path())
            .stdin(Stdio::null());
        let _running = ProcessGroupGuard(command.process_group(0).spawn().unwrap());
        wait_for("the name resolves", || dir.path().join("resolved").exists());
    });
}

/// A script prelude that starts a mixed cluster at the addresses used in the documentation. Streaming requests time out after a
/// few seconds.
const MIXED_CLUSTER: &str = "
for address in 10.0.0.1 10.0.0.2; do ip address add $address/32 dev lo; done
serfling agent -node=web1 -bind=10.0.0.1 -rpc-addr=0.0.0.0:7373 -http-addr=127.0.0.1 >/dev/null &
agents=$!
serf agent -node=web2 -bind=10.0.0.2 -rpc-addr=0.0.0.0:7573 -retry-join=10.0.0.1 -retry-interval=1s >/dev/null &
agents=\"$agents $!\"
trap 'kill $agents' EXIT
serfling members -wait=2 -timeout=60s
curl() { command curl --silent --show-error --fail --max-time 4 \"$@\" || [ $? = 28 ]; }
sudo() { \"$@\"; }
";

/// Runs the blocks that need only a cluster, and checks each for a piece of expected output.
#[test]
#[ignore = "needs curl"]
fn http_bench_and_upgrade_examples_work() {
    prerequisites::find_binary("curl");
    let requests = section_blocks(include_str!("../../docs/http.md"), "Examples")[0];
    let bench: Vec<_> = shell_blocks(include_str!("../../docs/bench.md")).collect();
    let verification = section_blocks(include_str!("../../docs/upgrade.md"), "Verify a node")[0];
    for (block, expected) in [
        (requests, "event: done"),
        (bench[0], "answered_per_second"),
        (bench[1], "delivered_per_second"),
        (bench[2], "Highest sustained rate"),
        (bench[3], "delivered_per_second"),
        (bench[4], "answered_per_second"),
        (verification, ""),
    ] {
        let (namespace, dir) = (Namespace::new(), tempfile::tempdir().unwrap());
        // Shorten the runs, because the measurements do not matter here.
        let shortened = block
            .replace("-duration=5s", "-duration=1s")
            .replace("-listen=10.0.0.2:7373", "-listen=10.0.0.2:7573")
            .replace("-sweep=10ms -rate=1000", "-sweep=10s -duration=100ms")
            // An overloaded machine may sustain no rate, for which `bench` exits with code 99.
            .replace("sweep.svg members", "sweep.svg members || [ $? = 99 ]")
            .replace("-repeat=5", "-repeat=1 -duration=1s");
        let text = format!("{MIXED_CLUSTER}\n{shortened}");
        let output = run_in_shell(
            &namespace,
            ("dash", "-ec"),
            &text,
            dir.path(),
            &search_path(),
        );
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{block}: {output:?}");
        assert!(stdout.contains(expected), "{block}: {stdout}");
        let differences = stdout.lines().filter(|line| line.starts_with(['<', '>']));
        assert_eq!(differences.count(), 0, "{block}: {stdout}");
    }
}

/// How an example is expected to finish.
enum ExpectedResult {
    /// The example exits with this code.
    ExitCode(i32),
    /// The example runs until it is stopped, and prints this text once it is working.
    Output(&'static str),
}

/// The success condition for an example from the help.
fn expected_result(line: &str) -> ExpectedResult {
    match line.split(' ').next().unwrap_or_default() {
        "agent" if !line.contains("-check") => ExpectedResult::Output("Serf agent running!"),
        "monitor" => ExpectedResult::Output("[DEBUG]"),
        "members" if line.contains("-watch") => ExpectedResult::Output("{\"members\":["),
        "top" => ExpectedResult::ExitCode(1),
        _ => ExpectedResult::ExitCode(0),
    }
}

const ADD_ADDRESSES: &str = "
for address in 10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4 10.0.0.5; do ip address add $address/24 dev lo; done
mkdir -p etc
echo '{\"bind\": \"127.0.0.1:7999\", \"rpc_addr\": \"127.0.0.1:7998\"}' >etc/agent.json
";

/// A cluster with the names and addresses of the examples. Commands go to web-1.
const START_AGENTS: &str = "
start() {
  name=$1 address=$2 rpc=$3
  shift 3
  serfling agent -node=$name -bind=$address -rpc-addr=$rpc -encrypt=pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s= \"$@\" >$name.log &
  echo $! >$name.pid
}
start web-1 10.0.0.1:7946 127.0.0.1:7373 -tag=dc=east -dns-addr=127.0.0.1
start db-1 10.0.0.2:7946 10.0.0.2:7373 -tag=role=db -retry-join=10.0.0.1 -retry-interval=1s -event-handler='query:size=echo 5G'
start db-3 10.0.0.3:7946 10.0.0.3:7373 -retry-join=10.0.0.1 -retry-interval=1s
start node-2 10.0.0.4:7000 10.0.0.4:7373
serfling members -wait=3 -timeout=60s
";

/// Only a failed node can be forced to leave.
const FAIL_ONE_MEMBER: &str = "
kill -KILL $(cat db-3.pid)
serfling members -status=failed -wait=1 -timeout=60s
";

#[test]
#[ignore = "needs namespaces"]
fn every_help_example_works() {
    for command in serfling::cli::commands() {
        for (line, _) in command.examples() {
            let (namespace, dir) = (Namespace::new(), tempfile::tempdir().unwrap());
            let _cluster = start_cluster(&namespace, dir.path(), command.name);
            let line = line
                .replace("/etc/serf", "etc")
                .replace("/usr/local", "local");
            let line = line.replace("node-2.example.com", "10.0.0.4:7000");
            run_example(&namespace, dir.path(), &line);
        }
    }
}

/// Starts the agents that a command's examples need, and waits until they are ready.
fn start_cluster(namespace: &Namespace, dir: &Path, command: &str) -> ProcessGroupGuard {
    let needs_agents = !matches!(
        command,
        "agent" | "completions" | "keygen" | "version" | "top"
    );
    let script = match command {
        "force-leave" => format!("{ADD_ADDRESSES}{START_AGENTS}{FAIL_ONE_MEMBER}"),
        _ if needs_agents => format!("{ADD_ADDRESSES}{START_AGENTS}"),
        _ => ADD_ADDRESSES.to_owned(),
    };
    let mut setup = namespace.command(&["dash", "-ec", &format!("{script}\ntouch ready; wait")]);
    setup
        .current_dir(dir)
        .env("PATH", search_path())
        .stdin(Stdio::null());
    setup
        .env_remove("SERF_RPC_ADDR")
        .env_remove("SERF_RPC_AUTH");
    setup.stdout(Stdio::null()).process_group(0);
    let mut group = ProcessGroupGuard(setup.spawn().unwrap());
    wait_for("the example cluster is ready", || {
        let failed = group
            .0
            .try_wait()
            .unwrap()
            .is_some_and(|status| !status.success());
        assert!(!failed, "{command}");
        dir.join("ready").exists()
    });
    group
}

fn run_example(namespace: &Namespace, dir: &Path, line: &str) {
    let text = format!("exec serfling {line}");
    match expected_result(line) {
        // Retry, because nodes need a few seconds to learn coordinates and membership, and a response may be late.
        ExpectedResult::ExitCode(0)
            if ["rtt ", "reachability", "keys "]
                .iter()
                .any(|command| line.starts_with(command)) =>
        {
            wait_for(line, || {
                run_in_shell(namespace, ("dash", "-c"), &text, dir, &search_path())
                    .status
                    .success()
            })
        }
        ExpectedResult::ExitCode(code) => {
            let output = run_in_shell(namespace, ("dash", "-c"), &text, dir, &search_path());
            assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        }
        ExpectedResult::Output(needle) => {
            let out = std::fs::File::create(dir.join("out")).unwrap();
            let mut command = namespace.command(&["dash", "-c", &text]);
            command
                .current_dir(dir)
                .env("PATH", search_path())
                .stdin(Stdio::null())
                .stdout(out);
            let _running = ChildGuard(command.spawn().unwrap());
            let stdout = || std::fs::read_to_string(dir.join("out")).unwrap();
            wait_for(line, || stdout().contains(needle));
        }
    }
}
