//! Decodes the output of an RPC connection as a client does: the `Seq` of each header decides
//! whether a body follows, and of which type.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rmpv::Value;
use serde::Deserialize;

use super::responses::Expected;
use super::{FINAL_EVENT, REQUEST_NAME};
use crate::util::msgpack::{self, frame::FrameScanner};
use crate::wire::rpc::{
    Command, CoordinateResponse, JoinResponse, KeyResponse, LogRecord, MemberEventRecord,
    MemberResponse, MembersResponse, MissingEventsRecord, OBSERVED_ID, QueryEventRecord,
    QueryRecord, ResponseHeader, ResumeFields, StatsResponse, TargetsResponse, UserEventRecord,
    VersionsResponse,
};

const FRAME_BYTES_MAX: usize = 1 << 20;

enum NextFrame {
    Header,
    ResponseBody(Command),
    Record { seq: u64 },
}

/// A command whose records may arrive.
enum Subscription {
    Query,
    Monitor { last_line: Option<u64> },
    Stream(Stream),
}

struct Stream {
    /// Whether the filter matches all user events, whose Lamport times are consecutive.
    gets_all_events: bool,
    is_resumable: bool,
    awaits_final_event: bool,
    last_ltime: Option<u64>,
}

pub(super) struct RpcChecker {
    scanner: FrameScanner,
    next_frame: NextFrame,
    subscriptions: BTreeMap<u64, Subscription>,
    /// The `request` commands without a response. Only these can be answered out of order.
    pub(super) open_requests: BTreeSet<u64>,
    /// The IDs of the queries and requests to which the client has yet to respond.
    pub(super) unanswered_ids: Vec<u64>,
    /// How many events and log lines the client can tell that it has missed.
    pub(super) missed_count: u64,
}

impl RpcChecker {
    pub(super) fn new() -> Self {
        Self {
            scanner: FrameScanner::new(FRAME_BYTES_MAX),
            next_frame: NextFrame::Header,
            subscriptions: BTreeMap::new(),
            open_requests: BTreeSet::new(),
            unanswered_ids: Vec::new(),
            missed_count: 0,
        }
    }

    pub(super) const fn awaits_body(&self) -> bool {
        !matches!(self.next_frame, NextFrame::Header)
    }

    pub(super) fn awaits_done(&self) -> bool {
        let mut subscriptions = self.subscriptions.values();
        subscriptions.any(|subscription| matches!(subscription, Subscription::Query))
    }

    pub(super) fn awaits_final_event(&self) -> bool {
        self.subscriptions.values().any(|subscription| {
            matches!(subscription, Subscription::Stream(stream) if stream.awaits_final_event)
        })
    }

    /// Returns the length of the next frame, or `None` if it is incomplete. A response removes its
    /// command from `missing`.
    pub(super) fn check_frame(
        &mut self,
        input: &[u8],
        missing: &mut VecDeque<Expected>,
    ) -> Option<usize> {
        let len = self.scanner.scan(input).unwrap()?;
        self.scanner = FrameScanner::new(FRAME_BYTES_MAX);
        let frame = &input[..len];
        match std::mem::replace(&mut self.next_frame, NextFrame::Header) {
            NextFrame::Header => self.next_frame = self.check_header(frame, missing),
            NextFrame::ResponseBody(command) => check_response_body(command, frame),
            NextFrame::Record { seq } => self.check_record(seq, frame),
        }
        Some(len)
    }

    fn check_header(&mut self, frame: &[u8], missing: &mut VecDeque<Expected>) -> NextFrame {
        let ResponseHeader { error, seq } = decode(frame, "Seq");
        if self.subscriptions.contains_key(&seq) {
            assert_eq!(&*error, "");
            return NextFrame::Record { seq };
        }
        if self.open_requests.remove(&seq) {
            return NextFrame::ResponseBody(Command::Request);
        }

        let expected = missing.pop_front().expect("a surplus response");
        assert_eq!(seq, expected.code, "{}", expected.command);
        let command = Command::from_name(&expected.command).unwrap();
        if error.is_empty() {
            self.update_subscriptions(command, &expected);
        } else {
            assert!(expected.may_fail, "{}: {error:?}", expected.command);
        }
        if command.response_has_body() {
            NextFrame::ResponseBody(command)
        } else {
            NextFrame::Header
        }
    }

