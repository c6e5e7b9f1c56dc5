//! Records the signals that stop a request, so that the command can print its rows before it dies.
//!
//! The command dies from the signal instead of exiting, because only then does a shell end the
//! script or loop that has started it.
//!
//! Ctrl-C also ends the rest of a pipeline, such as `tee`, so the rows that matter most would go
//! into a closed pipe. The lines printed after a signal are therefore kept. If standard output has
//! lost its reader, they are repeated on standard error, or else on the terminal.

use std::cell::RefCell;
use std::io::Write;
use std::rc::Rc;
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::tools::cli::error::CommandError;
use crate::tools::cli::output::{HighlightedLine, closes_within, print_error, print_line};
use crate::tools::cli::printable::escape_multiline;
use crate::tools::cli::signals::FatalSignal;
use crate::tools::cli::{Result, fail};

/// How long the reader of standard output may take to die from the same signal.
const READER_EXIT_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(super) struct Interrupt {
    signal: FatalSignal,
    /// The lines of standard output since the signal.
    last_lines: Rc<RefCell<Vec<String>>>,
}

impl Interrupt {
    pub(super) fn register() -> Result<Self> {
        Ok(Self {
            // A CI runner cancels a job with SIGTERM.
            signal: FatalSignal::register(&[SIGINT, SIGTERM, SIGHUP])?,
            last_lines: Rc::default(),
        })
    }

    pub(super) fn has_arrived(&self) -> bool {
        self.signal.has_arrived()
    }

    /// Fails once a signal has arrived.
    pub(super) fn check(&self) -> Result {
        if self.has_arrived() {
            return fail(CommandError::Interrupted);
        }
        Ok(())
    }

    /// Prints text that the operator must see even after a signal.
    pub(super) fn print(&self, text: &str) {
        print_line(text);
        if self.has_arrived() {
            self.last_lines.borrow_mut().push(text.to_owned());
        }
    }

    /// Like [`print`](Self::print).
    pub(super) fn print_highlighted(&self, line: &HighlightedLine) {
        line.print();
        if self.has_arrived() {
            self.last_lines.borrow_mut().push(line.to_plain());
        }
    }

    /// Ends the process if a signal has arrived.
    pub(super) fn die_if_arrived(&self) {
        if !self.has_arrived() {
            return;
        }
        let mut lines = self.last_lines.take();
        if !lines.is_empty() && !closes_within(&std::io::stdout(), READER_EXIT_TIMEOUT) {
            lines.clear();
        }
        lines.push(CommandError::Interrupted.to_string());
        let text = lines.join("\n");

        // With `2>&1 | tee`, only the terminal is left.
        if closes_within(&std::io::stderr(), Duration::ZERO)
            && let Ok(mut terminal) = std::fs::File::options().write(true).open("/dev/tty")
        {
            let _ = writeln!(terminal, "{}", escape_multiline(&text));
        } else {
            print_error(&text);
        }
        self.signal.die();
    }
}
