//! A minimal mio server that responds to each command with a constant body. Its throughput is the
//! upper bound for any RPC server.
//!
//! The server does not parse MessagePack. All commands have the same length and hold their sequence
//! number (`Seq`) at the same offset. The command line supplies both values, so the server only
//! copies the sequence number into each response.

use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::ops::ControlFlow;

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use serfling::internal::tools::bench::CommandTemplate;

/// The encoding of a successful response header, up to the value of its `Seq` field.
const RESPONSE_HEADER_PREFIX: &[u8] = b"\x82\xa5Error\xa0\xa3Seq";
const BIN32_MARKER: u8 = 0xc6;
const UINT32_MARKER: u8 = 0xce;
/// Length of the marker and the length field of a MessagePack bin 32 value, which is how the body
/// is encoded.
const BIN32_HEADER_BYTES: usize = 5;
const LISTENER_TOKEN: Token = Token(0);
const READ_BUFFER_BYTES: usize = 64 * 1024;

struct Connection {
    stream: TcpStream,
    is_handshake_done: bool,
    /// Received bytes that do not yet form a complete command.
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    /// Number of bytes at the start of `outbox` that have already been written.
    sent_len: usize,
}

/// The layout of commands, and the constant response body.
struct MessageLayout {
    command_len: usize,
    /// Offset of the four bytes of the sequence number within a command.
    seq_offset: usize,
    body: Vec<u8>,
}

/// Returns the arguments that follow `--serve-bare PORT`, for a server that expects `request` and
/// responds with a body of `body_bytes` bytes.
pub(crate) fn server_args(command: &CommandTemplate, body_bytes: usize) -> Vec<String> {
    [command.bytes.len(), command.seq_offset, body_bytes]
        .map(|number| number.to_string())
        .to_vec()
}

/// Runs the server until the process is killed. The arguments are
/// `PORT COMMAND-BYTES SEQ-OFFSET BODY-BYTES`.
pub(crate) fn serve(args: &[String]) {
    let parsed_args: Vec<usize> = args.iter().map(|arg| arg.parse().unwrap()).collect();
    let [port, command_len, seq_offset, body_bytes] = parsed_args[..] else {
        panic!("usage: --serve-bare PORT COMMAND-BYTES SEQ-OFFSET BODY-BYTES");
    };
    let mut body = vec![0; body_bytes];
    // Make the body a valid MessagePack binary value, so that the client can skip it.
    if let Some(header) = body.first_chunk_mut::<BIN32_HEADER_BYTES>() {
        let content_len = (body_bytes - BIN32_HEADER_BYTES) as u32;
        header[0] = BIN32_MARKER;
        header[1..].copy_from_slice(&content_len.to_be_bytes());
    }
    let layout = MessageLayout {
        command_len,
        seq_offset,
        body,
    };
    let mut poll = Poll::new().unwrap();
    let mut events = Events::with_capacity(256);
    let mut listener = TcpListener::bind(([127, 0, 0, 1], port as u16).into()).unwrap();
    poll.registry()
        .register(&mut listener, LISTENER_TOKEN, Interest::READABLE)
        .unwrap();
    let mut connections: HashMap<Token, Connection> = HashMap::new();
    let mut next_token = 1;
    let mut read_buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        poll.poll(&mut events, None).unwrap();
        for event in &events {
            if event.token() != LISTENER_TOKEN {
                if let Some(connection) = connections.get_mut(&event.token())
                    && connection
                        .handle_ready(&layout, &mut read_buffer)
                        .is_break()
                {
                    connections.remove(&event.token());
                }
                continue;
            }
            while let Ok((mut stream, _)) = listener.accept() {
                stream.set_nodelay(true).unwrap();
                let interest = Interest::READABLE | Interest::WRITABLE;
                poll.registry()
                    .register(&mut stream, Token(next_token), interest)
                    .unwrap();
                let connection = Connection {
                    stream,
                    is_handshake_done: false,
                    inbox: Vec::new(),
                    outbox: Vec::new(),
                    sent_len: 0,
                };
                connections.insert(Token(next_token), connection);
                next_token += 1;
            }
        }
    }
}

impl Connection {
    /// Reads and writes as much as possible. Returns `Break` if the connection is closed.
    fn handle_ready(&mut self, layout: &MessageLayout, read_buffer: &mut [u8]) -> ControlFlow<()> {
        loop {
            match self.stream.read(read_buffer) {
                Ok(0) => return ControlFlow::Break(()),
                Ok(len) => {
                    self.inbox.extend_from_slice(&read_buffer[..len]);
                    self.queue_responses(layout);
                    // A read that does not fill the buffer has emptied the socket.
                    if len < read_buffer.len() {
                        break;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(_) => return ControlFlow::Break(()),
            }
        }
        while self.sent_len < self.outbox.len() {
            match self.stream.write(&self.outbox[self.sent_len..]) {
                Ok(len) => self.sent_len += len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return ControlFlow::Continue(());
                }
                Err(_) => return ControlFlow::Break(()),
            }
        }
        self.outbox.clear();
        self.sent_len = 0;
        ControlFlow::Continue(())
    }

    /// Queues a response for each complete command in the inbox.
    fn queue_responses(&mut self, layout: &MessageLayout) {
        if !self.is_handshake_done {
            // The first command is the handshake. Its sequence number is 0, and the client sends
            // nothing else until it has the response.
            self.is_handshake_done = true;
            self.inbox.clear();
            self.outbox.extend_from_slice(RESPONSE_HEADER_PREFIX);
            self.outbox.push(0);
            return;
        }
        let mut consumed_len = 0;
        let command_len = layout.command_len;
        let seq_offset = layout.seq_offset;
        while let Some(command) = self.inbox.get(consumed_len..consumed_len + command_len) {
            self.outbox.extend_from_slice(RESPONSE_HEADER_PREFIX);
            self.outbox.push(UINT32_MARKER);
            self.outbox
                .extend_from_slice(&command[seq_offset..seq_offset + size_of::<u32>()]);
            self.outbox.extend_from_slice(&layout.body);
            consumed_len += command_len;
        }
        self.inbox.drain(..consumed_len);
    }
}
