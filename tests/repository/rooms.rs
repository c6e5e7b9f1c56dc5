//! Architecture checks on the source code: module layering, and which code may read a clock or perform I/O.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The top-level modules, from the lowest layer to the highest. Each may import only the lower modules that are listed for it.
const ROOMS: [(&str, &[&str]); 18] = [
    ("util", &[]),
    ("model", &["util"]),
    ("name_map", &["model"]),
    ("wire", &["model", "util"]),
    ("mdns", &["util", "wire"]),
    ("cluster", &["model", "util"]),
    ("gossip", &["model", "name_map", "util"]),
    ("why", &["gossip", "model", "util"]),
    (
        "serf",
        &["cluster", "gossip", "model", "name_map", "util", "why"],
    ),
    ("sessions", &["cluster", "model", "util", "wire"]),
    ("rpc", &["cluster", "model", "sessions", "util", "wire"]),
    ("http", &["cluster", "model", "sessions", "util", "wire"]),
    ("dns", &["cluster", "model", "sessions", "util", "wire"]),
    ("client", &["model", "util", "wire"]),
    ("reactor", &["mdns", "model", "sessions", "util"]),
    (
        "node",
        &[
            "cluster", "dns", "http", "mdns", "model", "reactor", "rpc", "serf", "sessions", "util",
        ],
    ),
    (
        "agent",
        &[
            "client", "cluster", "dns", "gossip", "http", "mdns", "model", "node", "reactor",
            "rpc", "serf", "util",
        ],
    ),
    ("bench", &["client", "model", "reactor", "util", "wire"]),
];

fn source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// The source files of a module and their code, excluding tests.
fn sources(room: &str) -> Vec<(PathBuf, String)> {
    let file = source().join(room).with_extension("rs");
    let mut files: Vec<_> = file.exists().then_some(file).into_iter().collect();
    let mut folders: Vec<_> = vec![source().join(room)];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).into_iter().flatten() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true if path.ends_with("tests") => {}
                true => folders.push(path),
                false if path.ends_with("tests.rs") => {}
                false => files.push(path),
            }
        }
    }
    assert!(!files.is_empty(), "there is no room {room}");
    let code = |path: PathBuf| {
        let text = std::fs::read_to_string(&path).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        // Names in the documentation are not imports.
        let lines = code.lines().filter(|line| !line.trim().starts_with("//"));
        (path, lines.collect::<Vec<_>>().join("\n"))
    };
    files.into_iter().map(code).collect()
}

/// The top-level modules that the code refers to.
fn imports(code: &str) -> BTreeSet<&str> {
    let rest = code.split("crate::").skip(1);
    rest.filter_map(|rest| {
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        rest.get(..end.unwrap_or(rest.len()))
    })
    .filter(|room| !room.is_empty())
    .collect()
}

#[test]
fn modules_import_only_lower_layers() {
    for (at, (room, allowed)) in ROOMS.iter().enumerate() {
        let below: BTreeSet<_> = ROOMS[..at].iter().map(|(room, _)| *room).collect();
        assert!(allowed.iter().all(|other| below.contains(other)), "{room}");
        for (file, code) in sources(room) {
            assert!(!code.contains("crate::{"), "{}", file.display());
            for other in imports(&code) {
                assert!(
                    other == *room || allowed.contains(&other),
                    "{} imports {other}, which {room} may not",
                    file.display()
                );
            }
        }
    }
}

#[test]
fn every_module_is_assigned_a_layer() {
    let known: BTreeSet<_> = ROOMS.iter().map(|(room, _)| (*room).to_owned()).collect();
    // The CLI and the crate roots may import everything.
    let top = ["cli", "lib", "main"].map(str::to_owned);
    for entry in std::fs::read_dir(source()).unwrap() {
        let path = entry.unwrap().path();
        let room = path.file_stem().unwrap().to_str().unwrap().to_owned();
        assert!(known.contains(&room) || top.contains(&room), "{room}");
    }
}

/// The wall clock is read for the log's timestamps, and once at startup to interpret the times in the snapshot. A jump of the
/// clock therefore cannot affect a running cluster or a client.
#[test]
fn wall_clock_is_read_only_for_logging() {
    const CLOCKS: [&str; 4] = ["SystemTime", "Timestamp::now", "Zoned::now", "UNIX_EPOCH"];
    for room in ROOMS.iter().map(|(room, _)| *room).chain(["cli"]) {
        for (file, code) in sources(room) {
            let asks = CLOCKS.iter().any(|clock| code.contains(clock));
            let may_ask = file.ends_with("agent/log.rs") || file.ends_with("node/server.rs");
            assert!(!asks || may_ask, "{} asks for the time", file.display());
        }
    }
}

/// The sans-I/O cores take the time as an argument, so neither clock jumps nor a slow machine affect them.
#[test]
fn protocol_cores_are_sans_io() {
    const FORBIDDEN: [&str; 9] = [
        "Instant::now",
        "SystemTime",
        "Timestamp::now",
        "std::fs",
        "thread::spawn",
        "thread::sleep",
        "TcpStream",
        "UdpSocket",
        "rand::rng(",
    ];
    const CORES: [&str; 13] = [
        "util/address",
        "util/log_ring",
        "util/msgpack",
        "util/timer_wheel",
        "cluster",
        "dns",
        "gossip",
        "http",
        "mdns",
        "model",
        "rpc",
        "serf",
        "sessions",
    ];
    let mut files: Vec<_> = CORES.iter().flat_map(|room| sources(room)).collect();
    // The `node` module, excluding the event loop that drives it.
    let glue = source().join("node/mod.rs");
    let glue = sources("node").into_iter().find(|(file, _)| *file == glue);
    files.push(glue.expect("the glue is in this file"));
    files.extend(sources("agent/program"));
    assert!(files.len() > 60);
    for (file, code) in files {
        for word in FORBIDDEN {
            assert!(!code.contains(word), "{word} in {}", file.display());
        }
    }
}

/// Every file that CONTRIBUTING.md refers to exists.
#[test]
fn files_mentioned_in_contributing_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(root.join("CONTRIBUTING.md")).unwrap();
    let file = regex::Regex::new(r"`((?:\w+/)+\w+\.(?:rs|txt|md))`").unwrap();
    let mut count = 0;
    for (_, [named]) in file.captures_iter(&text).map(|found| found.extract()) {
        let exists = [root.to_owned(), source()].map(|folder| folder.join(named).exists());
        assert!(exists.contains(&true), "there is no {named}");
        count += 1;
    }
    assert!(count > 30, "{count}");
}

/// Every test that `tests/security-claims.md` cites exists.
#[test]
fn tests_cited_by_security_claims_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(root.join("tests/security-claims.md")).unwrap();
    let (mut code, mut folders) = (String::new(), vec![source(), root.join("tests")]);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|ending| ending == "rs") {
                code += &std::fs::read_to_string(path).unwrap();
            }
        }
    }
    // Test names have at least five words, which distinguishes them from configuration options.
    let test = regex::Regex::new(r"`([a-z0-9]+(?:_[a-z0-9]+){4,})`").unwrap();
    let mut count = 0;
    for (_, [named]) in test.captures_iter(&text).map(|found| found.extract()) {
        assert!(
            code.contains(&format!("fn {named}(")),
            "there is no {named}"
        );
        count += 1;
    }
    assert!(count > 20, "{count}");
}
