//! Checks `dist/release` without building: every packaged file exists, and the documentation lists
//! every artifact. `tests/task release` checks the artifacts themselves.

use std::collections::BTreeSet;
use std::path::Path;

use regex::Regex;

use crate::common::process::new_command;
use crate::documentation::read_markdown_pages;

const RELEASE_SCRIPT: &str = include_str!("../../dist/release");

/// Reads a file, given its path in the repository.
fn read_file(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(root.join(path)).expect(path)
}

/// The columns of each row in the script's table of targets.
fn parse_target_table() -> Vec<Vec<&'static str>> {
    let (_, table) = RELEASE_SCRIPT.split_once("\narchitectures=\"\n").unwrap();
    let lines = table.split("\n\"").next().unwrap().lines();
    lines
        .map(|line| line.split(' ').filter(|word| !word.is_empty()).collect())
        .collect()
}

#[test]
fn documentation_lists_every_release_artifact() {
    let page = include_str!("../../docs/install.md");
    let (_, section) = page.split_once("\n## Install from a release\n").unwrap();
    let section = section.split("\n## ").next().unwrap();
    let documented_artifacts: BTreeSet<_> = section
        .split('`')
        .filter_map(|code_span| {
            code_span
                .strip_prefix("serfling-*-")
                .or_else(|| code_span.strip_prefix("serfling_*_"))
        })
        .filter(|name| !name.ends_with(".ipk"))
        .map(str::to_owned)
        .collect();
    let mut built_artifacts = BTreeSet::new();
    for row in parse_target_table() {
        let [target_name, _, _, _, _, architecture] = *row else {
            panic!("{row:?}")
        };
        built_artifacts.insert(target_name.to_owned());
        // A dash marks a target that gets no Debian package and no container image.
        if architecture != "-" {
            built_artifacts.insert(format!("{architecture}.deb"));
            built_artifacts.insert(format!("container-{architecture}.tar"));
        }
    }
    assert_eq!(documented_artifacts, built_artifacts);
}

#[test]
fn workflow_builds_and_verifies_every_architecture() {
    let names = Vec::from_iter(parse_target_table().iter().map(|row| row[0]));
    let matrix = format!(" architecture: [{}]\n", names.join(", "));
    let workflow = read_file(".github/workflows/release.yml");
    assert!(workflow.contains(&matrix), "{matrix}");
    // One job builds all binaries that share the profile.
    let (guided, others): (Vec<_>, Vec<_>) = parse_target_table()
        .into_iter()
        .partition(|row| row[2] == "pgo");
    let guided = Vec::from_iter(guided.iter().map(|row| row[0])).join(" ");
    let others = Vec::from_iter(others.iter().map(|row| row[0])).join(", ");
    let matrix = format!(" architecture: [{guided}, {others}]\n");
    assert!(workflow.contains(&matrix), "{matrix}");
}

/// A release has no file for macOS, so a failure there must not prevent the draft.
#[test]
fn release_does_not_depend_on_macos() {
    for workflow in ["release", "tests"] {
        let text = read_file(&format!(".github/workflows/{workflow}.yml"));
        assert!(!text.contains("runs-on: macos"), "{workflow}");
        assert!(!text.contains("workflows/macos.yml"), "{workflow}");
    }
}

/// Whether the changelog has a section with a release date.
fn is_released() -> bool {
    let dated_heading = Regex::new(r"(?m)^## \[.*\] - \d{4}-").unwrap();
    dated_heading.is_match(include_str!("../../CHANGELOG.md"))
}

/// The crate and the packages contain the documentation, which cannot be corrected once published.
#[test]
fn released_documentation_does_not_assume_unpublished_crate() {
    let pattern = r##"(published|released) yet|path = "\.\./serfling"|git\+URL#"##;
    let assumption = Regex::new(pattern).unwrap();
    let mut lines = Vec::new();
    for (file, markdown) in read_markdown_pages() {
        let matching_lines = markdown.lines().filter(|line| assumption.is_match(line));
        lines.extend(matching_lines.map(|line| format!("{}: {line}", file.display())));
    }
    // Before the first release, the pattern must find something, or it no longer fits the wording.
    assert_eq!(lines.is_empty(), is_released(), "\n{}", lines.join("\n"));
}

