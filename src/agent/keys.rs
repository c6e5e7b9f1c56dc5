//! Loads the encryption keyring at startup and reconciles it with `encrypt_key`.
//!
//! A cluster rotates its keys at runtime (`keys -rotate`) without changing the configuration, so `encrypt_key` only seeds
//! the keyring. The current keyring is saved in `keyring_file`, or else next to the snapshot. If the user later changes
//! `encrypt_key`, the new value takes effect, unless the cluster has already used and removed that key; the file keeps
//! fingerprints of removed keys for this purpose.
//!
//! Without `encrypt_key`, the `keyring_file` must exist, as in Serf: losing the file must not silently disable encryption.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use log::{info, warn};
use zeroize::Zeroizing;

use super::StartError;
use super::config::Config;
use crate::gossip::codec::keyring::{Key, Keyring};
use crate::node::files::{Access, regular_file, replace};
use crate::reactor::bind;

/// Returns the initial keyring, or `None` if encryption is off. Adds surprising outcomes to `warnings`.
pub(super) fn keyring(
    config: &Config,
    warnings: &mut Vec<String>,
) -> Result<Option<Keyring>, StartError> {
    let configured = config.encrypt_key.clone();
    let Some(path) = config.settings.keyring_path() else {
        warnings.extend(warning_if_unused(config));
        return Ok(configured.map(Keyring::new));
    };
    let ring = match (read(&path), configured) {
        (Ok(ring), None) => ring,
        (Ok(ring), Some(key)) => resume(ring, key, &path, warnings)?,
        (Err(error), Some(key)) if error.io_kind() == Some(io::ErrorKind::NotFound) => {
            return Ok(Some(Keyring::seeded(key)));
        }
        (Err(error), _) => return Err(error),
    };
    warnings.extend(regular_file::warning_if_public(&path));
    info!(
        "agent: Restored keyring with {} keys from {}",
        ring.keys().len(),
        path.display()
    );
    Ok(Some(ring))
}

/// Warns if there is a keyring next to the snapshot but `encrypt_key` is not set.
fn warning_if_unused(config: &Config) -> Option<String> {
    let path = config.settings.keyring_of_snapshot()?;
    path.exists().then(|| {
        format!(
            "gossip is not encrypted: the keys in {} are only used if encrypt_key is set; set it again or delete the file",
            path.display()
        )
    })
}

fn resume(
    ring: Keyring,
    key: Key,
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<Keyring, StartError> {
    let before = ring.keys().to_vec();
    let ring = ring
        .resume(key.clone())
        .map_err(|_| StartError::KeyNotInKeyring(path.to_owned()))?;
    let path = path.display();
    if !before.iter().all(|key| ring.keys().contains(key)) {
        warnings.push(format!(
            "encrypt_key has changed and replaces the keys in {path}; if the other members still use the old keys, set encrypt_key to a key that `serfling keys -list` shows on one of them"
        ));
    }
    if !ring.keys().contains(&key) {
        info!("agent: Ignoring encrypt_key because the cluster has rotated its keys");
    }
    Ok(ring)
}

/// Saves the keyring if `encrypt_key` has changed it. Otherwise, reverting `encrypt_key` would revive the old keys. Returns
/// the file's path, or `None` if it cannot be written.
pub(super) fn keep(config: &Config, ring: &Keyring) -> Option<PathBuf> {
    let path = config.settings.keyring_path()?;
    if config.encrypt_key.is_none() {
        return Some(path);
    }
    let text = Zeroizing::new(ring.to_json());
    if regular_file::read_to_string(&path).is_ok_and(|old| Zeroizing::new(old) == text) {
        return Some(path);
    }
    match replace(&path, text.as_bytes(), Access::Secret) {
        Ok(()) => Some(path),
        Err(error) => {
            let (path, words) = (path.display(), bind::words(&error));
            warn!(
                "agent: Cannot save key changes to {path}: {words}; the agent will revert to encrypt_key after a restart"
            );
            None
        }
    }
}

fn read(path: &Path) -> Result<Keyring, StartError> {
    let text = regular_file::read_to_string(path).map_err(|source| {
        let advice = match source.kind() {
            io::ErrorKind::NotFound => {
                "; create it as a JSON array, [\"KEY\"], with a key from `serfling keygen`"
                    .to_owned()
            }
            io::ErrorKind::PermissionDenied => {
                let command = command_to_own(path).unwrap_or_default();
                format!("; the agent's user needs read and write permission{command}")
            }
            _ => String::new(),
        };
        StartError::KeyringUnreadable {
            path: path.to_owned(),
            source,
            advice,
        }
    })?;
    let text = Zeroizing::new(text);
    Keyring::from_json(&text).map_err(|source| StartError::KeyringFile {
        path: path.to_owned(),
        source,
    })
}

/// Returns a `chown` command if this user owns the directory but not the file, as happens after running the agent as root.
fn command_to_own(path: &Path) -> Option<String> {
    let folder = path.parent()?;
    let is_ours =
        |path: &Path| Some(path.metadata().ok()?.uid() == rustix::process::geteuid().as_raw());
    (is_ours(folder)? && !is_ours(path)?).then(|| {
        let [folder, path] = [folder, path].map(regular_file::shell_word);
        format!(": sudo chown --reference={folder} {path}")
    })
}
