//! Private mount namespaces, for tests that need a full, read-only or bind-mounted file system.
//! Requires root or unprivileged user namespaces.

use std::path::Path;
use std::process::Command;

use super::prerequisites;
use super::process::new_command;

/// The environment variable that marks the child process running inside the mount namespace.
const IN_NAMESPACE_ENV: &str = "SERFLING_TEST_OWN_MOUNTS";

/// Runs `test` in a private mount namespace, so that its mounts disappear on exit.
///
/// The test binary re-executes itself under `unshare` and selects only `test_name`, which must be
/// the full name of the calling test.
pub fn run_in_mount_namespace(test_name: &str, test: impl FnOnce()) {
    if std::env::var_os(IN_NAMESPACE_ENV).is_some() {
        test();
        return;
    }
    let output = prerequisites::command(prerequisites::unshare_prefix())
        .arg("--mount")
        .arg(std::env::current_exe().expect("the path of the test binary"))
        .args([test_name, "--exact", "--nocapture", "--include-ignored"])
        .env(IN_NAMESPACE_ENV, "1")
        .output()
        .expect("failed to re-run the test");
    let test_output = [output.stdout, output.stderr].concat();
    let test_output = String::from_utf8_lossy(&test_output);
    println!("{test_output}");
    assert!(
        output.status.success(),
        "the test failed in the mount namespace"
    );
    // The test harness also exits successfully if its filter matches nothing.
    assert!(
        test_output.contains("1 passed"),
        "no test has the name {test_name}"
    );
}

/// Mounts a tmpfs of the given size, which a test can fill to simulate a full disk.
pub fn mount_tmpfs(mount_point: &Path, size_kib: u32) {
    let options = format!("size={size_kib}k,mode=700");
    assert_succeeds(
        new_command("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(mount_point),
    );
}

/// Bind-mounts `file` over the existing file at `mount_point`.
pub fn bind_mount_file(file: &Path, mount_point: &Path) {
    assert_succeeds(new_command("mount").arg("--bind").args([file, mount_point]));
}

/// Makes a directory read-only until it is unmounted. Files that are already open for writing stay
/// writable.
pub fn make_read_only(dir: &Path) {
    assert_succeeds(new_command("mount").arg("--bind").args([dir, dir]));
    assert_succeeds(
        new_command("mount")
            .args(["-o", "remount,bind,ro"])
            .arg(dir),
    );
}

/// Removes the most recent mount on a directory.
pub fn unmount(dir: &Path) {
    assert_succeeds(new_command("umount").arg(dir));
}

/// Runs a command to completion, and panics with its output if it fails.
fn assert_succeeds(command: &mut Command) {
    let output = command.output().expect("failed to run the command");
    assert!(output.status.success(), "{command:?}: {output:?}");
}