/// No edit may depend on the release's files, because they are built from the edited commit.
#[test]
fn released_files_name_the_repository_and_the_maintainer() {
    const CARGO_INSTALL: &str = r"cargo install (--locked )?serfling";
    let mut omissions = Vec::new();
    for (file, pattern) in [
        // crates.io resolves the README's links against this URL.
        ("Cargo.toml", r#"\nrepository = "https://"#),
        ("README.md", r"git clone https://"),
        ("README.md", CARGO_INSTALL),
        ("docs/install.md", CARGO_INSTALL),
        ("docs/install.md", r"https://\S+/releases"),
        ("docs/README.md", r"https://docs\.rs/serfling"),
        ("dist/release", r#"\nmaintainer=".+ <.+@.+>""#),
        ("dist/openwrt/Makefile", r"\nPKG_MAINTAINER:=.+ <.+@.+>"),
    ] {
        if !Regex::new(pattern).unwrap().is_match(&read_file(file)) {
            omissions.push(format!("{file}: nothing matches `{pattern}`"));
        }
    }
    if is_released() {
        assert!(omissions.is_empty(), "\n{}", omissions.join("\n"));
    }
}

#[test]
fn python_package_has_license_and_description() {
    let project = read_file("python/pyproject.toml");
    assert!(project.contains("\nreadme = \"README.md\"\n"));
    assert!(project.contains("\nlicense-files = [\"LICENSE\"]\n"));
    assert_eq!(read_file("python/LICENSE"), read_file("LICENSE"));
}

/// Applications copy `python/` into their own tree, where `Cargo.toml` is out of reach.
#[test]
fn python_package_states_the_version_of_the_crate() {
    let project = read_file("python/pyproject.toml");
    let version = format!("\nversion = \"{}\"\n", env!("CARGO_PKG_VERSION"));
    assert!(project.contains(&version), "{project}");
    assert!(!project.contains("../"), "{project}");
}

/// `cargo publish` compiles neither the tests nor the documentation, so it would not notice.
#[test]
#[ignore = "needs cargo"]
fn crate_contains_every_file_that_its_sources_include() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = new_command(env!("CARGO"))
        .args(["package", "--list", "--allow-dirty", "--offline"])
        .current_dir(root)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let listing = String::from_utf8(output.stdout).unwrap();
    let mut packaged_files = BTreeSet::new();
    for file in listing.lines() {
        // The list also has files that Cargo generates.
        if let Ok(path) = root.join(file).canonicalize() {
            packaged_files.insert(path);
        }
    }

    let pattern = r#"(?:include(?:_str|_bytes)?!\(\s*|#\[path = )"([^"]+)""#;
    let inclusion = Regex::new(pattern).unwrap();
    let mut inclusion_count = 0;
    for file in listing.lines().filter(|file| file.ends_with(".rs")) {
        for captures in inclusion.captures_iter(&read_file(file)) {
            let included = root.join(file).with_file_name(&captures[1]);
            let included = included.canonicalize().unwrap();
            assert!(
                packaged_files.contains(&included),
                "{file} needs {}",
                included.display()
            );
            inclusion_count += 1;
        }
    }
    assert!(inclusion_count > 5, "{inclusion_count}");
}

#[test]
fn openwrt_makefile_has_the_variables_that_a_release_sets() {
    let makefile = read_file("dist/openwrt/Makefile");
    let version = env!("CARGO_PKG_VERSION");
    assert!(makefile.contains(&format!("\nPKG_VERSION:={version}\n")));
    for variable in ["PKG_MAINTAINER", "PKG_SOURCE_URL", "PKG_HASH"] {
        assert!(makefile.contains(&format!("\n{variable}:=")), "{variable}");
    }
}

#[test]
fn every_packaged_file_exists() {
    // The script installs each file with a line of the form `put MODE SOURCE... DESTINATION`.
    let mut file_count = 0;
    for line in RELEASE_SCRIPT
        .lines()
        .filter_map(|line| line.trim().strip_prefix("put "))
    {
        let args: Vec<_> = line.split(' ').collect();
        let (_destination, mode_and_sources) = args.split_last().unwrap();
        // A quoted source contains a shell variable, so it cannot be checked here.
        for source in mode_and_sources
            .iter()
            .skip(1)
            .filter(|source| !source.starts_with('"'))
        {
            let path = source.trim_end_matches("*.*");
            assert!(
                Path::new(env!("CARGO_MANIFEST_DIR")).join(path).exists(),
                "{source}"
            );
            file_count += 1;
        }
    }
    assert!(file_count > 10, "{file_count}");
}

/// Without a snapshot, a cluster that restarts entirely would accept replayed events as new.
#[test]
fn every_package_enables_snapshot_and_rejoin() {
    for config in [
        include_str!("../../dist/agent.json"),
        include_str!("../../dist/container/agent.json"),
        include_str!("../../dist/openwrt/files/agent.json"),
    ] {
        let config: serde_json::Value = serde_json::from_str(config).unwrap();
        assert!(config["snapshot_path"].is_string(), "{config}");
        // Otherwise the node would not rejoin after its service is stopped.
        assert_eq!(config["rejoin_after_leave"], true);
    }
}

/// `sysupgrade` erases the files that a package does not list. Without them, a router comes back
/// alone and unencrypted.
#[test]
fn openwrt_packages_preserve_state_across_firmware_upgrade() {
    const STATE_DIR: &str = "/etc/serfling/";
    let config = include_str!("../../dist/openwrt/files/agent.json");
    let config: serde_json::Value = serde_json::from_str(config).unwrap();
    let snapshot_path = config["snapshot_path"].as_str().unwrap();
    assert!(snapshot_path.starts_with(STATE_DIR), "{snapshot_path}");

    let makefile = include_str!("../../dist/openwrt/Makefile");
    assert!(makefile.contains(&format!("define Package/serfling/conffiles\n{STATE_DIR}\n")));
}

/// A wildcard would also match the previous download, and could install that again.
#[test]
fn installation_commands_name_one_version() {
    let wildcard = Regex::new(r"(?m)^(sudo|tar|docker|podman|opkg) .*serfling[-_]\*.*").unwrap();
    for page in ["docs/install.md", "docs/containers.md"] {
        let markdown = read_file(page);
        let command = wildcard.find(&markdown).map(|command| command.as_str());
        assert_eq!(command, None, "{page}");
    }
}

/// A directory that is mounted on `/etc/serfling` hides whatever the image has there.
#[test]
fn container_image_keeps_its_defaults_outside_the_configuration_directory() {
    // The user's files come last, so that they override the defaults.
    let flags = r#""-config-file=/etc/serfling.json", "-config-dir=/etc/serfling"]"#;
    for file in [
        "dist/container/config.json",
        "Dockerfile",
        "docs/containers.md",
    ] {
        assert!(read_file(file).contains(flags), "{file}");
    }
}
