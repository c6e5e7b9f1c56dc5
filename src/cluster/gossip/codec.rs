//! Encoding and decoding of memberlist's wire format. This module holds no cluster state.
//!
//! Nodes exchange the messages defined in `message` over UDP (`packet`) and TCP (`stream`). Both
//! transports wrap a message in the same optional layers, which `envelope` configures: a cluster
//! label, encryption and compression. `keyring` manages the encryption keys, and `extension`
//! defines the data that serfling adds to Serf's messages.

mod cipher;
pub(crate) mod encryption;
pub(crate) mod envelope;
pub(crate) mod extension;
pub(crate) mod keyring;
pub(crate) mod message;
pub(crate) mod packet;
pub(super) mod shared_message;
pub(crate) mod stream;
