//! The paths that an agent has for itself: files that it writes, and Unix sockets that it creates.
//!
//! Each must differ from the others, from the configuration and from the log. Otherwise one destroys the other, or the next start
//! fails. Two spellings, links and hard links may lead to one file, so their [`Target`]s are compared.

use std::io;
use std::path::{Path, PathBuf};

use super::{Report, Settings};
use crate::node::files::Target;
use crate::util::address::RpcAddr;

/// The keyring that `encrypt_key` has without `keyring_file`.
const KEYRING: &str = "the keyring next to snapshot_path";

impl Settings {
    /// The file that keeps the keys; `None` if there are no keys, or no place for them.
    pub(in crate::agent) fn keyring_path(&self) -> Option<PathBuf> {
        let configured = self.text("keyring_file").map(PathBuf::from);
        configured.or_else(|| {
            self.text("encrypt_key")?;
            self.keyring_of_snapshot()
        })
    }

    /// The file that keeps the keys if there is an `encrypt_key` and no `keyring_file`.
    pub(in crate::agent) fn keyring_of_snapshot(&self) -> Option<PathBuf> {
        Some(format!("{}.keyring", self.text("snapshot_path")?).into())
    }

    /// The paths that these settings give to the agent, with their keys.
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

    /// The key that gives this file to the agent.
    pub(super) fn owner_of(&self, file: &Path) -> Option<&'static str> {
        let mut owned = self.owned().into_iter().peekable();
        owned.peek()?;
        let target = Target::of(file).ok()?;
        let found = owned.find(|(_, path)| Target::of(path).is_ok_and(|it| it == target));
        found.map(|(key, _)| key)
    }

    /// Checks that each path names a file, and one of its own.
    pub(super) fn check_owned(&self, report: &mut Report) {
        let log = Target::of_stream(io::stdout());
        let mut others: Vec<_> = log
            .map(|log| ("standard output", log))
            .into_iter()
            .collect();
        for (key, path) in self.owned() {
            let text = path.as_os_str().as_encoded_bytes();
            if text.ends_with(b"/") || text.ends_with(b"/.") {
                let path = path.display();
                report.refuse(key, format!("{path} is a directory; specify a file"));
                continue;
            }
            // A path that leads nowhere has an error of its own when it is used.
            let Ok(target) = Target::of(&path) else {
                continue;
            };
            if let Some((other, _)) = others.iter().find(|(_, other)| *other == target) {
                report.refuse(
                    key,
                    format!("{other} refers to the same file; use a different path"),
                );
            }
            others.push((key, target));
        }
    }
}
