//! Refuses to send an event, a query or a request again for the same `Idempotency-Key`.
//!
//! If a reused connection breaks before the response, a browser silently repeats the HTTP request
//! on another one. The page can neither prevent nor notice that, so a handler would run twice.

use std::collections::VecDeque;

use super::request::NameValuePairs;
use super::response::{Response, bad_request};

/// A repetition follows closely, so a few keys suffice.
const KEYS_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 64;
const HEADER_NAME: &str = "idempotency-key";

/// The keys of the latest sends that succeeded, oldest first.
#[derive(Debug, Default)]
pub(super) struct UsedKeys(VecDeque<String>);

impl UsedKeys {
    /// Fails with the error response if the request's key is invalid, or has been used.
    pub(super) fn check(&self, headers: &NameValuePairs) -> Result<(), Response> {
        let Some(key) = headers.get(HEADER_NAME) else {
            return Ok(());
        };
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            let message = format!("Idempotency-Key must have 1 to {KEY_BYTES_MAX} bytes");
            return Err(bad_request(message));
        }
        if self.0.iter().any(|used| used == key) {
            let message = "already sent with this Idempotency-Key; use a new key to send again";
            return Err(Response::error("422 Unprocessable Content", message));
        }
        Ok(())
    }

    /// Remembers the key of a request that has passed [`check`](Self::check), and has been sent.
    pub(super) fn insert(&mut self, headers: &NameValuePairs) {
        let Some(key) = headers.get(HEADER_NAME) else {
            return;
        };
        if self.0.len() == KEYS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(key.to_owned());
    }
}
