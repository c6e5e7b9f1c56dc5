//! Checks that `agent -check` agrees with a real start that has the same arguments. The tests run in separate network
//! namespaces.

use crate::common::agent::Kind;
use crate::common::namespace::{AgentInside, Namespace};

/// Runs an agent without permission for ports below 1024.
const UNPRIVILEGED: &[&str] = &[
    "setpriv",
    "--bounding-set=-net_bind_service",
    "--inh-caps=-net_bind_service",
];

/// Runs an agent without root's ability to bypass file permissions.
const ORDINARY: &[&str] = &[
    "setpriv",
    "--bounding-set=-dac_override,-dac_read_search",
    "--inh-caps=-dac_override,-dac_read_search",
];

/// Runs an agent with a low file descriptor limit.
const LIMITED: &[&str] = &["prlimit", "--nofile=24"];

/// Whether `-check` succeeds, and its output.
fn check(namespace: &Namespace, by: &[&str], flags: &[&str]) -> (bool, String) {
    let words = [by, &[Kind::Serfling.program(), "agent", "-check"], flags].concat();
    let output = namespace.command(&words).output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said).into_owned();
    assert!(matches!(output.status.code(), Some(0 | 1)), "{said}");
    let valid = said.contains("The configuration is valid\n");
    assert_eq!(output.status.success(), valid, "{said}");
    (valid, said)
}

