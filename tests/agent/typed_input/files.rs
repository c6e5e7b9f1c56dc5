//! The configuration, the tags file, the keyring, the snapshot and HTTP bodies.

use std::fs;

use rustix::process::Signal;

use super::{check, http, own_tags, start_agent, wait_for_log, write_file};
use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::{cli, wait_for};

/// A valid key. It also stands for any other secret.
const SECRET: &str = "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0";
const PUT_TAGS: &str = "PUT /v1/agent/tags HTTP/1.0";

/// Turns a clean file into one with a mistake.
type Mistake = fn(&str) -> Vec<u8>;

#[test]
fn every_reader_names_the_same_cause_and_place() {
    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }
    let mistakes: [(Mistake, &str, usize); 9] = [
        (
            |text| utf16(&format!("\u{feff}{text}")),
            "the text is not UTF-8",
            1,
        ),
        (utf16, "damaged or not UTF-8", 1),
        (|text| text.replace('"', "”").into(), "curly quotes", 2),
        (|text| text.replace('"', "'").into(), "single quotes", 2),
        (
            |text| text.replace(' ', "\u{a0}").into(),
            "no-break space",
            2,
        ),
        (
            |text| text.replace("\"\n", "\" // old\n").into(),
            "comments are not allowed",
            2,
        ),
        (
            |text| text.replace("\"\n", "\",\n").into(),
            "trailing comma",
            2,
        ),
        (|_| Vec::new(), "the text is empty", 1),
        (|text| vec![0; text.len()], "NUL bytes", 1),
    ];
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let _agent = start_agent(&[&format!("-http-addr=127.0.0.1:{port}")]);
    let object = format!("{{\n \"rpc_auth\": \"{SECRET}\"\n}}\n");
    let array = format!("[\n \"{SECRET}\"\n]\n");
    for (mistake, cause, line) in mistakes {
        let mut messages = vec![http(port, PUT_TAGS, &mistake(&object))];
        for (flag, text) in [("config", &object), ("tags", &object), ("keyring", &array)] {
            let path = write_file(dir.path(), "file", mistake(text));
            let (is_valid, output) = check(&[&format!("-{flag}-file={path}")]);
            assert!(!is_valid, "{output}");
            messages.push(output);
        }
        for message in messages {
            assert!(message.contains(cause), "{cause}: {message}");
            assert!(
                message.contains(&format!("(line {line}, column ")),
                "{message}"
            );
            assert!(!message.contains(&SECRET[..8]), "{message}");
        }
    }
}

#[test]
fn doubtful_file_starts_with_a_warning_and_doubtful_body_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let _agent = start_agent(&[&format!("-http-addr=127.0.0.1:{port}")]);
    let contents: [(&[u8], &str, &str); 2] = [
        (
            b"{\n\"site\": \"Malm\xf6\"}",
            "not UTF-8",
            "site=Malm\u{fffd}",
        ),
        (
            b"{\"site\": \"a\",\n\"site\": \"b\"}",
            "is set more than once (line 2, column 1)",
            "site=b",
        ),
    ];
    for (tags, doubt, result) in contents {
        let config = [b"{\"tags\": ", tags, b"}"].concat();
        for (flag, content) in [("config", &config[..]), ("tags", tags)] {
            let flag = format!("-{flag}-file={}", write_file(dir.path(), "file", content));
            let (is_valid, output) = check(&[&flag]);
            assert!(is_valid && output.contains(doubt), "{output}");
            let agent = start_agent(&[&flag]);
            wait_for_log(&agent, doubt);
            assert_eq!(own_tags(&agent), result);
        }
        let response = http(port, PUT_TAGS, tags);
        assert!(
            response.contains(" 400 ") && response.contains(doubt),
            "{response}"
        );
    }
}

#[test]
fn body_can_have_a_byte_order_mark() {
    let port = reserve_port();
    let agent = start_agent(&[&format!("-http-addr=127.0.0.1:{port}")]);
    let response = http(port, PUT_TAGS, "\u{feff}{\"role\": \"web\"}\r\n".as_bytes());
    assert!(response.contains(" 200 "), "{response}");
    assert_eq!(own_tags(&agent), "role=web");
}

