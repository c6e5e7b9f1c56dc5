//! Tests of the logger's destinations, timing and formats.

use std::io::{PipeReader, Read};

use ::log::Log as _;

use super::*;

/// A log that writes to a pipe.
fn piped(json: bool) -> (LogControl, PipeReader) {
    let (reader, writer) = io::pipe().unwrap();
    let stream = Stream::open(writer, move |count| notice(json, count)).unwrap();
    (LogControl::new(stream, json, None), reader)
}

fn log(control: &LogControl, level: ::log::Level, text: &str) {
    let mut record = ::log::Record::builder();
    record.target("serfling::agent").level(level);
    control.log(&record.args(format_args!("{text}")).build());
}

fn info(control: &LogControl, text: &str) {
    log(control, ::log::Level::Info, text);
}

/// Drops the logger and returns everything that it wrote.
fn written(control: LogControl, mut reader: PipeReader) -> String {
    drop(control);
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    text
}

/// The messages of the lines, without their times.
fn messages(text: &str) -> Vec<&str> {
    text.lines().map(message_of).collect()
}

#[test]
fn log_lines_are_ordered_and_indented_only_on_stdout() {
    let (control, reader) = piped(false);
    control.say("==> hello");
    info(&control, "agent: one");
    let ring = Arc::clone(&control.ring);
    let text = written(control, reader);
    let (own, line) = text.split_once('\n').unwrap();
    assert_eq!(own, "==> hello");
    let line = line.strip_prefix("    ").unwrap();
    assert!(line.starts_with("20") && line.ends_with(" [INFO] agent: one\n"));
    let kept = ring.since(0);
    assert_eq!(format!("{}\n", kept.last().unwrap().text), line);
}

#[test]
#[ignore = "slow"]
fn unread_lines_are_kept_up_to_a_limit_and_then_counted() {
    for json in [false, true] {
        let (control, reader) = piped(json);
        for number in 0..10_000 {
            info(&control, &format!("agent: line {number}"));
        }
        let dropped = control.dropped().0;
        assert!(dropped > 0);
        // The wait for the reader times out.
        control.drain();
        let text = written(control, reader);
        let notices = text.lines().filter_map(|line| {
            let level = if json { r#""level":"WARN""# } else { "[WARN]" };
            let (_, count) = line.split_once("agent: Dropped ")?;
            let (count, rest) = count.split_once(' ')?;
            assert!(line.contains(level), "{line}");
            assert!(rest.starts_with("log lines: standard output was blocked"));
            count.parse::<u64>().ok()
        });
        let notices: Vec<u64> = notices.collect();
        assert_eq!(notices.iter().sum::<u64>(), dropped);
        let lines = text.lines().count() - notices.len();
        assert_eq!(lines as u64, 10_000 - dropped);
    }
}

#[test]
fn failed_log_writes_are_counted() {
    let full = std::fs::File::options().write(true).open("/dev/full");
    let stream = Stream::open(full.unwrap(), |_| String::new()).unwrap();
    stream.push("one\ntwo\n");
    stream.drain(Instant::now() + Duration::from_secs(60));
    assert_eq!(stream.dropped(), 2);
}

#[test]
fn file_output_is_batched_except_for_warnings() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let stream = Stream::open(file.as_file(), |_| String::new()).unwrap();
    let control = LogControl::new(stream, false, None);
    control.attend();
    let text = || std::fs::read_to_string(file.path()).unwrap();
    let drain = || {
        control
            .output
            .drain(Instant::now() + Duration::from_secs(60))
    };
    info(&control, "agent: one");
    let due = control.poll_timeout().unwrap();
    info(&control, "agent: two");
    control.handle_timeout(due - Duration::from_millis(1));
    assert_eq!((control.poll_timeout(), &*text()), (Some(due), ""));
    control.handle_timeout(due);
    assert_eq!(control.poll_timeout(), None);
    drain();
    assert_eq!(messages(&text()), ["agent: one", "agent: two"]);

    info(&control, "agent: three");
    log(&control, ::log::Level::Warn, "agent: four");
    assert_eq!(control.poll_timeout(), None);
    drain();
    info(&control, "agent: five");
    drain();
    assert_eq!(
        messages(&text())[2..],
        ["agent: three", "agent: four", "agent: five"]
    );
    // Lines from other threads are not batched, because the event loop thread may be asleep.
    thread::scope(|scope| scope.spawn(|| info(&control, "agent: six")).join()).unwrap();
    assert_eq!(control.poll_timeout(), None);
}

