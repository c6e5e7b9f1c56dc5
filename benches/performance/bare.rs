//! A bare mio server that responds to each request with a constant body: the upper bound for any RPC server.
//!
//! It parses nothing. It is told the length of the requests and the offset of their `Seq`, which it echoes.

use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use serfling::bench::RequestTemplate;

/// A response header up to its `Seq`.
const HEADER: &[u8] = b"\x82\xa5Error\xa0\xa3Seq";
/// Length of a body's head (bin 32).
const BODY_HEAD_BYTES: usize = 5;
const READ_BYTES: usize = 64 * 1024;

struct Client {
    stream: TcpStream,
    greeted: bool,
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    sent: usize,
}

/// The layout of requests, and the constant response body.
struct Requests {
    /// The length of a request, and the offset of its `Seq`.
    request: (usize, usize),
    body: Vec<u8>,
}

/// The arguments after `--serve-bare PORT` for a server with these requests and bodies of this length.
pub(crate) fn arguments(request: &RequestTemplate, body_bytes: usize) -> Vec<String> {
    [request.bytes.len(), request.seq_offset, body_bytes]
        .map(|number| number.to_string())
        .to_vec()
}

/// Serves until it is killed. The arguments are `PORT REQUEST-BYTES SEQ-AT BODY-BYTES`.
pub(crate) fn serve(arguments: &[String]) {
    let numbers: Vec<usize> = arguments.iter().map(|text| text.parse().unwrap()).collect();
    let [port, request_bytes, seq_at, body_bytes] = numbers[..] else {
        panic!("usage: --serve-bare PORT REQUEST-BYTES SEQ-AT BODY-BYTES");
    };
    let mut body = vec![0; body_bytes];
    if let Some(head) = body.first_chunk_mut::<BODY_HEAD_BYTES>() {
        let length = (body_bytes - BODY_HEAD_BYTES) as u32;
        head[0] = 0xc6;
        head[1..].copy_from_slice(&length.to_be_bytes());
    }
    let requests = Requests {
        request: (request_bytes, seq_at),
        body,
    };
    let mut poll = Poll::new().unwrap();
    let mut events = Events::with_capacity(256);
    let mut listener = TcpListener::bind(([127, 0, 0, 1], port as u16).into()).unwrap();
    poll.registry()
        .register(&mut listener, Token(0), Interest::READABLE)
        .unwrap();
    let mut clients: HashMap<Token, Client> = HashMap::new();
    let mut next = 1;
    let mut buffer = vec![0; READ_BYTES];
    loop {
        poll.poll(&mut events, None).unwrap();
        for event in &events {
            if event.token() != Token(0) {
                let gone = clients
                    .get_mut(&event.token())
                    .is_some_and(|client| !client.transfer(&requests, &mut buffer));
                if gone {
                    clients.remove(&event.token());
                }
                continue;
            }
            while let Ok((mut stream, _)) = listener.accept() {
                stream.set_nodelay(true).unwrap();
                let interest = Interest::READABLE | Interest::WRITABLE;
                poll.registry()
                    .register(&mut stream, Token(next), interest)
                    .unwrap();
                let client = Client {
                    stream,
                    greeted: false,
                    inbox: Vec::new(),
                    outbox: Vec::new(),
                    sent: 0,
                };
                clients.insert(Token(next), client);
                next += 1;
            }
        }
    }
}

impl Client {
    /// Reads and writes as much as possible. Returns `false` if the connection is closed.
    fn transfer(&mut self, requests: &Requests, buffer: &mut [u8]) -> bool {
        loop {
            match self.stream.read(buffer) {
                Ok(0) => return false,
                Ok(count) => {
                    self.inbox.extend_from_slice(&buffer[..count]);
                    self.respond(requests);
                    // A read that does not fill the buffer has emptied the socket.
                    if count < buffer.len() {
                        break;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => return false,
            }
        }
        while self.sent < self.outbox.len() {
            match self.stream.write(&self.outbox[self.sent..]) {
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return true,
                Err(_) => return false,
            }
        }
        self.outbox.clear();
        self.sent = 0;
        true
    }

    fn respond(&mut self, requests: &Requests) {
        if !self.greeted {
            // The handshake has `Seq` 0, and arrives alone.
            self.greeted = true;
            self.inbox.clear();
            self.outbox.extend_from_slice(HEADER);
            self.outbox.push(0);
            return;
        }
        let mut used = 0;
        let (length, seq_at) = requests.request;
        while let Some(request) = self.inbox.get(used..used + length) {
            self.outbox.extend_from_slice(HEADER);
            self.outbox.push(0xce);
            self.outbox.extend_from_slice(&request[seq_at..seq_at + 4]);
            self.outbox.extend_from_slice(&requests.body);
            used += length;
        }
        self.inbox.drain(..used);
    }
}
