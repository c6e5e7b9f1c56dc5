//! Tests that a flood reuses the heap. The memory budget counts only what is allocated, so its own
//! tests do not see the holes in between.

use std::io::Write;
use std::thread;
use std::time::{Duration, Instant};

use crate::common::agent::{Agent, AgentKind};
use crate::common::raw::{encode_command, str_field};
use crate::server::event_body;

#[test]
fn client_that_waits_for_the_rate_limit_does_not_fragment_the_heap() {
    const EVENT_COUNT: usize = 8_000;
    // A fixed rate turns flow control off, so the client waits for half of the history per second.
    let config = r#"{"broadcast_rate": 8000000, "event_history_bytes": 1048576, "user_event_size_limit": 2048}"#;
    // The payloads alone take this long at that rate, after its burst.
    const DURATION_AT_LIMIT: Duration = Duration::from_secs(15);
    let args = ["-log-level=err", "-memory-budget=32M"];
    let agent = Agent::start_with_config(AgentKind::Serfling, &args, Some(config));
    let _peer = Agent::join(AgentKind::Serfling, &agent, "peer");
    let mut client = agent.raw_client();
    let mut writer = client.stream.try_clone().unwrap();
    let baseline_kib = agent.proc_status_kib("RssAnon");

    let command = encode_command("event", 1, event_body("e", vec![7; 1000]).as_ref());
    let started_at = Instant::now();
    let publisher = thread::spawn(move || writer.write_all(&command.repeat(EVENT_COUNT)).unwrap());
    let mut peak_kib = 0;
    for _ in 0..EVENT_COUNT / 100 {
        for _ in 0..100 {
            assert_eq!(str_field(&client.read().0, "Error"), "");
        }
        peak_kib = peak_kib.max(agent.proc_status_kib("RssAnon"));
    }
    publisher.join().unwrap();
    // A slow CPU stays below the limit by itself. Any faster client must have waited for it.
    let is_below_limit = started_at.elapsed() >= DURATION_AT_LIMIT;
    assert!(client.fetch_stat("gossip", "throttled_by_event_history") > 0 || is_below_limit);
    // The history, the index of duplicates and the queues need less than 3 MiB.
    let growth_kib = peak_kib.saturating_sub(baseline_kib);
    assert!(growth_kib < 7 * 1024, "{growth_kib} KiB");
}