#[test]
fn time_zones_are_found_by_name() {
    let summer: Timestamp = "2026-07-01T12:00:00Z".parse().unwrap();
    for (name, expected) in [
        ("Europe/Berlin", "14:00"),
        (":America/New_York", "08:00"),
        ("/usr/share/zoneinfo/Asia/Tokyo", "21:00"),
        ("UTC", "12:00"),
    ] {
        let time = summer.to_zoned_datetime(time_zone(name));
        assert_eq!(time.strftime("%H:%M").to_string(), expected, "{name}");
    }
}

#[test]
fn startup_lines_follow_banner() {
    let (control, reader) = piped(false);
    lock(&control.writing).gate = Gate::Holding(Vec::new());
    info(&control, "agent: starting");
    control.say("==> running");
    control.release();
    info(&control, "agent: one");
    let expected = ["==> running", "agent: starting", "agent: one"];
    assert_eq!(messages(&written(control, reader)), expected);
    // If the startup buffer overflows, no lines are lost.
    let (control, reader) = piped(false);
    lock(&control.writing).gate = Gate::Holding(Vec::new());
    (0..=HELD_MAX).for_each(|_| info(&control, "agent: x"));
    assert_eq!(messages(&written(control, reader)).len(), HELD_MAX + 1);
}

#[test]
fn failed_startup_prints_buffered_warnings() {
    let (control, reader) = piped(false);
    lock(&control.writing).gate = Gate::Holding(Vec::new());
    info(&control, "agent: starting");
    log(&control, ::log::Level::Warn, "agent: odd");
    control.say_failure("==> no");
    log(&control, ::log::Level::Warn, "agent: ended");
    control.release();
    let expected = ["agent: odd", "==> no"];
    assert_eq!(messages(&written(control, reader)), expected);
}

#[test]
fn log_lines_use_serf_format_or_json() {
    let now = Timestamp::from_millisecond(1_795_447_128_042).unwrap();
    let now = now.to_zoned_datetime(TimeZone::UTC);
    let text = format_args!("serf: [odd] \"name\"\n\x1b");
    let shown = line(&now, Level::Warn, &text);
    let expected = "2026/11/23 15:18:48 [WARN] serf: [odd] \"name\"\\n\\x1b";
    assert_eq!(shown, expected);
    let json = printed(true, &now, Level::Warn, Some(7), &shown);
    let object: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(
        object,
        serde_json::json!({
            "time": "2026-11-23T15:18:48.042Z",
            "level": "WARN",
            "message": "serf: [odd] \"name\"\\n\\x1b",
            "client": 7,
        })
    );
    let own = "\n==> Log data will now stream in:\n\n      Encrypted: false\n";
    let own = own_as_json(&now, Level::Info, own);
    let message =
        |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["message"].clone();
    let messages: Vec<_> = own.lines().map(message).collect();
    assert_eq!(
        messages,
        ["Log data will now stream in:", "Encrypted: false"]
    );
    let long = "é".repeat(LINE_BYTES_MAX);
    let long = line(&now, Level::Warn, &format_args!("{long}"));
    assert!(long.len() <= LINE_BYTES_MAX && long.ends_with(CUT_MARK));
}

/// With a smaller stack, this test aborts the process when run alone.
#[test]
fn log_thread_stack_suffices_to_load_time_zone() {
    let thread = thread::Builder::new().stack_size(stream::STACK_BYTES);
    let line = thread.spawn(|| notice(false, 3)).unwrap().join().unwrap();
    assert!(line.contains("Dropped 3 log lines"), "{line}");
}
