//! Checks that a client disconnect is not logged as an error, however the OS reports it.
//!
//! Windows reports most disconnects as a reset (`WSAECONNRESET` from `WSARecv`), and the Serf agent
//! does not log those either (`cmd/serf/command/agent/ipc.go`, `handleClient`). The test provokes a
//! reset portably, by closing a client that has unread responses.

use std::cell::RefCell;
use std::io::Write;
use std::net::TcpStream;

use serfling::internal::model::RpcStats;
use serfling::internal::reactor::EventLoop;

use super::{HANDSHAKE, bind_server, turn_until};

/// `{"Command": "stream", "Seq": 1} {"Type": "*"}`
const STREAM_REQUEST: &[u8] = b"\x82\xa7Command\xa6stream\xa3Seq\x01\x81\xa4Type\xa1*";
/// `{"Command": "monitor", "Seq": 2} {"LogLevel": "WARN"}`
const MONITOR_REQUEST: &[u8] = b"\x82\xa7Command\xa7monitor\xa3Seq\x02\x81\xa8LogLevel\xa4WARN";

thread_local! {
    /// The lines logged on this thread. Keeping them per thread excludes those of concurrent tests.
    static CAPTURED_LINES: RefCell<Vec<(log::Level, String)>> = const { RefCell::new(Vec::new()) };
}

/// A logger that appends every record to `CAPTURED_LINES`.
struct CapturingLogger;

impl log::Log for CapturingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = (record.level(), record.args().to_string());
        CAPTURED_LINES.with_borrow_mut(|lines| lines.push(line));
    }

    fn flush(&self) {}
}

#[test]
fn connection_reset_logs_no_error_and_frees_state() {
    log::set_logger(&CapturingLogger).unwrap();
    log::set_max_level(log::LevelFilter::Debug);
    let (mut server, address) = bind_server();
    let rpc_stats = |server: &EventLoop| server.node().sessions().gauges();

    let mut client = TcpStream::connect(address).unwrap();
    client
        .write_all(&[HANDSHAKE, STREAM_REQUEST, MONITOR_REQUEST].concat())
        .unwrap();
    turn_until(&mut server, "the client subscribes", |server| {
        rpc_stats(server).monitors == 1
    });
    assert_eq!(
        (rpc_stats(&server).clients, rpc_stats(&server).streams),
        (1, 1)
    );
    // Wait for a response without consuming it. Closing with unread data makes the OS reset the
    // connection.
    client.peek(&mut [0]).unwrap();
    drop(client);
    turn_until(&mut server, "the client's state is freed", |server| {
        rpc_stats(server) == RpcStats::default()
    });

    let log_lines = CAPTURED_LINES.take();
    let mut messages = log_lines.iter().map(|(_, message)| message);
    // Make sure that the reset really happened. Only Linux is known to report one: Wine consumes
    // the reset itself, and the BSDs may discard the unread data and close normally.
    assert!(
        messages.any(|message| message.contains("Connection closed")) || !cfg!(target_os = "linux"),
        "the system reported no reset: {log_lines:?}"
    );
    let warnings_and_errors: Vec<_> = log_lines
        .iter()
        .filter(|(level, _)| *level <= log::Level::Warn)
        .collect();
    assert!(warnings_and_errors.is_empty(), "{warnings_and_errors:?}");
}
