//! Tags, tokens, host names, scripts and seeds.

use super::{check, http, own_tags, start_agent, wait_for_log, write_file};
use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::{cli, wait_for};

#[test]
fn doubtful_tag_is_kept_and_named_wherever_it_is_set() {
    const DOUBT: &str = r#""web,zone=east" looks like several tags"#;
    let dir = tempfile::tempdir().unwrap();
    let tags_file = write_file(dir.path(), "tags", r#"{"role": "web,zone=east"}"#);
    for flag in [
        "-tag=role=web,zone=east",
        &format!("-tags-file={tags_file}"),
    ] {
        let (is_valid, output) = check(&[flag]);
        assert!(is_valid && output.contains(DOUBT), "{output}");
        let agent = start_agent(&[flag]);
        wait_for_log(&agent, DOUBT);
        assert_eq!(own_tags(&agent), "role=web,zone=east");
    }

    let agent = start_agent(&["-tag=roles=web,db"]);
    let output = cli::run(agent.kind, agent.rpc_port, &["tags", "-set=dc=east\r"]);
    let doubt = r#"the tag "dc" with the value "east\r" has white space"#;
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains(doubt));
    wait_for_log(&agent, doubt);
    assert!(!agent.log().contains("\"roles\""));
}

#[test]
fn white_space_around_a_token_is_ignored() {
    let port = reserve_port();
    let config = r#"{"rpc_auth": "s3same\n", "rpc_read_auth": " look\r\n"}"#;
    let flag = format!("-http-addr=127.0.0.1:{port}");
    let agent = Agent::start_with_config(AgentKind::Serfling, &[&flag], Some(config));
    for (token, is_valid) in [
        ("s3same", true),
        ("s3same\n", true),
        ("look", true),
        ("\n", false),
        ("s3 same", false),
    ] {
        let flag = format!("-rpc-auth={token}");
        let output = cli::run(agent.kind, agent.rpc_port, &["members", &flag]);
        assert_eq!(output.status.success(), is_valid, "{token:?}");
    }
    for (token, status) in [("s3same", " 200 "), ("look", " 403 "), ("", " 403 ")] {
        let head = format!("PUT /v1/agent/tags HTTP/1.0\r\nAuthorization: Bearer {token}");
        let response = http(port, &head, b"{}");
        assert!(response.contains(status), "{token}: {response}");
    }
}

#[test]
fn blank_or_equal_tokens_are_errors() {
    let dir = tempfile::tempdir().unwrap();
    for (config, error) in [
        (r#"{"rpc_auth": "\n"}"#, "rpc_auth: the auth token is blank"),
        (
            r#"{"rpc_auth": "a", "rpc_read_auth": " "}"#,
            "rpc_read_auth: the auth token is blank",
        ),
        (
            r#"{"rpc_auth": "a\n", "rpc_read_auth": "a"}"#,
            "must differ from rpc_auth",
        ),
    ] {
        let path = write_file(dir.path(), "config", config);
        let (is_valid, output) = check(&[&format!("-config-file={path}")]);
        assert!(!is_valid && output.contains(error), "{output}");
    }
}

#[test]
fn allowed_name_is_normalized_or_named_as_invalid() {
    let dir = tempfile::tempdir().unwrap();
    for (entry, error) in [
        ("Status.Example.Test:7374", None),
        ("https://status.example.test/serf/", None),
        ("http://admin:pw@status.example.test:80?a", None),
        (" status.example.test. ", None),
        ("a.example.test,status.example.test", Some("several names")),
        ("*", Some("no wildcards")),
        ("*.example.test", Some("no wildcards")),
        ("größe.example.test", Some("ASCII form")),
    ] {
        let config = serde_json::json!({ "http_allowed_names": [entry] }).to_string();
        let config_flag = format!("-config-file={}", write_file(dir.path(), "config", config));
        let port = reserve_port();
        let agent = start_agent(&[&config_flag, &format!("-http-addr=127.0.0.1:{port}")]);
        let head = "GET /v1/agent/members HTTP/1.0\r\nHost: status.example.test\r\nUser-Agent: Mozilla/5.0";
        let status = if error.is_some() { " 403 " } else { " 200 " };
        assert!(http(port, head, b"").contains(status), "{entry}");
        if let Some(error) = error {
            wait_for_log(&agent, error);
            let (is_valid, output) = check(&[&config_flag]);
            assert!(!is_valid && output.contains(error), "{output}");
        }
    }
}

#[test]
fn check_names_the_fault_of_a_script() {
    let dir = tempfile::tempdir().unwrap();
    for (prefix, script, cause, is_fatal) in [
        ("", "#!/bin/sh\r\ntrue\r\n", "(CRLF)", true),
        ("", "#!/usr/bin/env sh\r\ntrue\r\n", "(CRLF)", true),
        (
            "",
            "#!/opt/none/bash\ntrue\n",
            "interpreter \"/opt/none/bash\"",
            true,
        ),
        (
            "",
            "#!/usr/bin/env nonesuch\n",
            "interpreter \"nonesuch\"",
            true,
        ),
        ("", "#!/bin/sh -e\r\ntrue\r\n", "(CRLF)", false),
        ("exec ", "#!/bin/sh\r\ntrue\r\n", "(CRLF)", true),
        ("", "true\r\n", "(CRLF)", false),
        ("sh ", "#!/bin/sh\r\ntrue\r\n", "(CRLF)", false),
        ("", "\u{feff}#!/bin/sh\n", "byte order mark", false),
    ] {
        let path = write_file(dir.path(), "handler", script);
        let flag = format!("-event-handler=user={prefix}{path}");
        let (is_valid, output) = check(&[&flag]);
        assert!(
            is_valid != is_fatal && output.contains(cause),
            "{script:?}: {output}"
        );
    }
    for script in [
        "#!/bin/sh -e\ntrue\n",
        "#! /usr/bin/env -S sh -e\n",
        "true\n",
    ] {
        let path = write_file(dir.path(), "handler", script);
        let (is_valid, output) = check(&[&format!("-event-handler={path}")]);
        assert!(is_valid && !output.contains(&path), "{output}");
    }
}

#[test]
fn log_points_to_the_check_if_a_script_cannot_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_file(dir.path(), "handler", "#!/bin/sh\r\ntrue\r\n");
    let agent = start_agent(&[&format!("-event-handler=member-join={path}")]);
    wait_for_log(
        &agent,
        "(run `serfling agent -check` to inspect the script)",
    );
}

