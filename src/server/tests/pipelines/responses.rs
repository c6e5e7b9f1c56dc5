//! Splits what a client receives into responses, and matches them with its commands.

use std::collections::{BTreeSet, VecDeque};

use httparse::Status;

use crate::server::connections::Service;
use crate::util::msgpack::frame::FrameScanner;

/// The response that a command must get.
#[derive(Debug, Clone)]
pub(super) struct Expected {
    pub(super) command: String,
    /// The RPC sequence number, the HTTP status or the DNS message ID.
    pub(super) code: u64,
}

pub(super) struct ResponseChecker {
    service: Service,
    missing: VecDeque<Expected>,
    received: Vec<u8>,
    /// How much of `received` has been matched with commands.
    checked_len: usize,
    /// The sequence numbers under which RPC records may arrive.
    subscriptions: BTreeSet<u64>,
    /// Whether all further output consists of server-sent events.
    is_event_stream: bool,
}

impl ResponseChecker {
    pub(super) fn new(service: Service, expected: &[Expected]) -> Self {
        Self {
            service,
            missing: expected.to_vec().into(),
            received: Vec::new(),
            checked_len: 0,
            subscriptions: BTreeSet::new(),
            is_event_stream: false,
        }
    }

    pub(super) fn receive(&mut self, bytes: &[u8]) {
        self.received.extend_from_slice(bytes);
    }

    pub(super) fn missing_count(&self) -> usize {
        self.missing.len()
    }

    pub(super) fn has_received(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.received).contains(text)
    }

    #[track_caller]
    pub(super) fn assert_complete(&self) {
        if let Some(expected) = self.missing.front() {
            panic!("no response to {expected:?}");
        }
        assert_eq!(self.checked_len, self.received.len(), "surplus output");
    }

    /// Checks the messages that have been completed since the last call. Returns how many of them
    /// were responses.
    pub(super) fn check_received(&mut self) -> usize {
        let missing_count = self.missing.len();
        while self.checked_len < self.received.len() {
            let message_len = match self.service {
                Service::Rpc => self.check_rpc_message(),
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

    /// Returns the length of the next response or record, or `None` if it is incomplete.
    fn check_rpc_message(&mut self) -> Option<usize> {
        let input = &self.received[self.checked_len..];
        let mut len = frame_len(input)?;
        let header = rmpv::decode::read_value(&mut &input[..len]).unwrap();
        let seq = header["Seq"].as_u64().expect("a body in place of a header");
        if self.subscriptions.contains(&seq) {
            return Some(len + frame_len(&input[len..])?);
        }

        let command = &self.missing.front().expect("a surplus response").command;
        if command != "join" {
            assert_eq!(header["Error"].as_str(), Some(""), "{command}");
        }
        match command.as_str() {
            "join" | "members" | "members-filtered" | "stats" => len += frame_len(&input[len..])?,
            "query" | "stream" => {
                self.subscriptions.insert(seq);
            }
            _ => {}
        }
        self.match_response(seq);
        Some(len)
    }

    /// Likewise for an HTTP response. An event stream counts as a response once it has begun.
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

fn frame_len(input: &[u8]) -> Option<usize> {
    FrameScanner::new(1 << 20).scan(input).unwrap()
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