#[test]
#[ignore = "slow"]
fn reload_of_stray_files_needs_little_memory() {
    let dir = tempfile::tempdir().unwrap();
    let options = LaunchOptions {
        shell_prelude: "ulimit -d 32768",
        ..LaunchOptions::default()
    };
    let flag = format!("-config-dir={}", dir.path().display());
    let agent = Agent::start_with_launch_options(AgentKind::Serfling, &[&flag], options);
    let hosts =
        Vec::from_iter((0..150_000).map(|index| format!("\"h{index}\":{{\"a\":[0]}}"))).join(",");
    let files = [
        (format!("[{{{hosts}}}]"), "expected a JSON object"),
        (format!("{{{hosts}}}"), "unknown option \"h0\""),
        (
            format!("{{\"hosts\":{{{hosts}}}}}"),
            "unknown option \"hosts\"",
        ),
        (
            format!("{{\"tags\":{{{hosts}}}}}"),
            "too many names; the limit is 1024",
        ),
        (
            format!("{{\"start_join\":[{}null]}}", "\"\",".repeat(1_000_000)),
            "the limit is 32768",
        ),
        (hosts.repeat(2), "larger than 4194304 bytes"),
    ];
    for (content, error) in files {
        write_file(dir.path(), "inventory.json", content);
        agent.signal(Signal::HUP);
        wait_for_log(&agent, error);
    }
    assert_eq!(agent.connect().members().wait().unwrap().len(), 1);
}

/// Runs `serfling reload`, and returns its error, which is empty on success.
#[cfg(target_os = "linux")]
fn reload(agent: &Agent) -> String {
    let output = crate::common::process::new_command(agent.kind.binary())
        .args(["reload", &agent.child.id().to_string()])
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.success(), error.is_empty(), "{output:?}");
    error
}

#[cfg(target_os = "linux")]
fn start_agent_with_8_mib(flag: &str) -> Agent {
    let options = LaunchOptions {
        shell_prelude: "ulimit -d 8192",
        ..LaunchOptions::default()
    };
    Agent::start_with_launch_options(AgentKind::Serfling, &[flag], options)
}

#[test]
#[cfg(target_os = "linux")]
fn reload_takes_less_memory_than_a_default_stack() {
    let agent = start_agent_with_8_mib("-log-level=info");
    let data_kib_before = agent.proc_status_kib("VmData");
    assert_eq!(reload(&agent), "");
    // glibc keeps the stack of a thread that has exited.
    let data_kib = agent.proc_status_kib("VmData");
    assert!(
        data_kib < data_kib_before + 2048,
        "{data_kib_before}, {data_kib}"
    );
}