#[test]
fn seed_list_can_have_comments_and_a_byte_order_mark() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second, retired] =
        ["a", "b", "retired"].map(|name| start_agent(&[&format!("-node={name}")]));
    let [first, second, old] =
        [&first, &second, &retired].map(|agent| format!("127.0.0.1:{}", agent.gossip_port));
    let list = format!(
        "\u{feff}{first} # not {old}\r\n# {old}\r\n; {old}\n  // {old}\n{second}/#was {old}\n"
    );
    let path = write_file(dir.path(), "seeds", list);
    let agent = start_agent(&[&format!("-join=exec=cat {path}")]);
    let client = agent.connect();
    wait_for("both seeds are joined", || {
        client.members().wait().unwrap().len() >= 3
    });
    wait_for_log(&agent, "Synced with 2 initial agents");
    assert!(!agent.log().contains("not an address"), "{}", agent.log());
    assert_eq!(retired.connect().members().wait().unwrap().len(), 1);
}

#[test]
fn malformed_seed_gets_its_true_reason() {
    for (seed, reason) in [
        ("10.0.0.5/24", "the prefix length of a network"),
        ("fd00::5/64", "the prefix length of a network"),
        ("seed:7946/24", "the prefix length of a network"),
        ("seed/", "ends with a slash"),
    ] {
        let (is_valid, output) = check(&[&format!("-retry-join={seed}")]);
        assert!(!is_valid && output.contains(reason), "{output}");
    }
}

#[test]
fn names_that_are_not_utf8_have_series_of_their_own() {
    let port = reserve_port();
    let seed = start_agent(&[&format!("-http-addr=127.0.0.1:{port}")]);
    let _agents = ["351", "350"].map(|octal| {
        // An argument of the test cannot hold such a name.
        let prelude = format!(r#"set -- "$@" "-node=$(printf 'caf\{octal}')""#);
        let options = LaunchOptions {
            shell_prelude: &prelude,
            ..LaunchOptions::default()
        };
        let join_flag = format!("-join=127.0.0.1:{}", seed.gossip_port);
        Agent::start_with_launch_options(AgentKind::Serfling, &[&join_flag], options)
    });
    for label in [r"caf\\xe9", r"caf\\xe8"] {
        wait_for(label, || {
            let metrics = http(port, "GET /metrics HTTP/1.0", b"");
            metrics.contains(&format!("serfling_member_up{{member=\"{label}\"}} 1"))
        });
    }
}

/// The types are those of the package `github.com/hashicorp/consul/api`.
#[test]
fn responses_have_the_types_of_the_go_client_for_consul() {
    let port = reserve_port();
    let _agent = start_agent(&[&format!("-http-addr=127.0.0.1:{port}")]);
    let get = |path: &str| {
        let response = http(port, &format!("GET {path} HTTP/1.0"), b"");
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        serde_json::from_str::<serde_json::Value>(body).unwrap()
    };
    let agent = get("/v1/agent/self");
    assert!(
        agent
            .as_object()
            .unwrap()
            .values()
            .all(serde_json::Value::is_object),
        "{agent}"
    );
    assert_eq!(agent["Config"]["ReadOnly"], false);
    let metrics = get("/v1/agent/metrics");
    for kind in ["Counters", "Samples"] {
        let values = metrics[kind].as_array().unwrap();
        assert!(
            !values.is_empty() && values.iter().all(|value| value["Count"].is_u64()),
            "{kind}"
        );
    }
    assert!(get("/v1/coordinate/nodes?wait=900000ms").is_array());
}