    fn update_subscriptions(&mut self, command: Command, expected: &Expected) {
        let body = &expected.body;
        let subscription = match command {
            Command::Query => Subscription::Query,
            Command::Monitor => Subscription::Monitor { last_line: None },
            Command::Stream => {
                let filter = body["Type"].as_str().unwrap();
                let gets_all_events = matches!(filter, "*" | "user");
                Subscription::Stream(Stream {
                    gets_all_events,
                    is_resumable: body["After"].is_string(),
                    awaits_final_event: gets_all_events || filter.contains(FINAL_EVENT),
                    last_ltime: None,
                })
            }
            Command::Stop => {
                let seq = body["Stop"].as_u64().unwrap();
                // A query cannot be stopped.
                if !matches!(self.subscriptions.get(&seq), Some(Subscription::Query)) {
                    self.subscriptions.remove(&seq);
                }
                return;
            }
            _ => return,
        };
        self.subscriptions.insert(expected.code, subscription);
    }

    fn check_record(&mut self, seq: u64, frame: &[u8]) {
        let stream = match self.subscriptions.get_mut(&seq).unwrap() {
            Subscription::Query => {
                let record: QueryRecord<'_> = decode(frame, "Type");
                if &*record.r#type == "done" {
                    self.subscriptions.remove(&seq);
                }
                return;
            }
            Subscription::Monitor { last_line } => {
                let LogRecord { log } = decode(frame, "Log");
                self.missed_count += count_skipped(last_line, log.parse().unwrap());
                return;
            }
            Subscription::Stream(stream) => stream,
        };

        let fields: ResumeFields<'_> = msgpack::decode(frame).unwrap();
        match &*fields.event {
            "user" => {
                let event: UserEventRecord<'_> = msgpack::decode(frame).unwrap();
                let skipped_count = count_skipped(&mut stream.last_ltime, event.ltime);
                if stream.gets_all_events && skipped_count > 0 {
                    assert!(!stream.is_resumable, "a position has passed a lost event");
                    self.missed_count += skipped_count;
                }
                if &*event.name == FINAL_EVENT {
                    stream.awaits_final_event = false;
                }
            }
            "query" => {
                let query: QueryEventRecord<'_> = decode(frame, "ID");
                if &*query.name == REQUEST_NAME && query.id != OBSERVED_ID {
                    self.unanswered_ids.push(query.id);
                }
            }
            "gap" => stream.last_ltime = None,
            "live" | "progress" => assert!(stream.is_resumable),
            "events-dropped" => _ = decode::<MissingEventsRecord<'_>>(frame, "Count"),
            _ => _ = decode::<MemberEventRecord<'_>>(frame, "Members"),
        }
    }
}

fn check_response_body(command: Command, frame: &[u8]) {
    match command {
        Command::Members | Command::MembersFiltered => {
            msgpack::decode::<MembersResponse<'_>>(frame).expect("a corrupt member list");
        }
        Command::Join => _ = decode::<JoinResponse>(frame, "Num"),
        Command::QueryTargets => _ = decode::<TargetsResponse<'_>>(frame, "Targets"),
        Command::Request => _ = decode::<MemberResponse<'_>>(frame, "Ran"),
        Command::Stats => _ = decode::<StatsResponse<'_>>(frame, "agent"),
        Command::Versions => _ = decode::<VersionsResponse<'_>>(frame, "Versions"),
        Command::GetCoordinate => _ = decode::<CoordinateResponse<'_>>(frame, "Ok"),
        _ => _ = decode::<KeyResponse<'_>>(frame, "NumNodes"),
    }
}

/// Most types have a default for every field, so `field` is what tells them apart.
#[track_caller]
fn decode<'a, T: Deserialize<'a>>(frame: &'a [u8], field: &str) -> T {
    let value: Value = rmpv::decode::read_value(&mut &*frame).unwrap();
    assert!(!value[field].is_nil(), "{field} is missing from {value}");
    msgpack::decode(frame).unwrap()
}

/// Advances a sequence to `number`, and returns how many numbers that skips.
fn count_skipped(last_number: &mut Option<u64>, number: u64) -> u64 {
    let Some(previous) = last_number.replace(number) else {
        return 0;
    };
    assert!(number > previous, "a record is repeated or out of order");
    number - previous - 1
}
