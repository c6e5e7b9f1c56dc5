//! Tests the shell completions, in real shells, and the man pages that `completions -install` writes.

use std::fmt::Debug;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::agent::{Agent, Kind};
use crate::common::cli::run;
use crate::common::{needs, wait_for};

/// Retries a completion until it matches, because completion omits data that the agent does not return within half a second.
fn check<T: PartialEq + Debug>(line: &str, expected: &T, complete: impl Fn() -> T) {
    let mut last = None;
    let found = std::panic::catch_unwind(AssertUnwindSafe(|| {
        wait_for(line, || last.insert(complete()) == expected);
    }));
    assert!(found.is_ok(), "{line}: {last:?} instead of {expected:?}");
}

/// Installs everything into a new directory.
fn installed() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let option = format!("-install={}", folder.path().display());
    let output = run(Kind::Serfling, 1, &["completions", &option]);
    assert!(output.status.success(), "{output:?}");
    folder
}

/// Runs a script with serfling in its `PATH` and returns its output. The script must succeed with nothing on standard error.
fn shell(port: u16, folder: &Path, command: &[&str]) -> String {
    let programs = Path::new(Kind::Serfling.program()).parent().unwrap();
    let path = needs::path();
    let output = needs::command(command)
        .current_dir(folder)
        .env("PATH", format!("{}:{path}", programs.display()))
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{port}"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs bash"]
fn bash_completes_commands_flags_values_and_members() {
    let agent = Agent::start(Kind::Serfling, &["-tag=role=web"]);
    let _evil = Agent::join_with(Kind::Serfling, &agent, "$(reboot)", &[]);
    let folder = installed();
    // Words as bash splits them.
    for (words, replies) in [
        ("serfling mem", "members"),
        ("serfling help ev", "event"),
        ("serfling members -de", "-detailed"),
        ("serfling members -fo", "-format="),
        ("serfling members --fo", "--format="),
        ("serfling members -format = j", "json"),
        ("serfling members -format =", "text json"),
        ("serfling members -format ''", "text json"),
        ("serfling event -co", "-coalesce=false"),
        ("serfling event -coalesce = f", "false"),
        ("serfling event deploy -co", ""),
        ("serfling event -- -co", ""),
        (
            "serfling event -rpc-addr = 127.0.0.1 : 7373 -co",
            "-coalesce=false",
        ),
        ("serfling event -coalesce = false -co", "-coalesce=false"),
        ("serfling keys -list -us", "-use="),
        ("serfling agent -tag = role = web -nod", "-node="),
        ("serf agent -check -config-f", "-config-file="),
        ("serfling completions z", "zsh"),
        ("serfling bogus -n", ""),
        ("serfling members -v", ""),
        ("serfling rtt ''", "n1"),
        ("serfling query -no-ack -node = n", "n1"),
        ("serfling query -rpc-addr = 127.0.0.1 : 1 -node = n", ""),
        ("serfling force-leave n", ""),
    ] {
        let script = format!(
            "source share/bash-completion/completions/serfling
             compopt() {{ :; }}
             COMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); _serfling; echo \"${{COMPREPLY[*]}}\""
        );
        check(words, &replies.to_owned(), || {
            let got = shell(agent.rpc_port, folder.path(), &["bash", "-c", &script]);
            got.trim_end().to_owned()
        });
    }
}

#[test]
#[ignore = "needs fish"]
fn fish_completes_the_same() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let folder = installed();
    std::fs::write(folder.path().join("a-file"), "").unwrap();
    for (line, replies) in [
        ("serfling mem", &["members"][..]),
        ("serfling help ev", &["event"]),
        ("serfling members -d", &["-detailed"]),
        ("serfling members -f", &["-format="]),
        (
            "serfling members -format=",
            &["-format=json", "-format=text"],
        ),
        ("serfling members -format ", &["json", "text"]),
        ("serfling event -c", &["-coalesce=false"]),
        ("serfling agent -log-level d", &["debug"]),
        ("serfling agent -config-file a-", &["a-file"]),
        ("serf rtt ", &["n1"]),
    ] {
        let script =
            format!("source share/fish/vendor_completions.d/serfling.fish; complete -C '{line}'");
        let replies: Vec<_> = replies.iter().copied().map(str::to_owned).collect();
        check(line, &replies, || {
            let printed = shell(agent.rpc_port, folder.path(), &["fish", "-c", &script]);
            let words = printed.lines().filter_map(|line| line.split('\t').next());
            words.map(str::to_owned).collect()
        });
    }
}

#[test]
#[ignore = "needs zsh"]
fn zsh_completes_the_same() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let folder = installed();
    // zsh's completion functions run only on a terminal, so they are stubbed.
    let system = "compdef() { :; }; compset() { :; }; _files() { echo files; }; _describe() { print -r -- $whole / $begun; }";
    for (words, shown) in [
        ("serfling mem", "members:List the members of the cluster /"),
        ("serfling members -format=j", "-format=json: /"),
        ("serfling members -fo", "/ -format=:Output format"),
        ("serfling agent -config-file=", "files"),
        ("serfling rtt ''", "n1:alive /"),
    ] {
        let script = format!(
            "{system}; source share/zsh/site-functions/_serfling; words=({words}); CURRENT=$#words; _serfling"
        );
        check(words, &shown.to_owned(), || {
            let printed = shell(agent.rpc_port, folder.path(), &["zsh", "-fc", &script]);
            printed.trim().to_owned()
        });
    }
}

#[test]
#[ignore = "needs groff"]
fn man_pages_cover_all_flags_and_options() {
    let folder = installed();
    let path = |name: &str| folder.path().join("share/man/man1").join(name);
    let page = |name: &str| std::fs::read_to_string(path(name)).unwrap();
    for command in serfling::cli::commands() {
        let name = format!("serfling-{}.1", command.name);
        let page = page(&name);
        for flag in command.all_flags() {
            let syntax = flag.syntax().replace('-', "\\-");
            assert!(page.contains(&format!(".B {syntax}\n")), "{name}: {syntax}");
        }
        let examples = ".SH EXAMPLES\n.TP\n.B serfling ";
        assert!(page.contains(examples) && !page.contains("{program}"));
    }
    let of_agent = page("serfling-agent.1");
    for section in ["SIGNALS", "EXIT STATUS", "ENVIRONMENT", "FILES", "EXAMPLES"] {
        let head = format!("\n.SH {section}\n.TP\n.B ");
        assert!(of_agent.contains(&head), "{section}");
    }
    let keys = serfling::agent::config::KEY_GROUPS.iter();
    for key in keys.flat_map(|group| group.keys) {
        let head = format!("\n.TP\n.B {}\n", key.path);
        assert!(of_agent.contains(&head), "{}", key.path);
    }
    let groff = needs::program("groff");
    for file in std::fs::read_dir(path("")).unwrap() {
        let mut groff = Command::new(&groff);
        groff.args(["-man", "-ww", "-Tutf8", "-z"]);
        let output = groff.arg(file.unwrap().path()).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    }
}
