//! Captures what a node under test logs.

use std::cell::RefCell;

use crate::util::log::LogScope;

thread_local! {
    /// Keeping the messages per thread excludes those of concurrent tests.
    static WARNINGS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

struct CapturingLogger;

impl log::Log for CapturingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        WARNINGS.with_borrow(Option::is_some)
    }

    fn log(&self, record: &log::Record<'_>) {
        WARNINGS.with_borrow_mut(|warnings| {
            if let Some(warnings) = warnings {
                warnings.push(record.args().to_string());
            }
        });
    }

    fn flush(&self) {}
}

/// Returns the warnings and errors that `run` logs on this thread.
pub(super) fn capture_warnings(run: impl FnOnce()) -> Vec<String> {
    let _ = log::set_logger(&CapturingLogger);
    log::set_max_level(log::LevelFilter::Warn);
    // Without a scope, all tests would share one rate limit.
    let _scope = LogScope::new("me").enter();
    WARNINGS.set(Some(Vec::new()));
    run();
    WARNINGS.take().unwrap()
}