/// Files of about 3 MB. Each makes another part of a reader allocate in proportion.
#[cfg(target_os = "linux")]
fn large_stray_files() -> Vec<Vec<u8>> {
    let long = "x".repeat(3_000_000);
    let items = vec![format!("\"{}\"", "x".repeat(97)); 30_000].join(",");
    let texts = [
        format!(r#"{{"panels": [{items}]}}"#),
        format!(r#"{{"retry_join": [{items}]}}"#),
        format!(r#"{{"event_handlers": [{items}]}}"#),
        format!(r#"{{"{long}": "1"}}"#),
        format!(r#"{{"role": "{long}"}}"#),
        format!(r#"{{"protocol": "{long}"}}"#),
        format!(r#"{{"tags": {{"{long}": "1"}}}}"#),
        format!(r#"{{"gossip_lan": {{"gossip_nodes": "{long}"}}}}"#),
        format!(r#""{long}""#),
        "[".repeat(1_500_000) + &"]".repeat(1_500_000),
    ];
    let mut files = Vec::from(texts.map(String::into_bytes));
    files.push(vec![0xff; 3_000_000]);
    files
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn small_agent_rejects_large_files_of_any_shape() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_file(dir.path(), "stray.json", "{}");
    for flag in [
        format!("-config-dir={}", dir.path().display()),
        format!("-tags-file={path}"),
    ] {
        fs::write(&path, "{}").unwrap();
        let agent = start_agent_with_8_mib(&flag);
        for (index, content) in large_stray_files().into_iter().enumerate() {
            fs::write(&path, content).unwrap();
            let error = reload(&agent);
            assert!(error.contains("stray.json"), "{flag}, {index}: {error}");
        }
    }
}

/// The stacks of further threads count toward the limit, and leave less than the agent expects.
#[test]
#[cfg(target_os = "linux")]
fn small_agent_with_a_snapshot_rejects_binary_files() {
    let dir = tempfile::tempdir().unwrap();
    let config = format!(
        r#"{{"snapshot_path": "{}/snapshot", "event_handlers": ["true"]}}"#,
        dir.path().display()
    );
    write_file(dir.path(), "agent.json", config);
    let agent = start_agent_with_8_mib(&format!("-config-dir={}", dir.path().display()));
    for len in [300_000, 450_000, 550_000, 800_000, 1_000_000] {
        write_file(dir.path(), "stray.json", vec![0xff; len]);
        let error = reload(&agent);
        assert!(error.contains("stray.json"), "{len}: {error}");
    }
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn small_agent_reloads_large_files_that_fit() {
    let dir = tempfile::tempdir().unwrap();
    let agent = start_agent_with_8_mib(&format!("-config-dir={}", dir.path().display()));
    let handlers = (0..2000).map(|index| format!(r#""user:event-{index}=true""#));
    let handlers = Vec::from_iter(handlers).join(",");
    let padding = " ".repeat(2_000_000);
    for content in [
        format!(r#"{{"event_handlers": [{padding}"true"]}}"#),
        format!(r#"{{"event_handlers": [{handlers}]}}"#),
    ] {
        write_file(dir.path(), "handlers.json", content);
        assert_eq!(reload(&agent), "");
        assert_eq!(reload(&agent), "");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn reload_with_rejected_tags_says_what_is_in_effect() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_file(dir.path(), "node.json", r#"{"tags": {"role": "web"}}"#);
    let agent = start_agent(&[&format!("-config-file={path}")]);
    let note = "x".repeat(600);
    let edit = format!(r#"{{"tags": {{"note": "{note}"}}, "event_handlers": ["user=true"]}}"#);
    fs::write(&path, edit).unwrap();
    // The second reload changes no handler, but the edit is still partly in effect.
    for _ in 0..2 {
        let error = reload(&agent);
        let stats = agent.connect().stats().wait().unwrap();
        assert_eq!(stats["event_handlers"].len(), 1);
        assert_eq!(own_tags(&agent), "role=web");
        for text in [&error, &stats["problems"]["reload-failed"]] {
            assert!(text.contains("event handlers and the log level"), "{text}");
        }
    }
}

#[test]
fn oversized_snapshot_is_set_aside_whole() {
    const LEN: u64 = 64 * 1024 * 1024 + 1;
    let dir = tempfile::tempdir().unwrap();
    let path = write_file(dir.path(), "snapshot", "event-clock: 7\n");
    let file = fs::File::options().write(true).open(&path).unwrap();
    file.set_len(LEN).unwrap();
    let flag = format!("-snapshot={path}");
    let (is_valid, output) = check(&[&flag]);
    assert!(
        is_valid && output.contains("larger than 64 MiB"),
        "{output}"
    );

    let agent = start_agent(&[&flag]);
    wait_for_log(
        &agent,
        "larger than 64 MiB. It has been renamed to snapshot.oversized-",
    );
    wait_for("the new snapshot is written", || {
        fs::read_to_string(&path).unwrap().contains("alive: n1 ")
    });
    let entries = fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
    let mut set_aside =
        entries.filter(|entry| entry.path().to_string_lossy().contains("oversized"));
    assert_eq!(set_aside.next().unwrap().metadata().unwrap().len(), LEN);
}

#[test]
fn edit_of_tags_file_is_applied_by_a_reload_or_overwritten_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_file(dir.path(), "tags", r#"{"role": "web", "old": "1"}"#);
    let agent = start_agent(&[&format!("-tags-file={path}")]);
    let set_tag = |tag: &str| {
        let output = cli::run(agent.kind, agent.rpc_port, &["tags", "-set", tag]);
        assert!(output.status.success(), "{output:?}");
    };

    let edited = r#"{"role": "db", "zone": "east"}"#;
    fs::write(&path, edited).unwrap();
    agent.signal(Signal::HUP);
    wait_for_log(&agent, "Reloaded tags");
    assert_eq!(own_tags(&agent), "role=db,zone=east");
    assert_eq!(fs::read_to_string(&path).unwrap(), edited);
    set_tag("rack=r1");
    assert!(!agent.log().contains("Overwriting"), "{}", agent.log());

    fs::write(&path, r#"{"role": "cache",}"#).unwrap();
    agent.signal(Signal::HUP);
    wait_for_log(&agent, "keeping the old one: tags_file");
    fs::write(&path, r#"{"role": "cache"}"#).unwrap();
    set_tag("rack=r2");
    wait_for_log(
        &agent,
        r#"the tags ["role", "rack", "zone"] have been edited"#,
    );
    assert_eq!(own_tags(&agent), "rack=r2,role=db,zone=east");
}
