//! `agent -check` by root, for the configuration that the service `serfling` of systemd reads.
//!
//! The service runs as another user than root, may write to few places and gets copies of secret files. Only systemd knows all that
//! its unit and the drop-ins of this machine allow. So a copy of the unit runs the check in place of the agent, and this command
//! prints what that has said.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::arguments::{Arguments, Parsed};
use super::error::CommandError;
use super::output::{print, print_error};
use super::{CliError, Result};

/// Units in this folder are gone after a reboot. It exists while systemd runs.
const RUNTIME_UNITS: &str = "/run/systemd/system";
/// Set for the check that the service runs.
const MARK: &str = "SERFLING_CHECKED_AS_SERVICE";
/// What the copy does in another way than the service. An empty value removes the earlier ones.
const CHANGES: &str = "
Type=oneshot
Restart=no
ExecStartPre=
ExecStartPost=
ExecReload=
ExecStop=
ExecStopPost=
TimeoutStartSec=60s
";

/// Runs the check as the service would run the agent. `sources` says which configuration some arguments mean. `None` if there is no
/// service with this one, or this is it. If the service has other arguments, a line says so.
pub(super) fn check<S: PartialEq>(
    arguments: &Arguments,
    sources: impl Fn(&Arguments) -> S,
) -> Option<Result> {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root || std::env::var_os(MARK).is_some() || !Path::new(RUNTIME_UNITS).exists() {
        return None;
    }
    let unit = Command::new("systemctl")
        .args(["cat", "serfling.service"])
        .output()
        .ok()?;
    let unit = String::from_utf8(unit.stdout).ok()?;
    let start = unit.lines().rev().find_map(|line| {
        let start = line.strip_prefix("ExecStart=")?;
        (!start.is_empty()).then_some(start)
    })?;
    let (program, given) = start.split_once(" agent")?;
    let words: Vec<OsString> = given.split_whitespace().map(OsString::from).collect();
    let Ok(Parsed::Arguments(theirs)) = arguments.others(&words) else {
        return None;
    };
    if sources(&theirs) != sources(arguments) {
        print(&format!(
            "Checked as root. To check with the user and permissions of the serfling service, use its flags:{given}"
        ));
        return None;
    }
    let copy = Copy::new();
    let start = format!("ExecStart=\nExecStart={program} agent -check{given}\n");
    Some(copy.run(&format!("{}{CHANGES}{start}", settings_of(&unit))))
}

/// The lines of a unit's section `[Service]`, and of those in its drop-ins.
fn settings_of(unit: &str) -> String {
    let mut settings = String::from("[Service]\n");
    let mut is_inside = false;
    for line in unit.lines() {
        if line.starts_with('[') {
            is_inside = line == "[Service]";
        } else if is_inside && !line.starts_with('#') {
            settings.push_str(line);
            settings.push('\n');
        }
    }
    settings
}

/// A copy of the service's unit, which disappears with this value.
struct Copy {
    name: String,
    unit: PathBuf,
    /// What the check prints, and its errors.
    said: [PathBuf; 2],
}

impl Copy {
    fn new() -> Self {
        let name = format!("serfling-check-{}", std::process::id());
        Self {
            unit: Path::new(RUNTIME_UNITS).join(format!("{name}.service")),
            said: ["out", "errors"].map(|end| format!("/run/{name}.{end}").into()),
            name,
        }
    }

    fn run(&self, settings: &str) -> Result {
        let [out, errors] = &self.said;
        let unit = format!(
            "{settings}StandardOutput=file:{}\nStandardError=file:{}\nEnvironment={MARK}=1\n",
            out.display(),
            errors.display()
        );
        let started = fs::write(&self.unit, unit).and_then(|()| {
            Command::new("systemctl")
                .args(["start", &self.name])
                .output()
        });
        let started = started.map_err(CommandError::ServiceCheck)?;
        let [out, errors] = [out, errors].map(|path| fs::read_to_string(path).unwrap_or_default());
        let (out, errors) = (out.trim_end(), errors.trim_end());
        print("Checked with the user and permissions of the serfling service:");
        if !out.is_empty() {
            print(out);
        }
        if started.status.success() {
            return Ok(());
        }
        // Without a word from the check, systemd could not start it, nor can it start the agent.
        let reason = String::from_utf8_lossy(&started.stderr);
        print_error(if errors.is_empty() {
            reason.trim_end()
        } else {
            errors
        });
        Err(CliError::Said)
    }
}

impl Drop for Copy {
    fn drop(&mut self) {
        for path in self.said.iter().chain([&self.unit]) {
            let _ = fs::remove_file(path);
        }
        let _ = Command::new("systemctl").arg("daemon-reload").output();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_the_settings_of_unit_and_drop_ins() {
        let unit = "# /usr/lib/systemd/system/serfling.service\n[Unit]\nAfter=a\n\n[Service]\nUser=x\n# why\nType=notify\n\n\
                    [Install]\nWantedBy=b\n\n# /etc/systemd/system/serfling.service.d/override.conf\n[Service]\nUser=y\n";
        assert_eq!(
            settings_of(unit),
            "[Service]\nUser=x\nType=notify\n\nUser=y\n"
        );
    }
}