/// A directory with assorted valid and invalid files. In flags, `DIR` stands for its path.
fn files() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
    write("keys", r#"["AAECAwQFBgcICQoLDA0ODw=="]"#);
    write("bad_keys", r#"["AAAA"]"#);
    write("tags", r#"{"role": "web"}"#);
    write("bad_tags", r#"["role"]"#);
    write("large_tags", &format!("{{\"a\": \"{}\"}}", "x".repeat(600)));
    write("snapshot", "alive: a 10.0.0.1:7946\n");
    write("wrong.json", r#"{"log_levl": "info"}"#);
    write(
        "collectors.json",
        r#"{"statsd_addr": "nosuch.invalid", "statsite_addr": "nosuch.invalid:1"}"#,
    );
    write(
        "no_handler.json",
        r#"{"event_handlers": ["a.sh", "bar:x=b.sh"]}"#,
    );
    write("no_name.json", r#"{"http_allowed_names": [""]}"#);
    write("locked.json", "{}");
    write("locked_keys", "[]");
    write("locked_snapshot", "");
    for name in ["folder", "locked_folder", "conf"] {
        std::fs::create_dir(folder.path().join(name)).unwrap();
    }
    // Files that the agent writes may be located next to its configuration, under any name.
    std::fs::create_dir(folder.path().join("own")).unwrap();
    let own = folder.path().join("own").display().to_string();
    write(
        "own/agent.json",
        &format!(r#"{{"snapshot_path": "{own}/snapshot.json", "tags_file": "{own}/tags.json"}}"#),
    );
    write("own/snapshot.json", "alive: a 10.0.0.1:7946\n");
    write("own/tags.json", r#"{"dc": "east"}"#);
    std::os::unix::fs::symlink(".", folder.path().join("here")).unwrap();
    // A hard-linked file can only be written in place.
    write("locked_twin", "");
    std::fs::hard_link(
        folder.path().join("locked_twin"),
        folder.path().join("twin"),
    )
    .unwrap();
    write(
        "conf/secrets.json",
        r#"{"encrypt_key": "AAECAwQFBgcICQoLDA0ODw=="}"#,
    );
    write(
        "conf/secrets",
        r#"{"encrypt_key": "AAECAwQFBgcICQoLDA0ODw=="}"#,
    );
    for (name, mode) in [
        ("locked.json", 0),
        ("locked_keys", 0),
        ("locked_snapshot", 0),
        ("locked_twin", 0o444),
        ("locked_folder", 0o555),
    ] {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(mode);
        std::fs::set_permissions(folder.path().join(name), mode).unwrap();
    }
    folder
}

/// Each case has a wrapper command, the agent's flags, and part of the expected error, which is empty if the agent starts.
const SET_UPS: &[(&[&str], &str, &str)] = &[
    (&[], "-bind=127.0.0.1", ""),
    (
        &[],
        "-bind=10.5.5.5 -rpc-addr=:7373 -metrics-addr=:9946",
        "",
    ),
    (
        &[],
        "-bind=127.0.0.1 -snapshot=DIR/snapshot -keyring-file=DIR/keys -tags-file=DIR/tags",
        "",
    ),
    (
        &[],
        "-bind=127.0.0.1 -snapshot=DIR/new -rpc-addr-file=DIR/new_addr -tags-file=DIR/none",
        "",
    ),
    (&[], "-bind=127.0.0.1 -config-file=DIR/collectors.json", ""),
    (&[], "-bind=127.0.0.1 -rpc-addr=unix:DIR/rpc", ""),
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr=off -rpc-addr-file=/nonexistent/file",
        "",
    ),
    (&[], "-iface=v0", ""),
    // Files.
    (
        &[],
        "-bind=127.0.0.1 -config-file=DIR/wrong.json",
        "did you mean \"log_level\"",
    ),
    (
        &[],
        "-bind=127.0.0.1 -config-file=DIR/missing.json",
        "cannot read",
    ),
    (
        &[],
        "-bind=127.0.0.1 -config-file=DIR/no_handler.json",
        "invalid event filter 'bar:x'",
    ),
    (
        &[],
        "-bind=127.0.0.1 -snapshot=/nonexistent/snapshot",
        "snapshot_path /nonexistent/snapshot",
    ),
    (
        &[],
        "-bind=127.0.0.1 -snapshot=/proc/snapshot",
        "snapshot_path /proc/snapshot",
    ),
    (&[], "-bind=127.0.0.1 -snapshot=DIR/folder", "a directory"),
    (
        &[],
        "-bind=127.0.0.1 -keyring-file=DIR/missing",
        "cannot read keyring_file",
    ),
    (
        &[],
        "-bind=127.0.0.1 -keyring-file=DIR/bad_keys",
        "key size must be 16, 24 or 32 bytes",
    ),
    (
        &[],
        "-bind=127.0.0.1 -tags-file=DIR/bad_tags",
        "is not a JSON object of strings",
    ),
    (
        &[],
        "-bind=127.0.0.1 -tags-file=DIR/large_tags",
        "limit of 512 bytes",
    ),
    (&[], "-bind=127.0.0.1 -tags-file=DIR/folder", "tags_file"),
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr-file=/nonexistent/file",
        "cannot write the RPC address",
    ),
    (
        &[],
        "-bind=127.0.0.1 -encrypt=AAAA",
        "the key must be 16, 24 or 32 bytes, got 3; generate one with `serfling keygen`",
    ),
    (
        &[],
        "-bind=127.0.0.1 -encrypt=AAECAwQFBgcICQoLDA0ODw== -keyring-file=DIR/keys",
        "",
    ),
    (
        &[],
        "-bind=127.0.0.1 -encrypt=AAAAAAAFBgcICQoLDA0ODw== -keyring-file=DIR/keys",
        "encrypt_key does not match any key in keyring_file",
    ),
    (
        &[],
        "-bind=127.0.0.1 -snapshot=TAKEN",
        "in use by another agent",
    ),
    (&[], "-bind=127.0.0.1 -config-dir=DIR/conf", ""),
    (&[], "-bind=127.0.0.1 -config-dir=DIR/own", ""),
    (
        &[],
        "-bind=127.0.0.1 -config-file=DIR/no_name.json",
        "http_allowed_names: names must not be empty",
    ),
    (
        &[],
        "-bind=127.0.0.1 -snapshot=DIR/new -tags-file=DIR/new",
        "tags_file: snapshot_path refers to the same file",
    ),
    (
        &[],
        "-bind=127.0.0.1 -snapshot=DIR/new -tags-file=DIR/here/new",
        "tags_file: snapshot_path refers to the same file",
    ),
    (
        &[],
        "-bind=127.0.0.1 -snapshot=DIR/new -rpc-addr=unix:DIR/new",
        "rpc_addr: snapshot_path refers to the same file",
    ),
    (
        &[],
        "-bind=127.0.0.1 -encrypt=AAECAwQFBgcICQoLDA0ODw== -snapshot=DIR/new -http-addr=unix:DIR/new.keyring",
        "http_addr: the keyring next to snapshot_path refers to the same file",
    ),
    (
        &[],
        "-bind=127.0.0.1 -config-file=DIR/own/agent.json -rpc-addr-file=DIR/here/own/agent.json",
        "agent.json is a configuration file",
    ),
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr-file=DIR/new/",
        "new/ is a directory; specify a file",
    ),
    (
        LIMITED,
        "-bind=127.0.0.1",
        "the file descriptor limit is 24, but the agent needs at least 32",
    ),
    (
        &[],
        "-bind=127.0.0.1 -config-file=DIR/locked.json -snapshot=DIR/locked.json",
        "locked.json is a configuration file",
    ),
    // Permissions.
    (
        ORDINARY,
        "-bind=127.0.0.1 -config-file=DIR/locked.json",
        "the agent's user needs read permission",
    ),
    (
        ORDINARY,
        "-bind=127.0.0.1 -keyring-file=DIR/locked_keys",
        "the agent's user needs read and write permission",
    ),
    (
        ORDINARY,
        "-bind=127.0.0.1 -tags-file=DIR/locked_keys",
        "cannot be read: Permission denied",
    ),
    (
        ORDINARY,
        "-bind=127.0.0.1 -rpc-addr-file=DIR/locked_folder/address",
        "cannot write the RPC address",
    ),
    (
        ORDINARY,
        "-bind=127.0.0.1 -rpc-addr-file=DIR/locked_twin",
        "cannot write the RPC address",
    ),
    (
        ORDINARY,
        "-bind=127.0.0.1 -rpc-addr=unix:DIR/locked_folder/rpc",
        "cannot listen on unix:",
    ),
    (
        ORDINARY,
        "-bind=127.0.0.1 -snapshot=DIR/locked_snapshot",
        "",
    ),
    (
        ORDINARY,
        "-bind=127.0.0.1 -snapshot=DIR/locked_folder/snapshot",
        "",
    ),
    // Joins.
    (
        &[],
        "-bind=127.0.0.1 -join=127.0.0.1:1",
        "onnection refused",
    ),
    (
        &[],
        "-bind=127.0.0.1 -join=127.0.0.1:1 -join=127.0.0.1:8000",
        "",
    ),
    (&[], "-bind=127.0.0.1 -join=other/127.0.0.1:8000", ""),
    // `localhost` resolves to both loopback addresses.
    (&[], "-bind=[::1]:7946 -join=localhost", ""),
    (
        &[],
        "-bind=127.0.0.1 -join=nosuch.invalid",
        "nosuch.invalid",
    ),
    (&[], "-bind=127.0.0.1 -retry-join=127.0.0.1:1", ""),
    // Addresses.
    (
        &[],
        "-bind=10.9.9.9",
        "cannot assign requested address: this host has 127.0.0.1 on lo, ",
    ),
    (
        &[],
        "-bind=nosuch.invalid",
        "cannot resolve the bind address",
    ),
    (&[], "-bind=lo", "lo is a network interface; use -iface=lo"),
    (
        &[],
        "-advertise=nosuch.invalid",
        "cannot resolve the advertise address",
    ),
    (
        &[],
        "-advertise=:5",
        "the host is missing; specify an address that other nodes can reach",
    ),
    (&[], "-iface=nosuch", "interface nosuch: no such interface"),
    (
        &[],
        "-iface=v0 -bind=10.9.9.9",
        "interface v0: does not have the address 10.9.9.9",
    ),
    (&[], "-bind=127.0.0.1 -rpc-addr=10.9.9.9", "10.5.5.5 on v0"),
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr=nosuch.invalid",
        "cannot listen on nosuch.invalid:7373",
    ),
    (
        &[],
        "-bind=127.0.0.1 -metrics-addr=10.9.9.9",
        "-metrics-addr: cannot listen on 10.9.9.9:9946: cannot assign",
    ),
    // Ports. An agent without RPC uses port 8000 for gossip.
    (
        &[],
        "-bind=127.0.0.1:8000",
        "cannot listen for gossip on 127.0.0.1:8000: address already in use",
    ),
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr=127.0.0.1:8000",
        "cannot listen on 127.0.0.1:8000: address already in use",
    ),
    (
        &[],
        "-bind=127.0.0.1 -metrics-addr=127.0.0.1:8000",
        "-metrics-addr: cannot listen on 127.0.0.1:8000: address already in use",
    ),
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr=127.0.0.1:7946",
        "cannot listen on 127.0.0.1:7946: address already in use",
    ),
    (
        &[],
        "-bind=127.0.0.1 -metrics-addr=127.0.0.1:7373",
        "-metrics-addr: cannot listen on 127.0.0.1:7373: address already in use",
    ),
    (
        UNPRIVILEGED,
        "-bind=127.0.0.1:80",
        "cannot listen for gossip on 127.0.0.1:80: permission denied: ports below 1024",
    ),
    (
        UNPRIVILEGED,
        "-bind=127.0.0.1 -rpc-addr=127.0.0.1:80",
        "permission denied: ports below 1024",
    ),
    (
        UNPRIVILEGED,
        "-bind=127.0.0.1 -metrics-addr=127.0.0.1:80",
        "permission denied: ports below 1024",
    ),
    (UNPRIVILEGED, "-bind=127.0.0.1:1024", ""),
    // Unix sockets.
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr=unix:/nonexistent/rpc",
        "no such file or directory",
    ),
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr=unix:DIR/keys",
        "address already in use",
    ),
    (&[], "-bind=127.0.0.1 -rpc-addr=unix:/tmp/LONG", "SUN_LEN"),
    (
        &[],
        "-bind=127.0.0.1 -rpc-addr=unix:/proc/rpc",
        "cannot listen on unix:/proc/rpc",
    ),
];

