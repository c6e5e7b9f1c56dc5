//! Tests of what a node keeps in its state directory when something goes wrong.

use std::os::unix::fs::symlink;

use serfling::{Node, StartErrorKind};

use crate::common::tempdir_in_memory;
use crate::node::{KEYS, config};

/// The node would otherwise run without encryption, or with a key that may have been retired.
#[test]
fn node_does_not_start_if_its_saved_keys_are_out_of_reach() {
    for target in ["unmounted/keys", "keyring.json", "/dev/null/keys"] {
        let dir = tempdir_in_memory();
        symlink(target, dir.path().join("keyring.json")).unwrap();
        let without_key = config("a").state_dir(dir.path());
        let with_key = without_key.clone().encryption_key(KEYS[0]);
        for config in [without_key, with_key] {
            let error = Node::new(config).expect_err(target);
            assert_eq!(error.kind(), StartErrorKind::State, "{error}");
        }
    }
}
