//! Splits what a client receives into responses, and matches them with its commands.

use std::collections::VecDeque;

use httparse::Status;

use super::rpc_responses::RpcChecker;
use crate::server::connections::Service;

/// The response that a command must get.
#[derive(Debug, Clone, Default)]
pub(super) struct Expected {
    pub(super) command: String,
    /// The RPC sequence number, the HTTP status or the DNS message ID.
    pub(super) code: u64,
    /// The body of an RPC command.
    pub(super) body: serde_json::Value,
    /// Whether an RPC command may get an error.
    pub(super) may_fail: bool,
}

pub(super) struct ResponseChecker {
    service: Service,
    missing: VecDeque<Expected>,
    received: Vec<u8>,
    /// How much of `received` has been matched with commands.
    checked_len: usize,
    pub(super) rpc: RpcChecker,
    /// Whether all further output consists of server-sent events.
    is_event_stream: bool,
}

impl ResponseChecker {
    pub(super) fn new(service: Service, expected: &[Expected]) -> Self {
        let mut checker = Self {
            service,
            missing: VecDeque::new(),
            received: Vec::new(),
            checked_len: 0,
            rpc: RpcChecker::new(),
            is_event_stream: false,
        };
        for expected in expected {
            checker.expect(expected);
        }
        checker
    }

    pub(super) fn expect(&mut self, expected: &Expected) {
        if expected.command == "request" {
            self.rpc.open_requests.insert(expected.code);
        } else {
            self.missing.push_back(expected.clone());
        }
    }

    pub(super) const fn received_len(&self) -> usize {
        self.received.len()
    }

    pub(super) fn receive(&mut self, bytes: &[u8]) {
        self.received.extend_from_slice(bytes);
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.missing.is_empty()
            || !self.rpc.open_requests.is_empty()
            || self.rpc.awaits_body()
            || self.rpc.awaits_done()
    }

    pub(super) fn has_received(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.received).contains(text)
    }

    #[track_caller]
    pub(super) fn assert_complete(&self) {
        self.assert_ordered_responses_complete();
        assert!(
            self.rpc.open_requests.is_empty(),
            "no response to a request"
        );
        assert!(!self.rpc.awaits_done(), "a query has no `done`");
    }

    /// Leaves out the queries and requests that are in progress, which a half-close abandons.
    #[track_caller]
    pub(super) fn assert_ordered_responses_complete(&self) {
        if let Some(expected) = self.missing.front() {
            panic!("no response to {expected:?}");
        }
        self.assert_no_partial_message();
    }

    #[track_caller]
    pub(super) fn assert_no_partial_message(&self) {
        assert_eq!(self.checked_len, self.received.len(), "a partial message");
        assert!(!self.rpc.awaits_body(), "a header without its body");
    }

    /// Checks the messages that have been completed since the last call. Returns how many of them
    /// were responses.
    pub(super) fn check_received(&mut self) -> usize {
        let missing_count = self.missing.len();
        while self.checked_len < self.received.len() {
            let message_len = match self.service {
                Service::Rpc => {
                    let input = &self.received[self.checked_len..];
                    self.rpc.check_frame(input, &mut self.missing)
                }
                Service::Http | Service::Metrics => self.check_http_message(),
                Service::Dns => self.check_dns_message(),
            };
            let Some(message_len) = message_len else {
                break;
            };
            self.checked_len += message_len;
        }
        missing_count - self.missing.len()
    }

    fn match_response(&mut self, code: u64) {
        let expected = self.missing.pop_front().expect("a surplus response");
        // At the rate limit, HTTP rejects an event instead of waiting.
        let is_rate_limited = code == 429 && expected.command.starts_with("PUT /v1/event/");
        if !is_rate_limited {
            assert_eq!(code, expected.code, "{}", expected.command);
        }
    }

    /// Returns the length of the next HTTP response, or `None` if it is incomplete. An event stream
    /// counts as a response once it has begun.
    fn check_http_message(&mut self) -> Option<usize> {
        let input = &self.received[self.checked_len..];
        if self.is_event_stream {
            return Some(input.len());
        }
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        let Status::Complete(mut len) = response.parse(input).unwrap() else {
            return None;
        };
        for header in response.headers.iter() {
            let value = str::from_utf8(header.value).unwrap();
            match header.name {
                "Content-Length" => len += value.parse::<usize>().unwrap(),
                "Transfer-Encoding" => len += chunked_body_len(&input[len..])?,
                "Content-Type" => self.is_event_stream = value.starts_with("text/event-stream"),
                _ => {}
            }
        }
        if input.len() < len {
            return None;
        }
        self.match_response(response.code.unwrap().into());
        Some(len)
    }

    /// Likewise for a DNS response.
    fn check_dns_message(&mut self) -> Option<usize> {
        let input = &self.received[self.checked_len..];
        let len = 2 + usize::from(u16::from_be_bytes(*input.first_chunk()?));
        let id = simple_dns::Packet::parse(input.get(2..len)?).unwrap().id();
        self.match_response(id.into());
        Some(len)
    }
}

/// Returns the length of a chunked body, or `None` if its last chunk has not begun.
fn chunked_body_len(input: &[u8]) -> Option<usize> {
    let mut len = 0;
    loop {
        let status = httparse::parse_chunk_size(input.get(len..)?).unwrap();
        let Status::Complete((prefix_len, chunk_len)) = status else {
            return None;
        };
        len += prefix_len + chunk_len as usize + "\r\n".len();
        if chunk_len == 0 {
            return Some(len);
        }
    }
}
