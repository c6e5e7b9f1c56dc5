//! Generates `docs/configuration.md` from the table of options, and checks that the file is current.
//!
//! Run `UPDATE=1 cargo test --test repository _page` to regenerate it.

use serfling::agent::config::{KEY_GROUPS, Key, ValueKind};

use crate::reference_pages::{assert_current, markdown};

const INTRODUCTION: &str = "\
# Configuration

<!-- Generated from the table in src/agent/config/table.rs by tests/repository/configuration_page.rs. -->

A typical node, in `/etc/serfling/agent.json`:

```json
{
  \"tags\": {\"role\": \"web\"},
  \"retry_join\": [\"10.0.0.1\", \"10.0.0.2\"],
  \"event_handlers\": [\"user:deploy=/usr/local/bin/deploy\"],
  \"http_addr\": \"127.0.0.1\",
  \"metrics_addr\": \"10.0.0.5\"
}
```

Its keys, in `/etc/serfling/secrets.json`, which only root can read:

```json
{
  \"encrypt_key\": \"pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=\",
  \"rpc_auth\": \"a long password\"
}
```

`serfling agent` reads JSON files (`-config-file`), all `*.json` files of a folder (`-config-dir`), and flags. Flags override files, and later files override
earlier ones. Lists are appended and objects merged. `serfling agent -check` with the same arguments lists every mistake, and names files of the folder that are
not read.

- An empty string, `0` and `false` mean \"not set\", except where the default is `true`.
- Durations are written as in Go: `500ms`, `30s`, `1h30m`. An address is `host:port`, and the port may be left out.
- A key with a dot belongs to an object: `mdns.interface` is the key `interface` of `mdns`.
- Keys with a version in the last column are new in serfling; Serf has the others.
";

#[test]
fn configuration_page_is_current() {
    assert_current("configuration.md", &page());
}

/// The whole page.
fn page() -> String {
    let mut text = INTRODUCTION.to_owned();
    for group in KEY_GROUPS {
        text.push_str(&format!(
            "\n## {}\n\n| Option | Flag | Type | Default | Description | Since |\n|---|---|---|---|---|---|\n",
            group.title
        ));
        for key in group.keys {
            text.push_str(&row(key));
        }
    }
    text
}

fn row(key: &Key) -> String {
    let flag = match key.flag {
        "" => String::new(),
        flag => format!("`-{flag}`"),
    };
    let default = match (key.default, key.unset) {
        ("", "") if key.kind == ValueKind::Switch => "`false`".to_owned(),
        ("", unset) => unset.to_owned(),
        (default, _) => format!("`{default}`"),
    };
    let (path, meaning) = (key.path, markdown(key.meaning));
    format!(
        "| `{path}` | {flag} | {} | {default} | {meaning}. | {} |\n",
        value(key),
        key.since
    )
}

/// The type of the value in a configuration file.
fn value(key: &Key) -> String {
    if key.value.contains('|') {
        return format!("`{}`", key.value.replace('|', "`, `"));
    }
    let text = match (key.kind, key.value) {
        (ValueKind::Text, "LEVEL") => "`trace`, `debug`, `info`, `warn`, `err`",
        (ValueKind::Text, "ADDRESS") => "address",
        (ValueKind::Text, "PATH") => "path",
        (ValueKind::Text | ValueKind::Secret, _) => "string",
        (ValueKind::Duration, _) => "duration",
        (ValueKind::Number, "BYTES") => "bytes",
        (ValueKind::Number, _) => "number",
        (ValueKind::Switch, _) => "`true` or `false`",
        (ValueKind::List, "ADDRESS...") => "list of addresses",
        (ValueKind::List, _) => "list of strings",
        (ValueKind::Map, _) => "object of strings",
    };
    text.to_owned()
}
