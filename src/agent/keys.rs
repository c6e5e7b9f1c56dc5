//! Loads the encryption keyring at startup and reconciles it with the `encrypt_key` option.
//!
//! A cluster rotates its keys at runtime (`keys -rotate`) without changing the configuration, so `encrypt_key` only
//! initializes the keyring. The current keyring is saved in `keyring_file`, or else next to the snapshot. If the user
//! later changes `encrypt_key`, the new key takes effect, unless the cluster has already used and removed it. The
//! file keeps fingerprints of removed keys to recognize that case.
//!
//! If `keyring_file` is set without `encrypt_key`, the file must exist, as in Serf: losing the file must not
//! silently disable encryption.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use log::{info, warn};
use zeroize::Zeroizing;

use super::StartError;
use super::config::Config;
use crate::gossip::codec::keyring::{EncryptionKey, Keyring};
use crate::node::files::{FileAccess, regular_file, write_atomically};
use crate::util::os_error::os_error_message;

/// Returns the initial keyring, or `None` if encryption is off. Problems that do not prevent startup are appended to
/// `warnings`.
pub(super) fn load_keyring(
    config: &Config,
    warnings: &mut Vec<String>,
) -> Result<Option<Keyring>, StartError> {
    let configured_key = config.encrypt_key.clone();
    let Some(path) = config.settings.keyring_path() else {
        warnings.extend(unused_keyring_warning(config));
        return Ok(configured_key.map(Keyring::new));
    };
    let keyring = match (read_keyring(&path), configured_key) {
        (Ok(keyring), None) => keyring,
        (Ok(keyring), Some(key)) => reconcile_with_encrypt_key(keyring, key, &path, warnings)?,
        (Err(error), Some(key)) if error.io_kind() == Some(io::ErrorKind::NotFound) => {
            return Ok(Some(Keyring::from_configured_key(key)));
        }
        (Err(error), _) => return Err(error),
    };
    warnings.extend(regular_file::world_readable_warning(&path));
    info!(
        "agent: Restored keyring with {} keys from {}",
        keyring.keys().len(),
        path.display()
    );
    Ok(Some(keyring))
}

/// Returns a warning if a keyring was saved next to the snapshot but is unused, because `encrypt_key` is no longer
/// set.
fn unused_keyring_warning(config: &Config) -> Option<String> {
    let path = config.settings.default_keyring_path()?;
    path.exists().then(|| {
        format!(
            "gossip is not encrypted: the keys in {} are only used if encrypt_key is set; set it again or delete the file",
            path.display()
        )
    })
}

/// Combines the saved keyring with `configured_key`. Warns if that key has replaced the saved keys, and logs if it is
/// ignored because the cluster has rotated it out. Fails with `KeyNotInKeyring` if [`Keyring::reconcile`] rejects it.
fn reconcile_with_encrypt_key(
    saved_keyring: Keyring,
    configured_key: EncryptionKey,
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<Keyring, StartError> {
    let saved_keys = saved_keyring.keys().to_vec();
    let keyring = saved_keyring
        .reconcile(configured_key.clone())
        .map_err(|_| StartError::KeyNotInKeyring(path.to_owned()))?;
    let path = path.display();
    if !saved_keys.iter().all(|key| keyring.keys().contains(key)) {
        warnings.push(format!(
            "encrypt_key has changed and replaces the keys in {path}; if the other members still use the old keys, set encrypt_key to a key that `serfling keys -list` shows on one of them"
        ));
    }
    if !keyring.keys().contains(&configured_key) {
        info!("agent: Ignoring encrypt_key because the cluster has rotated its keys");
    }
    Ok(keyring)
}

/// Saves the keyring if `encrypt_key` has created or changed it. Otherwise the file would still hold the replaced
/// keys, and reverting `encrypt_key` would bring them back.
///
/// Returns the path to which later key changes should be saved, or `None` if there is no such path or it cannot be
/// written.
pub(super) fn prepare_keyring_file(config: &Config, keyring: &Keyring) -> Option<PathBuf> {
    let path = config.settings.keyring_path()?;
    if config.encrypt_key.is_none() {
        return Some(path);
    }
    let json = Zeroizing::new(keyring.to_json());
    if regular_file::read_to_string(&path)
        .is_ok_and(|saved_json| Zeroizing::new(saved_json) == json)
    {
        return Some(path);
    }
    match write_atomically(&path, json.as_bytes(), FileAccess::Secret) {
        Ok(()) => Some(path),
        Err(error) => {
            let (path, reason) = (path.display(), os_error_message(&error));
            warn!(
                "agent: Cannot save key changes to {path}: {reason}; the agent will revert to encrypt_key after a restart"
            );
            None
        }
    }
}

/// Reads and parses a keyring file. If the file is missing or access is denied, the error includes advice.
fn read_keyring(path: &Path) -> Result<Keyring, StartError> {
    let json = regular_file::read_to_string(path).map_err(|source| {
        let advice = match source.kind() {
            io::ErrorKind::NotFound => {
                "; create it as a JSON array, [\"KEY\"], with a key from `serfling keygen`"
                    .to_owned()
            }
            io::ErrorKind::PermissionDenied => {
                let chown_suffix = chown_advice(path).unwrap_or_default();
                format!("; the agent's user needs read and write permission{chown_suffix}")
            }
            _ => String::new(),
        };
        StartError::KeyringUnreadable {
            path: path.to_owned(),
            source,
            advice,
        }
    })?;
    let json = Zeroizing::new(json);
    Keyring::from_json(&json).map_err(|source| StartError::InvalidKeyringFile {
        path: path.to_owned(),
        source,
    })
}

/// Suggests a `chown` command if the current user owns the directory but not the file, which happens after running
/// the agent as root.
fn chown_advice(path: &Path) -> Option<String> {
    let dir = path.parent()?;
    let is_owned_by_user =
        |path: &Path| Some(path.metadata().ok()?.uid() == rustix::process::geteuid().as_raw());
    (is_owned_by_user(dir)? && !is_owned_by_user(path)?).then(|| {
        let [dir, path] = [dir, path].map(regular_file::shell_quote);
        format!(": sudo chown --reference={dir} {path}")
    })
}
