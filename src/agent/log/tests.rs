//! Tests of the log: what is written where, when and in which form.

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

/// All that the log has written until its end.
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
fn lines_keep_their_order_and_are_indented_on_the_stream_alone() {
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
fn unread_lines_are_kept_up_to_a_limit_and_then_counted() {
    for json in [false, true] {
        let (control, reader) = piped(json);
        for number in 0..10_000 {
            info(&control, &format!("agent: line {number}"));
        }
        let dropped = control.dropped().0;
        assert!(dropped > 0);
        // This waits for the reader, but not for long.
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
fn a_failed_write_is_told_once_it_works_again() {
    let full = std::fs::File::options().write(true).open("/dev/full");
    let stream = Stream::open(full.unwrap(), |_| String::new()).unwrap();
    stream.push("one\ntwo\n");
    stream.drain(Instant::now() + Duration::from_secs(60));
    assert_eq!(stream.dropped(), 2);
}

#[test]
fn lines_for_a_file_are_written_together_unless_one_is_a_warning() {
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
    // Another thread's lines can't wait, as this one may sleep.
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
fn lines_of_a_start_come_after_its_banner() {
    let (control, reader) = piped(false);
    lock(&control.writing).gate = Gate::Holding(Vec::new());
    info(&control, "agent: starting");
    control.say("==> running");
    control.release();
    info(&control, "agent: one");
    let expected = ["==> running", "agent: starting", "agent: one"];
    assert_eq!(messages(&written(control, reader)), expected);
    // A start that has much to say says it.
    let (control, reader) = piped(false);
    lock(&control.writing).gate = Gate::Holding(Vec::new());
    (0..=HELD_MAX).for_each(|_| info(&control, "agent: x"));
    assert_eq!(messages(&written(control, reader)).len(), HELD_MAX + 1);
}

#[test]
fn a_start_that_fails_has_its_warnings_shown() {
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
fn lines_read_as_the_reference_writes_them_or_are_json() {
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

/// With a smaller stack this test, run alone, ends the process.
#[test]
fn the_thread_of_the_log_has_room_for_reading_the_time_zone() {
    let thread = thread::Builder::new().stack_size(stream::STACK_BYTES);
    let line = thread.spawn(|| notice(false, 3)).unwrap().join().unwrap();
    assert!(line.contains("Dropped 3 log lines"), "{line}");
}