/// Discovery.
#[cfg(feature = "mdns")]
const DISCOVERY: &[(&[&str], &str, &str)] = &[
    (&[], "-bind=127.0.0.1 -discover=x", ""),
    (
        &[],
        "-bind=127.0.0.1 -discover=x -mdns-iface=nosuch",
        "interface nosuch: no such interface",
    ),
    #[cfg(feature = "dns")]
    (
        &[],
        "-bind=127.0.0.1 -discover=x -dns-addr=0.0.0.0:5353",
        "cannot use multicast DNS on interface lo: Address already in use",
    ),
];
#[cfg(not(feature = "mdns"))]
const DISCOVERY: &[(&[&str], &str, &str)] = &[(
    &[],
    "-bind=127.0.0.1 -discover=x",
    "not supported by this build",
)];

#[test]
#[ignore = "needs namespaces"]
fn check_agrees_with_startup() {
    let namespace = Namespace::new();
    namespace.add_interface("v0");
    namespace.ip("address add 10.5.5.5/24 dev v0");
    let taken = tempfile::NamedTempFile::new().unwrap();
    let taken = taken.path().to_str().unwrap();
    let flags = [
        "-node=other",
        "-bind=127.0.0.1:8000",
        "-rpc-addr=off",
        &format!("-snapshot={taken}"),
    ];
    let mut other = AgentInside::start(&namespace, Kind::Serfling, &flags);
    assert!(other.serves(), "{}", other.log());
    for (by, flags, expected) in SET_UPS.iter().chain(DISCOVERY) {
        let folder = files();
        let left = || std::fs::read_dir(folder.path()).unwrap().count();
        let before = left();
        let path = folder.path().to_str().unwrap();
        let flags = flags.replace("DIR", path).replace("TAKEN", taken);
        let flags = flags.replace("LONG", &"x".repeat(108));
        let flags: Vec<&str> = flags.split(' ').collect();
        let (valid, said) = check(&namespace, by, &flags);
        assert_eq!(left(), before, "{flags:?}: something is left behind");
        assert!(
            valid == expected.is_empty() && said.contains(expected),
            "{flags:?}: {said}"
        );
        let mut agent = AgentInside::start_by(&namespace, by, Kind::Serfling, &flags);
        let serves = agent.serves();
        let log = agent.log();
        assert!(
            serves == valid && log.contains(expected),
            "{flags:?}: {log}"
        );
    }
}

