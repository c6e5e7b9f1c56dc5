//! The bytes of memberlist's protocol: encodes and decodes them, and knows no cluster.
//!
//! A `packet` is an `envelope` of label, `encryption`, checksum, compression and compounds around `message`s. A `stream` has the same
//! envelope, and is decoded as it arrives. Both use the keys of the `keyring`, each with its `cipher`.

mod cipher;
pub(crate) mod encryption;
pub(crate) mod envelope;
pub(crate) mod extension;
pub(crate) mod keyring;
pub(crate) mod message;
pub(crate) mod packet;
pub(super) mod shared_message;
pub(crate) mod stream;
