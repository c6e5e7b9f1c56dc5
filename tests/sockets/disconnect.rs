//! Checks that a client disconnect is not logged as an error, however the OS reports it. Windows reports most disconnects as a
//! reset (`WSAECONNRESET` from `WSARecv`), and the Serf agent does not log those either (`cmd/serf/command/agent/ipc.go`,
//! `handleClient`). Every OS reports a reset if a client closes with unread responses.

use std::cell::RefCell;
use std::io::Write;
use std::net::TcpStream;

use serfling::model::RpcFigures;
use serfling::node::Server;

use super::fleet::Fleet;
use super::{HANDSHAKE, listen, turn_until};

/// `{"Command": "stream", "Seq": 1} {"Type": "*"}`
const STREAM: &[u8] = b"\x82\xa7Command\xa6stream\xa3Seq\x01\x81\xa4Type\xa1*";
/// `{"Command": "monitor", "Seq": 2} {"LogLevel": "WARN"}`
const MONITOR: &[u8] = b"\x82\xa7Command\xa7monitor\xa3Seq\x02\x81\xa8LogLevel\xa4WARN";

thread_local! {
    /// The log lines of this thread, which excludes those of other tests.
    static LINES: RefCell<Vec<(log::Level, String)>> = const { RefCell::new(Vec::new()) };
}

struct Kept;

impl log::Log for Kept {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = (record.level(), record.args().to_string());
        LINES.with_borrow_mut(|lines| lines.push(line));
    }

    fn flush(&self) {}
}

#[test]
fn connection_reset_logs_no_error_and_frees_state() {
    log::set_logger(&Kept).unwrap();
    log::set_max_level(log::LevelFilter::Debug);
    let (mut server, address) = listen();
    let gauges = |server: &Server<Fleet>| server.node().sessions().gauges();

    let mut client = TcpStream::connect(address).unwrap();
    client
        .write_all(&[HANDSHAKE, STREAM, MONITOR].concat())
        .unwrap();
    turn_until(&mut server, "the client subscribes", |server| {
        gauges(server).monitors == 1
    });
    assert_eq!((gauges(&server).clients, gauges(&server).streams), (1, 1));
    // Closing with unread data makes the OS reset the connection.
    client.peek(&mut [0]).unwrap();
    drop(client);
    turn_until(&mut server, "nothing is left of the client", |server| {
        gauges(server) == RpcFigures::default()
    });

    let lines = LINES.take();
    let mut texts = lines.iter().map(|(_, line)| line);
    // Wine consumes the reset itself, so the application sees only an end of stream.
    assert!(
        texts.any(|line| line.contains("Connection closed")) || cfg!(windows),
        "the system reported no reset: {lines:?}"
    );
    let errors: Vec<_> = lines
        .iter()
        .filter(|(level, _)| *level <= log::Level::Warn)
        .collect();
    assert!(errors.is_empty(), "{errors:?}");
}
