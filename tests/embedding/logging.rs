//! Tests of what an embedded node writes to the application's log.

use std::cell::RefCell;
use std::task::Waker;
use std::time::{Duration, Instant};

use log::Level;
use serfling::Config;
use serfling::test::Network;
use serfling::transport::{Endpoint, NetworkEvent};

thread_local! {
    /// Keeping the records per thread excludes those of concurrent tests.
    static RECORDS: RefCell<Option<Vec<(Level, String)>>> = const { RefCell::new(None) };
}

struct CapturingLogger;

impl log::Log for CapturingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        RECORDS.with_borrow(Option::is_some)
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = (record.level(), record.args().to_string());
        RECORDS
            .with_borrow_mut(|records| records.iter_mut().for_each(|all| all.push(line.clone())));
    }

    fn flush(&self) {}
}

/// Returns the records that `run` logs on this thread.
fn capture(run: impl FnOnce()) -> Vec<(Level, String)> {
    let _ = log::set_logger(&CapturingLogger);
    log::set_max_level(log::LevelFilter::Debug);
    RECORDS.set(Some(Vec::new()));
    run();
    RECORDS.take().unwrap()
}

#[test]
fn healthy_node_logs_messages_escaped_and_at_level_debug() {
    let network = Network::new(1);
    let start = |name| network.start(Config::new(name).seeds(["a"])).unwrap();
    let [(a, _), (_b, _events)] = ["a", "b"].map(start);
    network.run_for(Duration::from_secs(60));
    let records = capture(|| {
        network.block_on(async {
            a.broadcast("x\n\t[ERROR] forged\x1b[2J", "").await.unwrap();
            a.query("q\r\n").await.unwrap();
            a.set_tag("version", "2").await.unwrap();
        });
        network.run_for(Duration::from_secs(60));
    });
    assert!(records.iter().any(|(_, text)| text.contains("forged")));
    for (level, text) in records {
        assert!(
            level == Level::Debug && !text.contains(['\n', '\r', '\x1b']),
            "{level} {text:?}"
        );
    }
}

#[test]
fn junk_packets_do_not_flood_log() {
    let (now, from) = (Instant::now(), ([10, 0, 0, 2], 7946).into());
    let config = Config::new("a").advertise(([10, 0, 0, 1], 7946).into());
    let (_node, _, mut endpoint) = Endpoint::new(now, config, Waker::noop().clone()).unwrap();
    let records = capture(|| {
        for _ in 0..500 {
            let payload = b"\x00junk";
            endpoint.handle_network(now, NetworkEvent::Packet { from, payload });
        }
    });
    let count = records
        .iter()
        .filter(|(level, _)| *level <= Level::Info)
        .count();
    assert!((1..20).contains(&count), "{records:?}");
}
