//! Runs the scripts that `docs/handlers.md` prints.

use crate::common::process::new_command;

/// Runs `commands` in an empty directory, with the guide's script that contains `text` as the
/// function `handler`. Returns what they print.
fn run_with_handler(text: &str, commands: &str) -> String {
    let guide = include_str!("../../docs/handlers.md");
    let mut blocks = guide.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(text)).unwrap();
    let (_language, script) = block.split_once('\n').unwrap();
    let script = script.replace("/var/lib/serfling/", "");
    let dir = tempfile::tempdir().unwrap();
    let output = new_command("sh")
        .args(["-c", &format!("handler() (\n{script})\n{commands}")])
        .current_dir(&dir)
        .output()
        .unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn deployment_handler_has_its_tag_only_after_a_complete_deployment() {
    let commands = r#"
        serfling() { echo "$2 $3"; }
        systemctl() { echo "$*"; }
        echo 'echo install $1; [ $1 != missing ]' >install-shop
        chmod +x install-shop
        PATH=$PWD:$PATH
        for payload in v2 missing ../v2; do echo $payload | handler; echo "status $?"; done
    "#;
    let expected = "-delete version\ninstall v2\nrestart shop\n-set version=v2\nstatus 0\n\
        -delete version\ninstall missing\nstatus 1\n\
        the payload must be a version, such as v1.2.3\nstatus 1\n";
    assert_eq!(run_with_handler("install-shop", commands), expected);
}

#[test]
fn versioned_handler_ignores_an_older_value_and_fails_without_an_integer() {
    let commands = r#"
        for payload in '42 500' '9 100' '1.43 600' 'v44 700'; do
            echo $payload | handler >/dev/null
            echo "$? $(cat limit)"
        done
    "#;
    let expected = "0 42 500\n0 42 500\n1 42 500\n1 42 500\n";
    assert_eq!(run_with_handler("read -r version", commands), expected);
}
