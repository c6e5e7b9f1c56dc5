//! Enforces the architecture: a module imports only lower layers.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The top-level modules, from the lowest layer to the highest. Each may import only the lower modules that are listed for it.
const LAYERS: &[(&str, &[&str])] = &[
    ("util", &[]),
    ("model", &["util"]),
    ("wire", &["model", "util"]),
    ("mdns", &["util", "wire"]),
    ("cluster", &["model", "util"]),
    ("gossip", &["model", "util"]),
    ("why", &["gossip", "model", "util"]),
    ("serf", &["cluster", "gossip", "model", "util", "why"]),
    ("sessions", &["cluster", "model", "serf", "util", "wire"]),
    (
        "rpc",
        &["cluster", "model", "serf", "sessions", "util", "wire"],
    ),
    (
        "http",
        &["cluster", "model", "serf", "sessions", "util", "wire"],
    ),
    (
        "dns",
        &["cluster", "model", "serf", "sessions", "util", "wire"],
    ),
    ("client", &["model", "util", "wire"]),
    (
        "node_core",
        &[
            "cluster", "dns", "http", "model", "rpc", "serf", "sessions", "util",
        ],
    ),
    (
        "reactor",
        &[
            "cluster",
            "dns",
            "http",
            "mdns",
            "model",
            "node_core",
            "rpc",
            "serf",
            "sessions",
            "util",
            "wire",
        ],
    ),
    (
        "sim",
        &["cluster", "gossip", "model", "node_core", "rpc", "serf"],
    ),
    (
        "node",
        &[
            "cluster",
            "dns",
            "gossip",
            "http",
            "model",
            "node_core",
            "reactor",
            "rpc",
            "serf",
            "sim",
            "util",
        ],
    ),
    (
        "agent",
        &[
            "client",
            "cluster",
            "dns",
            "gossip",
            "http",
            "mdns",
            "model",
            "node",
            "node_core",
            "reactor",
            "rpc",
            "serf",
            "util",
        ],
    ),
    ("bench", &["client", "model", "reactor", "util", "wire"]),
];

fn source_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// Returns the path and code of each source file of a module, without tests and comments.
fn read_module_sources(module: &str) -> Vec<(PathBuf, String)> {
    let file = source_dir().join(module).with_extension("rs");
    let mut files: Vec<_> = file.exists().then_some(file).into_iter().collect();
    let mut dirs: Vec<_> = vec![source_dir().join(module)];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true if path.ends_with("tests") => {}
                true => dirs.push(path),
                false if path.ends_with("tests.rs") => {}
                false => files.push(path),
            }
        }
    }
    assert!(!files.is_empty(), "module {module} does not exist");
    let read_code = |path: PathBuf| {
        let source = std::fs::read_to_string(&path).unwrap();
        let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
        // Paths in comments are not imports.
        let lines = code.lines().filter(|line| !line.trim().starts_with("//"));
        (path, lines.collect::<Vec<_>>().join("\n"))
    };
    files.into_iter().map(read_code).collect()
}

/// The top-level modules that the code refers to.
fn imported_modules(code: &str) -> BTreeSet<&str> {
    let paths = code.split("crate::").skip(1);
    paths
        .filter_map(|path| {
            let name_len =
                path.find(|character: char| !character.is_ascii_alphanumeric() && character != '_');
            path.get(..name_len.unwrap_or(path.len()))
        })
        .filter(|module| !module.is_empty())
        .collect()
}

#[test]
fn modules_import_only_lower_layers() {
    for (index, (module, allowed_imports)) in LAYERS.iter().enumerate() {
        let lower_layers: BTreeSet<_> = LAYERS[..index].iter().map(|(module, _)| *module).collect();
        assert!(
            allowed_imports
                .iter()
                .all(|import| lower_layers.contains(import)),
            "{module} lists a higher layer"
        );
        for (file, code) in read_module_sources(module) {
            // `imported_modules` cannot see inside a grouped import.
            assert!(
                !code.contains("crate::{"),
                "{}: use one `crate::` import per module",
                file.display()
            );
            for import in imported_modules(&code) {
                assert!(
                    import == *module || allowed_imports.contains(&import),
                    "{} imports {import}, which is not allowed for {module}",
                    file.display()
                );
            }
        }
    }
}

#[test]
fn every_module_has_layer() {
    let layers: BTreeSet<_> = LAYERS
        .iter()
        .map(|(module, _)| (*module).to_owned())
        .collect();
    // The CLI and the crate roots may import everything.
    let unrestricted_modules = ["cli", "lib", "main"].map(str::to_owned);
    for entry in std::fs::read_dir(source_dir()).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_str().unwrap().to_owned();
        assert!(
            layers.contains(&module) || unrestricted_modules.contains(&module),
            "{module} is missing from LAYERS"
        );
    }
}

/// Only the macros in `util::log` protect an application's log from untrusted input.
#[test]
fn library_logs_through_its_own_macros() {
    let library = LAYERS.iter().take_while(|(module, _)| *module != "agent");
    for (file, code) in library.flat_map(|(module, _)| read_module_sources(module)) {
        let has_qualified_call = ["debug", "info", "warn", "error", "log"]
            .iter()
            .any(|name| code.contains(&format!(" log::{name}!")));
        let is_direct = code.contains("use log::")
            || code.contains(" ::log::")
            || has_qualified_call && !code.contains("use crate::util::log;");
        assert!(
            !is_direct || file.ends_with("util/log.rs") || file.ends_with("util/log_ring.rs"),
            "{}: import the logging macros from crate::util::log",
            file.display()
        );
    }
}
