//! Encoding and decoding of memberlist's wire format. This module holds no cluster state.
//!
//! A `packet` wraps `message`s in an `envelope`: label, `encryption`, checksum, compression and compound framing. A
//! `stream` uses the same envelope and is decoded incrementally. Both use the keys in the `keyring`, with one
//! `cipher` per key.

mod cipher;
pub(crate) mod encryption;
pub(crate) mod envelope;
pub(crate) mod extension;
pub(crate) mod keyring;
pub(crate) mod message;
pub(crate) mod packet;
pub(super) mod shared_message;
pub(crate) mod stream;