/// A file with another extension may contain secrets, so ignoring it silently would be dangerous.
#[test]
#[ignore = "needs namespaces"]
fn ignored_file_in_config_dir_is_reported() {
    let (namespace, folder) = (Namespace::new(), files());
    let path = folder.path().join("conf");
    let write = |name: &str, text: &str| std::fs::write(path.join(name), text).unwrap();
    write("notes", "");
    write(".agent.json.swp", "");
    write("notify", "#!/bin/sh");
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(path.join("notify"), executable).unwrap();
    write(
        "agent.json",
        &format!(r#"{{"event_handlers": ["{}/notify"]}}"#, path.display()),
    );
    let flags = [
        "-bind=127.0.0.1",
        &format!("-config-dir={}", path.display()),
    ];
    let (valid, said) = check(&namespace, &[], &flags);
    assert!(valid, "{said}");
    let mut agent = AgentInside::start(&namespace, Kind::Serfling, &flags);
    assert!(agent.serves());
    // The log comes after the banner.
    agent.wait_log("conf/secrets is ignored");
    for text in [said, agent.log()] {
        let named: Vec<_> = text
            .lines()
            .filter(|line| line.contains("is ignored"))
            .collect();
        assert_eq!(named.len(), 2, "{text}");
        assert!(named[0].contains("conf/notes") && named[1].contains("conf/secrets "));
    }
    assert!(agent.log().contains("Encrypted: true"));
}

/// Each case has a script that populates the configuration directory, and part of the one expected warning, or an empty string
/// for none. `key FILE` writes an encryption key.
const FOLDERS: &[(&str, &str)] = &[
    ("key .secrets", "/.secrets is ignored"),
    ("key .gitkey", "/.gitkey is ignored"),
    ("key ..keys", "/..keys is ignored"),
    ("snapshot; key snapshot.key", "/snapshot.key is ignored"),
    ("snapshot; touch snapshot snapshot.compact", ""),
    (
        "mkdir conf.d; key conf.d/k.json",
        "/conf.d/k.json is ignored because it is in a subdirectory",
    ),
    ("mkdir private; key private/k", "/private/k is ignored"),
    (
        "key keys.conf; handler keys-changed.sh",
        "/keys.conf is ignored",
    ),
    ("key keys; handler keys.sh", "/keys is ignored"),
    ("mkdir bin; handler bin/a; touch bin/b", ""),
    (
        "mkdir bin; handler bin/a; key bin/k.json",
        "/bin/k.json is ignored",
    ),
    (
        "mkdir empty .git; touch .keep .git/config; key .a.json.swp",
        "",
    ),
    // The layout that Kubernetes uses for a mounted secret.
    (
        "mkdir ..1; key ..1/k.json; ln -s ..1 ..data; ln -s ..data/k.json .",
        "",
    ),
    ("mkdir real; key real/k.json; ln -s real/k.json .", ""),
    (
        r#"key k.json; sed -i 's/}/, "encrypt_key": ""}/' k.json"#,
        r#""encrypt_key" is set more than once"#,
    ),
    ("key k.json; key k.old.json", ""),
    (
        "key k.json; sed s/AAEC/BBBB/ k.json >k.old.json",
        "k.old.json: encrypt_key overrides a different value",
    ),
    // A keyring left by an earlier run.
    (
        "snapshot; ring AAAA",
        "gossip is not encrypted: the keys in",
    ),
    ("snapshot; ring AAEC; key k.json", ""),
    (
        "snapshot; ring AAAA; key k.json",
        "encrypt_key has changed and replaces the keys in",
    ),
];

/// Shell functions for the scripts above.
const WRITERS: &str = r#"
umask 077
key() { echo '{"encrypt_key": "AAECAwQFBgcICQoLDA0ODw=="}' >$1; }
handler() { touch $1; chmod +x $1; echo "{\"event_handlers\": [\"user:x=$PWD/$1 now\"]}" >handler.json; }
snapshot() { echo "{\"snapshot_path\": \"$PWD/snapshot\"}" >agent.json; }
ring() { echo "{\"begun_with\": \"\", \"keys\": [\"$1AwQFBgcICQoLDA0ODw==\"]}" >snapshot.keyring; }
"#;

#[test]
#[ignore = "needs namespaces"]
fn ignored_encryption_key_always_causes_a_warning() {
    let namespace = Namespace::new();
    for (script, expected) in FOLDERS {
        let folder = tempfile::tempdir().unwrap();
        let mut shell = namespace.command(&["sh", "-ec", &format!("{WRITERS}{script}")]);
        assert!(shell.current_dir(&folder).status().unwrap().success());
        let flag = format!("-config-dir={}", folder.path().display());
        let (valid, said) = check(&namespace, &[], &["-bind=127.0.0.1", &flag]);
        let warnings = usize::from(!expected.is_empty());
        assert!(valid && said.contains(expected), "{script}: {said}");
        assert_eq!(
            said.matches("warning: ").count(),
            warnings,
            "{script}: {said}"
        );
    }
}

#[test]
#[ignore = "needs namespaces"]
fn check_reports_missing_private_address() {
    let namespace = Namespace::new();
    // The network may come up later.
    let (valid, said) = check(&namespace, &[], &[]);
    assert!(valid, "{said}");
    namespace.add_interface("v0");
    namespace.ip("address add 8.8.4.4/24 dev v0");
    let (valid, said) = check(&namespace, &[], &[]);
    assert!(!valid && said.contains("8.8.4.4 on v0"), "{said}");
    let (valid, said) = check(&namespace, &[], &["-advertise=8.8.4.4"]);
    assert!(valid, "{said}");
}

#[test]
#[ignore = "needs namespaces"]
fn check_lists_all_errors_and_marks_host_dependent_ones() {
    let namespace = Namespace::new();
    let folder = files();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let (valid, said) = check(
        &namespace,
        &[],
        &[
            "-bind=10.9.9.9",
            "-retry-interval=5",
            "-tag=role",
            "-rpc-addr=10.9.9.8",
            &format!("-config-file={}", path("wrong.json")),
            "-metrics-addr=10.9.9.7",
            "-rpc-addr-file=/nonexistent/file",
            "-snapshot=/nonexistent/snapshot",
            &format!("-keyring-file={}", path("bad_keys")),
            &format!("-tags-file={}", path("large_tags")),
        ],
    );
    assert!(!valid);
    const MAY_CHANGE: &str = "    (this depends on the current state of the host)";
    for (text, may_change) in [
        ("-retry-interval: invalid duration", false),
        ("Invalid tag: 'role'", false),
        ("did you mean \"log_level\"", false),
        ("cannot listen for gossip on 10.9.9.9:7946", true),
        ("cannot listen on 10.9.9.8:7373", true),
        ("-metrics-addr: cannot listen on 10.9.9.7:9946", true),
        ("cannot write the RPC address", true),
        ("snapshot_path /nonexistent/snapshot", true),
        ("key size must be", false),
        ("limit of 512 bytes", false),
    ] {
        let mut lines = said.lines();
        let line = lines.find(|line| line.contains(text));
        let line = line.unwrap_or_else(|| panic!("{text}: {said}"));
        assert!(line.starts_with("==> "), "{line}");
        assert_eq!(lines.next() == Some(MAY_CHANGE), may_change, "{line}");
    }
    // An unwritable tags file is only a warning, because the agent can start without it.
    let (valid, said) = check(
        &namespace,
        &[],
        &["-bind=127.0.0.1", "-tags-file=/nonexistent/tags"],
    );
    assert!(
        valid && said.contains("warning: tags_file: changed tags cannot be saved"),
        "{said}"
    );
}

#[test]
#[ignore = "needs namespaces"]
fn check_prints_startup_warnings() {
    let namespace = Namespace::new();
    let flags = ["-bind=127.0.0.1", "-rpc-addr=0.0.0.0"];
    let (valid, said) = check(&namespace, &[], &flags);
    let mut agent = AgentInside::start(&namespace, Kind::Serfling, &flags);
    assert!(valid && agent.serves(), "{said}");
    let warning = "RPC is listening on 0.0.0.0:7373 without an auth token";
    assert!(said.contains(&format!("warning: {warning}")), "{said}");
    agent.wait_log(warning);
    // An agent that runs out of join retries has already started, so this is only a warning.
    let flags = [
        "-bind=127.0.0.1:8000",
        "-rpc-addr=off",
        "-retry-join=127.0.0.1:1",
        "-retry-max=3",
    ];
    let (valid, said) = check(&namespace, &[], &flags);
    assert!(valid && said.contains("retry_join: no address is reachable"));
}

/// Serf starts with these options, so the agent does too.
#[test]
#[ignore = "needs namespaces"]
fn check_rejects_unusable_options_that_startup_tolerates() {
    let (namespace, folder) = (Namespace::new(), files());
    let directory = folder.path().to_str().unwrap();
    for (flag, error) in [
        (
            "-retry-join=http://a:7946",
            "retry_join: \"http://a:7946\" is a URL",
        ),
        ("-retry-join=a,b", "specify each address separately"),
        ("-retry-join=a:b:c", "too many colons"),
        ("-retry-join=7946", "has no host"),
        (
            "-event-handler=user=DIR/missing -v",
            "missing: no such file or directory",
        ),
        ("-event-handler=DIR/keys", "keys: permission denied"),
        ("-event-handler=DIR/folder", "folder: is a directory"),
        (
            "-event-handler=no-such-command",
            "cannot run no-such-command: command not found",
        ),
    ] {
        let flags = ["-bind=127.0.0.1", &flag.replace("DIR", directory)];
        let (valid, said) = check(&namespace, &[], &flags);
        assert!(!valid && said.contains(error), "{flag}: {said}");
        let mut agent = AgentInside::start(&namespace, Kind::Serfling, &flags);
        assert!(agent.serves(), "{flag}: {}", agent.log());
        if flag.starts_with("-retry-join") {
            agent.wait_log(error);
        }
    }
}

#[test]
#[ignore = "needs namespaces"]
fn check_accepts_handlers_that_use_shell_syntax() {
    let namespace = Namespace::new();
    let handlers = [
        "/bin/sh -c true",
        "cat; exit 1",
        "cd /tmp && ./missing",
        "if true; then :; fi",
        "NAME=value env",
        "$HOME/missing",
        "'quoted name'",
        "2>/dev/null cat",
        "f () { :; }; f",
    ];
    let flags = handlers.map(|handler| format!("-event-handler=user={handler}"));
    let flags = flags.each_ref().map(String::as_str);
    let (valid, said) = check(
        &namespace,
        &[],
        &[&["-bind=127.0.0.1"], &flags[..]].concat(),
    );
    assert!(valid, "{said}");
}

#[test]
#[ignore = "needs namespaces"]
fn invalid_value_causes_exactly_one_error() {
    let (namespace, folder) = (Namespace::new(), tempfile::tempdir().unwrap());
    let snapshot = format!("-snapshot={}/snapshot", folder.path().display());
    for wrong in ["-protocol=9", "-encrypt=KEY"] {
        let (valid, said) = check(&namespace, &[], &["-bind=127.0.0.1", &snapshot, wrong]);
        assert!(!valid && said.matches("==>").count() == 1, "{said}");
    }
}

#[test]
#[ignore = "needs namespaces, serf"]
fn check_succeeds_while_agent_is_running() {
    let namespace = Namespace::new();
    for kind in Kind::BOTH {
        let flags = ["-bind=127.0.0.1:7946", "-rpc-addr=127.0.0.1:7373"];
        let mut agent = AgentInside::start(&namespace, kind, &flags);
        assert!(agent.serves(), "{}", agent.log());
        let (valid, said) = check(&namespace, &[], &flags);
        assert!(valid, "{said}");
        assert_eq!(
            said.matches("the agent at 127.0.0.1:7373").count(),
            2,
            "{said}"
        );
        // A different agent needs different ports.
        let (valid, said) = check(&namespace, &[], &["-node=second", "-bind=127.0.0.1:7947"]);
        assert!(!valid && said.contains("127.0.0.1:7373: address already in use"));
        // Other errors are still reported.
        let (valid, _) = check(
            &namespace,
            &[],
            &[flags[0], flags[1], "-snapshot=/nonexistent/x"],
        );
        assert!(!valid);
    }
}
