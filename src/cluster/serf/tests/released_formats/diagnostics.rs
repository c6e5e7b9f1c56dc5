//! Version 4 of the report that a node sends to `serfling why`.

use super::*;
use crate::cluster::gossip::diagnostics::observations::{self, AckPath, Observation, TcpOutcome};
use crate::cluster::why::{FailureHistory, LastRun, Record, Report};

#[track_caller]
fn assert_report(report: Report, parts: &[&[u8]]) {
    let bytes = parts.concat();
    let encoded = report.clone().encode(1024);
    assert_eq!(
        encoded.escape_ascii().to_string(),
        bytes.escape_ascii().to_string()
    );
    assert_eq!(Report::decode("", &bytes), Some(report));
}

#[test]
fn report_has_every_member_status_and_last_run() {
    for status in MemberStatus::ALL {
        let status_bytes: &[u8] = match status {
            MemberStatus::Alive => b"\xa5alive",
            MemberStatus::Leaving => b"\xa7leaving",
            MemberStatus::Left => b"\xa4left",
            MemberStatus::Failed => b"\xa6failed",
        };
        for last_run in [LastRun::Unknown, LastRun::CleanShutdown, LastRun::Killed] {
            let last_run_bytes = match last_run {
                LastRun::Unknown => b"\xa1u",
                LastRun::CleanShutdown => b"\xa1e",
                LastRun::Killed => b"\xa1k",
            };
            let report = Report {
                reporter: String::new(),
                status: Some(status),
                failures: FailureHistory {
                    count: 1,
                    first_age: 2,
                },
                uptime: 3,
                host_uptime: Some(4),
                last_run,
                records: Vec::new(),
            };
            assert_report(
                report,
                &[
                    b"\x04\x96",
                    status_bytes,
                    b"\x92\x01\x02\x03\x04",
                    last_run_bytes,
                    b"\x90",
                ],
            );
        }
    }
}

#[test]
fn report_has_every_observation() {
    use Observation::*;
    let probe = |ack| {
        DegradedProbe(Box::new(observations::DegradedProbe {
            ack,
            tcp: TcpOutcome::Closed,
            relays: vec!["n3".into()],
            packet_bytes: 9,
        }))
    };
    for observation in [
        probe(AckPath::None),
        probe(AckPath::Late),
        probe(AckPath::Relayed),
        probe(AckPath::Tcp),
        DirectAck,
        PushPullFailed(TcpOutcome::Refused),
        Suspected("n3".into(), TcpOutcome::Refused),
        Refuted,
        Failed(None),
        Failed(Some("n3".into())),
        Left,
        Removed,
        RemovedLocally,
        Recovered,
        JoinIntent(9),
        AddressChanged(Box::new((addr(2), addr(3)))),
        NameConflict(Box::new((addr(2), addr(3)))),
        HeardFrom("[fd00::2]:7946".parse().unwrap()),
        MisdirectedPing,
        Stalled(9),
        Isolated(true),
        Undecryptable,
    ] {
        let bytes: &[u8] = match &observation {
            DegradedProbe(probe) => match probe.ack {
                AckPath::None => b"\x81\xa1p\x94\xa1n\xa1e\x91\xa2n3\x09",
                AckPath::Late => b"\x81\xa1p\x94\xa1l\xa1e\x91\xa2n3\x09",
                AckPath::Relayed => b"\x81\xa1p\x94\xa1r\xa1e\x91\xa2n3\x09",
                AckPath::Tcp => b"\x81\xa1p\x94\xa1t\xa1e\x91\xa2n3\x09",
            },
            DirectAck => b"\xa1d",
            PushPullFailed(_) => b"\x81\xa1x\xa1r",
            Suspected(..) => b"\x81\xa1s\x92\xa2n3\xa1r",
            Refuted => b"\xa1f",
            Failed(None) => b"\x81\xa1F\xc0",
            Failed(Some(_)) => b"\x81\xa1F\xa2n3",
            Left => b"\xa1L",
            Removed => b"\xa1R",
            RemovedLocally => b"\xa1C",
            Recovered => b"\xa1B",
            JoinIntent(_) => b"\x81\xa1J\x09",
            AddressChanged(_) => {
                b"\x81\xa1M\x92\x81\xa2V4\x92\x94\x0a\0\0\x02\xcd\x1f\x0a\
                \x81\xa2V4\x92\x94\x0a\0\0\x03\xcd\x1f\x0a"
            }
            NameConflict(_) => {
                b"\x81\xa1N\x92\x81\xa2V4\x92\x94\x0a\0\0\x02\xcd\x1f\x0a\
                \x81\xa2V4\x92\x94\x0a\0\0\x03\xcd\x1f\x0a"
            }
            HeardFrom(_) => {
                b"\x81\xa1h\x81\xa2V6\x92\xdc\0\x10\xcc\xfd\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x02\
                \xcd\x1f\x0a"
            }
            MisdirectedPing => b"\xa1w",
            Stalled(_) => b"\x81\xa1l\x09",
            Isolated(_) => b"\x81\xa1q\xc3",
            Undecryptable => b"\xa1k",
        };
        let record = Record {
            first_age: 7,
            last_age: 6,
            count: 5,
            observation,
        };
        let report = Report {
            records: vec![record],
            ..Report::default()
        };
        assert_report(
            report,
            &[
                b"\x04\x96\xc0\x92\0\0\0\xc0\xa1u\x91\x94\x07\x06\x05",
                bytes,
            ],
        );
    }
}

#[test]
fn node_reports_times_in_milliseconds() {
    let mut fixture =
        Fixture::with_config(|config| config.host_uptime = Some(Duration::from_millis(16)));
    fixture.add_member("n2", 2);
    fixture.advance(Duration::from_millis(32));
    let now = fixture.now;
    fixture
        .gossip_mut()
        .record_observation(now, "n2", Observation::Failed(None));
    fixture.advance(Duration::from_millis(48));
    fixture.receive_query(&query_message("_serf_ping", &test_vector("diagnose"), 0));

    let sent = fixture.drain_sent_messages().into_iter();
    let sent: Vec<u8> = sent.flat_map(|(_, message)| message).collect();
    assert_contains(
        &sent,
        b"\x04\x96\xa5alive\x92\x01\x30\x50\x60\xa1u\x91\x94\x30\x30\x01\x81\xa1F\xc0",
    );
}

#[test]
fn join_intent_has_age_of_membership_in_milliseconds() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.now += Duration::from_secs(4);
    fixture.receive(|out| out.extend(test_vector("join-intent")));
    let entry = fixture
        .serf
        .gossip()
        .observations()
        .entries("n2")
        .last()
        .unwrap();
    assert_eq!(entry.observation, Observation::JoinIntent(4000));
}
