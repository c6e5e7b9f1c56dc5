//! Typical scripts that start, stop and monitor an agent. Each must give the same result with Serf and with serfling.
//! `addresses.rs` covers containers without a default route and IPv6-only networks.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::common::agent::{Kind, free_port};
use crate::common::mounts::with_own_mounts;

/// The prelude of every script, with a function that waits for a condition with a timeout. `$AGENT` is an agent's command line,
/// and `$CLI` runs a client command.
const PRELUDE: &str = r#"
AGENT="$PROGRAM agent -node=n1 -bind=127.0.0.1:$GOSSIP -rpc-addr=127.0.0.1:$RPC"
CLI=$PROGRAM
export SERF_RPC_ADDR=127.0.0.1:$RPC
patiently() {
    tries=0
    until "$@" > /dev/null 2>&1; do
        tries=$((tries + 1))
        if [ $tries -gt 400 ]; then echo "gave up: $*"; kill $!; exit 9; fi
        sleep 0.05
    done
}
gone() { ! kill -0 "$1"; }
"#;

/// Runs a script in `folder` with the given implementation.
fn run(kind: Kind, folder: &Path, script: &str) -> Output {
    Command::new("sh")
        .args(["-c", &format!("{PRELUDE}{script}")])
        .current_dir(folder)
        .env("PROGRAM", kind.program())
        .env("GOSSIP", free_port().to_string())
        .env("RPC", free_port().to_string())
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

/// Number of attempts with the Serf agent. It installs signal handlers only shortly after it starts serving, abandons a leave
/// after three seconds, and may exit before sending its response to `leave`.
const TRIES_MAX: usize = 4;

/// Runs a script with both implementations. The script must succeed and print `expected`.
fn both(script: &str, expected: &str) {
    for (kind, tries) in [(Kind::Reference, TRIES_MAX), (Kind::Serfling, 1)] {
        let mut said = String::new();
        let is_right = (0..tries).any(|_| {
            let folder = tempfile::tempdir().unwrap();
            let output = run(kind, folder.path(), script);
            let log = std::fs::read_to_string(folder.path().join("log"));
            said = format!("{output:?}\n{}", log.unwrap_or_default());
            output.status.success() && output.stdout == expected.as_bytes()
        });
        assert!(is_right, "{kind:?}: {said}\ninstead of\n{expected}");
    }
}

#[test]
#[ignore = "needs serf"]
fn nohup_script_with_log_watcher_works() {
    both(
        r#"
nohup $AGENT > log 2> errors &
pid=$!
patiently grep -q '^==> Log data will now stream in as it occurs:$' log
# Match the exact line format, including indentation, as real log watchers do.
tail -n +1 -f log > heard &
listener=$!
$CLI event deploy v1 > /dev/null
patiently grep -E '^    [0-9]{4}/[0-9/]{5} [0-9:]{8} \[INFO\] agent: Received event: user-event: deploy$' heard
# The terminal closes, and the agent treats the SIGHUP as a reload request.
kill -HUP $pid
patiently grep -qx '==> Reloading configuration...' heard
grep -x '==> Caught signal: hangup' heard
kill -INT $pid
patiently grep -q 'shutdown complete$' heard
kill $listener
# On a busy machine Serf does not leave in time.
wait $pid
sed -n 's/^ *\(Node name\|Encrypted\|Snapshot\|Profile\): /\1: /p' log
cat errors
"#,
        "==> Caught signal: hangup\nNode name: 'n1'\nEncrypted: false\nSnapshot: false\nProfile: lan\n",
    );
}

#[test]
#[ignore = "needs serf"]
fn supervisor_that_treats_stderr_as_failure_works() {
    both(
        r#"
supervise() {
    "$@" 2>&1 > log | head -n 1 > failure
    if [ -s failure ]; then echo "failed: $(cat failure)"; else echo fine; fi
}
supervise $AGENT -log-level=debug -event-handler='user=exit 3' "" stray -node=n2 &
patiently $CLI event deploy v1
patiently grep -q "Error invoking script 'exit 3': exit status 3" log
$CLI leave > /dev/null
wait
"#,
        "fine\n",
    );
}

#[test]
#[ignore = "needs serf"]
fn init_script_with_pid_file_works() {
    both(
        r#"
start() {
    $AGENT > log 2>&1 &
    echo $! > pid
    patiently $CLI info
}
running() { [ -s pid ] && kill -0 "$(cat pid)" 2> /dev/null; }
stop() {
    kill -"$1" "$(cat pid)"
    wait "$(cat pid)"
    echo "$1: $?"
    patiently gone "$(cat pid)"
    rm pid
}
for signal in INT TERM; do
    start
    running && echo running
    stop $signal
    running || echo stopped
done
grep -c '^==> Gracefully shutting down agent...$' log
grep '^==> Caught signal' log
grep -o '\[WARN\] serf: Shutdown without a Leave$' log
"#,
        "running\nINT: 0\nstopped\nrunning\nTERM: 1\nstopped\n0\n==> Caught signal: terminated\n\
         [WARN] serf: Shutdown without a Leave\n",
    );
}

#[test]
#[ignore = "needs serf"]
fn unit_with_quoted_empty_variable_works() {
    both(
        r#"
EXTRA=
$AGENT "$EXTRA" -node=unseen > log 2> errors &
patiently $CLI info
$CLI members | cut -d ' ' -f 1
$CLI leave
wait $!
echo $?
cat errors
"#,
        "n1\nGraceful leave complete\n0\n",
    );
}

#[test]
#[ignore = "needs serf"]
fn startup_errors_go_to_stdout() {
    both(
        r#"
for flags in -snapshot=/nowhere/at/all -join=127.0.0.1:1 -encrypt=x -config-file=/nowhere; do
    $AGENT $flags > log 2> errors
    echo "$? $(grep -c '^==> ' errors) $(tail -n 5 log | grep -c '^==> ')" | sed 's/ [1-9]$/ some/'
    grep -c 'will now stream' log
done
exit 0
"#,
        "1 0 some\n0\n1 0 some\n0\n1 0 some\n0\n1 0 some\n0\n",
    );
}

#[test]
#[ignore = "needs grep, setpriv"]
fn packaged_service_keeps_secrets_private() {
    let dist = Path::new(env!("CARGO_MANIFEST_DIR")).join("dist");
    let unit = std::fs::read_to_string(dist.join("serfling.service")).unwrap();
    assert!(unit.contains("\nLoadCredential=secrets.json:/etc/serfling/secrets.json\n"));
    let mut lines = unit.lines();
    let start = lines.find_map(|line| line.strip_prefix("ExecStart="));
    // The directory must be accessible to all users, which `TMPDIR` may not be.
    let folder = tempfile::tempdir_in("/tmp").unwrap();
    let settings = folder.path().join("agent.json");
    std::fs::copy(dist.join("agent.json"), settings).unwrap();
    let secrets = std::fs::read_to_string(dist.join("secrets.json")).unwrap();
    let keys = secrets.replace(r#""rpc_auth": """#, r#""rpc_auth": "opensesame""#);
    assert_ne!(keys, secrets);
    std::fs::create_dir(folder.path().join("copies")).unwrap();
    std::fs::write(folder.path().join("copies/secrets.json"), keys).unwrap();
    std::fs::write(folder.path().join("secrets.json"), secrets).unwrap();
    let start = start
        .unwrap()
        .replace("/usr/bin/serfling", "$ORDINARY $PROGRAM")
        .replace("/etc/serfling", ".");
    // The service's user may not read the file, only systemd's copy.
    let script = format!(
        r#"
chmod 000 secrets.json
ORDINARY=$(id -u | grep -qx 0 && echo setpriv --bounding-set=-dac_override,-dac_read_search --inh-caps=-dac_override,-dac_read_search)
{start} -bind=127.0.0.1:$GOSSIP -rpc-addr=127.0.0.1:$RPC -snapshot=snapshot > refused
grep -o 'cannot read ./secrets.json: Permission denied' refused
export CREDENTIALS_DIRECTORY=$PWD/copies
{start} -bind=127.0.0.1:$GOSSIP -rpc-addr=127.0.0.1:$RPC -snapshot=snapshot > log &
patiently $CLI info -rpc-auth=opensesame
$CLI info 2>&1 | grep -o 'Authentication required'
# A reload cannot refresh the copy, and warns about world-readable secrets.
touch -d 2000-01-01 copies/secrets.json
chmod 755 .
echo '{{"rpc_auth": "opensesame"}}' > keys.json
chmod 644 keys.json
kill -HUP $!
patiently grep 'secrets.json has changed; restart the service to apply the change' log
patiently grep 'keys.json contains secrets and is world-readable; move them to secrets.json' log
kill $!
# A file written under a strict umask.
echo '{{}}' > cluster.json
chmod 000 cluster.json
{start} -bind=127.0.0.1:$GOSSIP -rpc-addr=127.0.0.1:$RPC -snapshot=snapshot > strict
grep -o 'run: chmod .*' strict
"#
    );
    let output = run(Kind::Serfling, folder.path(), &script);
    let said = String::from_utf8(output.stdout).unwrap();
    assert_eq!(
        said,
        "cannot read ./secrets.json: Permission denied\nAuthentication required\nrun: chmod a+r ./cluster.json\n"
    );
}

/// Runs the OpenWrt init script with `-check`, using stubs for procd's helpers.
const PROCD: &str = r#"
procd_open_instance() { :; }
procd_close_instance() { :; }
procd_set_param() { if [ "$1" = command ]; then shift; "$@" -check; fi; }
. "$SCRIPT"
PROGRAM=$SERFLING CONFIG_DIR=.
start_service
"#;

#[test]
fn openwrt_configuration_is_valid() {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("dist/openwrt/files");
    let packaged = std::fs::read_to_string(files.join("agent.json")).unwrap();
    let (rpc, gossip) = (free_port(), free_port());
    let addresses = format!("127.0.0.1:{rpc}\", \"bind\": \"127.0.0.1:{gossip}");
    let config = packaged.replace("127.0.0.1:7373", &addresses);
    let config = config.replace(":7353", &format!(":{}", free_port()));
    let config = config.replace("/etc/serfling/", "");
    assert!(!config.contains(":73"), "{config}");
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("agent.json"), config).unwrap();
    let output = Command::new("sh")
        .args(["-c", PROCD])
        .current_dir(folder.path())
        .env("SCRIPT", files.join("serfling.init"))
        .env("SERFLING", Kind::Serfling.program())
        .output()
        .unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    assert_eq!(said, "The configuration is valid\n");
}

#[test]
#[ignore = "needs namespaces"]
fn installed_files_are_root_writable_only_regardless_of_umask() {
    let name = "start_scripts::installed_files_are_root_writable_only_regardless_of_umask";
    with_own_mounts(name, || {
        // Private mounts keep the host unchanged. A world-writable unit from an earlier installation is already present.
        let script = r#"
            for folder in /usr/local /etc /var/lib /run; do mount -t tmpfs -o mode=755 tmpfs $folder; done
            umask 0
            mkdir -p "$CARGO_TARGET_DIR/release" /usr/local/lib/systemd/system
            echo > /usr/local/lib/systemd/system/serfling.service
            ln -s "$PROGRAM" "$CARGO_TARGET_DIR/release/serfling"
            dist/install > /dev/null
            grep -q /usr/local/bin/serfling /usr/local/lib/systemd/system/serfling.service
            find /usr/local /etc /var/lib ! -type l -perm /022 ! -path /usr/local/lib ! -path '/usr/local/lib/systemd*'
            stat -c %a /usr/local/lib/systemd/system/serfling.service
        "#;
        let folder = tempfile::tempdir().unwrap();
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .env("PROGRAM", Kind::Serfling.program())
            .env("CARGO_TARGET_DIR", folder.path())
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(said, "644\n");
    });
}
