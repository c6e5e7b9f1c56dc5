//! Checks the paths that the agent owns: the files it writes and the Unix sockets it creates.
//!
//! These must be distinct from each other, from the configuration files and from the log; otherwise one overwrites another,
//! or the next start fails. Different paths can refer to the same file through links, so their [`Target`]s are compared.

use std::io;
use std::path::{Path, PathBuf};

use super::{OptionError, Report, Settings};
use crate::node::files::Target;
use crate::util::address::RpcAddr;

/// Describes the default keyring file in errors.
const KEYRING: &str = "the keyring next to snapshot_path";

impl Settings {
    /// Returns the keyring file, or `None` if encryption is off or there is nowhere to save keys.
    pub(in crate::agent) fn keyring_path(&self) -> Option<PathBuf> {
        let configured = self.text("keyring_file").map(PathBuf::from);
        configured.or_else(|| {
            self.text("encrypt_key")?;
            self.keyring_of_snapshot()
        })
    }

    /// Returns the default keyring file, used when `encrypt_key` is set and `keyring_file` is not.
    pub(in crate::agent) fn keyring_of_snapshot(&self) -> Option<PathBuf> {
        Some(format!("{}.keyring", self.text("snapshot_path")?).into())
    }

    /// Returns the owned paths with their option names.
    fn owned(&self) -> Vec<(&'static str, PathBuf)> {
        let file = |key| Some((key, self.text(key)?.into()));
        let socket = |key| match RpcAddr::parse(self.text(key)?) {
            Ok(RpcAddr::Unix(path)) => Some((key, path)),
            _ => None,
        };
        let keyring = || match self.text("keyring_file") {
            None => Some((KEYRING, self.keyring_path()?)),
            Some(path) => Some(("keyring_file", path.into())),
        };
        let all = [
            file("snapshot_path"),
            keyring(),
            file("tags_file"),
            file("rpc_addr_file"),
            socket("rpc_addr"),
            socket("http_addr"),
        ];
        all.into_iter().flatten().collect()
    }

    /// Returns the option that makes the agent own `file`, if any.
    pub(super) fn owner_of(&self, file: &Path) -> Option<&'static str> {
        let mut owned = self.owned().into_iter().peekable();
        owned.peek()?;
        let target = Target::of(file).ok()?;
        let found = owned.find(|(_, path)| Target::of(path).is_ok_and(|it| it == target));
        found.map(|(key, _)| key)
    }

    /// Checks that no owned path is a directory or refers to the same file as another.
    pub(super) fn check_owned(&self, report: &mut Report) {
        let log = Target::of_stream(io::stdout());
        let mut others: Vec<_> = log
            .map(|log| ("standard output", log))
            .into_iter()
            .collect();
        for (key, path) in self.owned() {
            let text = path.as_os_str().as_encoded_bytes();
            if text.ends_with(b"/") || text.ends_with(b"/.") {
                report.refuse(key, OptionError::IsDirectory(path));
                continue;
            }
            // An unresolvable path is reported later, when it is opened.
            let Ok(target) = Target::of(&path) else {
                continue;
            };
            if let Some((other, _)) = others.iter().find(|(_, other)| *other == target) {
                report.refuse(key, OptionError::SameFile(other));
            }
            others.push((key, target));
        }
    }
}
