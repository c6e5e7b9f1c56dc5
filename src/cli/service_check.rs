//! Runs `agent -check` in the environment of the `serfling` systemd service when root invokes it.
//!
//! A check that passes as root proves little, because the service runs as an unprivileged user, has few writable
//! paths and receives copies of secret files. Only systemd knows exactly what the unit and its drop-ins permit. This
//! module therefore starts a temporary copy of the unit that runs the check in place of the agent, and prints that
//! unit's output.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::arguments::{Arguments, ParseOutcome};
use super::error::CommandError;
use super::output::{print_error, print_line};
use super::{CliError, Result};

/// The directory for systemd units that do not survive a reboot. It exists only while systemd is running.
const RUNTIME_UNIT_DIR: &str = "/run/systemd/system";
/// An environment variable that is set in the temporary unit, so that the check running there does not start yet
/// another unit.
const RECURSION_GUARD_ENV: &str = "SERFLING_CHECKED_AS_SERVICE";
/// Settings that turn the service into a one-shot check. An empty assignment clears earlier values.
const UNIT_OVERRIDES: &str = "
Type=oneshot
Restart=no
ExecStartPre=
ExecStartPost=
ExecReload=
ExecStop=
ExecStopPost=
TimeoutStartSec=60s
";

/// Runs the check with the service's user and permissions.
///
/// `select_config` maps a command line to the configuration that it selects. It is used to confirm that the user is
/// checking the same configuration that the service runs with.
///
/// Returns `None` if the caller must run the check itself, which happens in these cases:
///
/// - The user is not root.
/// - systemd is not running, or has no such service.
/// - The service's `ExecStart` is not an `agent` command line that this binary can parse.
/// - This process already runs in the temporary unit.
/// - The service uses a different configuration. A note is printed in this case.
pub(super) fn run_as_service<S: PartialEq>(
    arguments: &Arguments,
    select_config: impl Fn(&Arguments) -> S,
) -> Option<Result> {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root
        || std::env::var_os(RECURSION_GUARD_ENV).is_some()
        || !Path::new(RUNTIME_UNIT_DIR).exists()
    {
        return None;
    }
    let systemctl_output = Command::new("systemctl")
        .args(["cat", "serfling.service"])
        .output()
        .ok()?;
    let unit_text = String::from_utf8(systemctl_output.stdout).ok()?;
    // Drop-ins come after the unit and override it, so the last non-empty `ExecStart` is the effective one.
    let exec_start = unit_text.lines().rev().find_map(|line| {
        let exec_start = line.strip_prefix("ExecStart=")?;
        (!exec_start.is_empty()).then_some(exec_start)
    })?;
    let (binary, service_flags) = exec_start.split_once(" agent")?;
    let args: Vec<OsString> = service_flags
        .split_whitespace()
        .map(OsString::from)
        .collect();
    let Ok(ParseOutcome::Arguments(service_arguments)) = arguments.reparse(&args) else {
        return None;
    };
    if select_config(&service_arguments) != select_config(arguments) {
        print_line(&format!(
            "Checked as root. To check with the user and permissions of the serfling service, use its flags:{service_flags}"
        ));
        return None;
    }
    let temporary_unit = TemporarySystemdUnit::new();
    let exec_start_override =
        format!("ExecStart=\nExecStart={binary} agent -check{service_flags}\n");
    Some(temporary_unit.run(&format!(
        "{}{UNIT_OVERRIDES}{exec_start_override}",
        merge_service_sections(&unit_text)
    )))
}

/// Merges the `[Service]` sections of a unit and its drop-ins, without comments.
fn merge_service_sections(unit: &str) -> String {
    let mut settings = String::from("[Service]\n");
    let mut in_service_section = false;
    for line in unit.lines() {
        if line.starts_with('[') {
            in_service_section = line == "[Service]";
        } else if in_service_section && !line.starts_with('#') {
            settings.push_str(line);
            settings.push('\n');
        }
    }
    settings
}

/// A temporary copy of the service's unit, removed on drop.
struct TemporarySystemdUnit {
    name: String,
    unit_path: PathBuf,
    /// Captures the check's standard output, which systemd would otherwise send to the journal.
    stdout_path: PathBuf,
    stderr_path: PathBuf,
}

impl TemporarySystemdUnit {
    /// Chooses the unit's name and file paths. No file is created until the unit is run.
    fn new() -> Self {
        let name = format!("serfling-check-{}", std::process::id());
        Self {
            unit_path: Path::new(RUNTIME_UNIT_DIR).join(format!("{name}.service")),
            stdout_path: format!("/run/{name}.stdout").into(),
            stderr_path: format!("/run/{name}.stderr").into(),
            name,
        }
    }

    /// Writes the unit file with `settings`, runs the unit to completion, and prints its output.
    fn run(&self, settings: &str) -> Result {
        let (stdout_path, stderr_path) = (&self.stdout_path, &self.stderr_path);
        let unit_text = format!(
            "{settings}StandardOutput=file:{}\nStandardError=file:{}\nEnvironment={RECURSION_GUARD_ENV}=1\n",
            stdout_path.display(),
            stderr_path.display()
        );
        let systemctl_output = fs::write(&self.unit_path, unit_text).and_then(|()| {
            Command::new("systemctl")
                .args(["start", &self.name])
                .output()
        });
        let systemctl_output = systemctl_output.map_err(CommandError::ServiceCheck)?;
        let [stdout, stderr] =
            [stdout_path, stderr_path].map(|path| fs::read_to_string(path).unwrap_or_default());
        let (stdout, stderr) = (stdout.trim_end(), stderr.trim_end());
        print_line("Checked with the user and permissions of the serfling service:");
        if !stdout.is_empty() {
            print_line(stdout);
        }
        if systemctl_output.status.success() {
            return Ok(());
        }
        // If the check printed no error, then systemd failed to start the unit and would also fail to start the
        // agent. Report systemd's error in that case.
        let systemctl_error = String::from_utf8_lossy(&systemctl_output.stderr);
        print_error(if stderr.is_empty() {
            systemctl_error.trim_end()
        } else {
            stderr
        });
        Err(CliError::AlreadyReported)
    }
}

impl Drop for TemporarySystemdUnit {
    fn drop(&mut self) {
        for path in [&self.stdout_path, &self.stderr_path, &self.unit_path] {
            let _ = fs::remove_file(path);
        }
        // Make systemd forget the deleted unit.
        let _ = Command::new("systemctl").arg("daemon-reload").output();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_section_merges_unit_and_drop_ins() {
        let unit = "# /usr/lib/systemd/system/serfling.service\n[Unit]\nAfter=a\n\n[Service]\nUser=x\n# why\nType=notify\n\n\
                    [Install]\nWantedBy=b\n\n# /etc/systemd/system/serfling.service.d/override.conf\n[Service]\nUser=y\n";
        assert_eq!(
            merge_service_sections(unit),
            "[Service]\nUser=x\nType=notify\n\nUser=y\n"
        );
    }
}
