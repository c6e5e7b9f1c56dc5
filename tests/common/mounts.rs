//! Private mount namespaces. Requires root or unprivileged user namespaces.

use std::path::Path;
use std::process::Command;

use super::needs;

/// Set in the child process that runs inside the mount namespace.
const INSIDE: &str = "SERFLING_TEST_OWN_MOUNTS";

/// Re-runs the named test in a child process with its own mount namespace, so that its mounts disappear on exit.
pub fn with_own_mounts(name: &str, test: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        return test();
    }
    let output = needs::command(needs::unshare())
        .arg("--mount")
        .arg(std::env::current_exe().expect("this program"))
        .args([name, "--exact", "--nocapture", "--include-ignored"])
        .env(INSIDE, "1")
        .output()
        .expect("it runs");
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    println!("{said}");
    assert!(output.status.success(), "it failed inside");
    assert!(said.contains("1 passed"), "no test has the name {name}");
}

/// Mounts a tmpfs of `kib` KiB.
pub fn mount_disk(at: &Path, kib: u32) {
    let options = format!("size={kib}k,mode=700");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
        .arg(at));
}

/// Bind-mounts `file` over the existing file at `at`.
pub fn mount_file(file: &Path, at: &Path) {
    run(Command::new("mount").arg("--bind").args([file, at]));
}

/// Makes a directory read-only until it is unmounted. Files that are already open for writing stay writable.
pub fn make_read_only(folder: &Path) {
    run(Command::new("mount").arg("--bind").args([folder, folder]));
    run(Command::new("mount")
        .args(["-o", "remount,bind,ro"])
        .arg(folder));
}

/// Removes the most recent mount on a directory.
pub fn unmount(folder: &Path) {
    run(Command::new("umount").arg(folder));
}

fn run(command: &mut Command) {
    let output = command.output().expect("it can be run");
    assert!(output.status.success(), "{command:?}: {output:?}");
}
