//! Counts executed instructions with valgrind's callgrind.
//!
//! A benchmark runs its own binary again under callgrind, which resets its counters on entry to
//! [`measured`] and dumps them on exit. Setup code outside that function is therefore not counted.

use std::hint::black_box;
use std::process::Command;

/// The symbol whose entry resets callgrind's counters, and whose exit dumps them.
const MEASURED_SYMBOL: &str = concat!(module_path!(), "::measured");

/// glibc tunables that disable `rep` instructions for copying and filling. Callgrind counts one
/// instruction per byte for those, so a buffer that happens to move as it grows would dominate the
/// measurement.
const NO_REP_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x10000000:glibc.cpu.x86_rep_stosb_threshold=0x10000000";

/// Runs this binary with `args` under callgrind, and returns the instruction count of each call to
/// [`measured`].
///
/// Starting callgrind takes longer than most measurements, so one run can contain many.
pub(crate) fn count_instructions(args: &[&str]) -> Vec<u64> {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let dump_path = dir.path().join("counts");
    let output = Command::new("valgrind")
        .arg("--tool=callgrind")
        .arg(format!("--zero-before={MEASURED_SYMBOL}"))
        .arg(format!("--dump-after={MEASURED_SYMBOL}"))
        .arg(format!("--callgrind-out-file={}", dump_path.display()))
        .arg(std::env::current_exe().expect("failed to locate the current executable"))
        .args(args)
        .env("GLIBC_TUNABLES", NO_REP_TUNABLES)
        .output()
        .expect("valgrind is missing; `tests/task instructions` downloads it");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {stderr}");
    // Callgrind writes one file per measurement: `counts.1`, `counts.2` and so on.
    let mut counts = Vec::new();
    for dump_number in 1.. {
        let path = dump_path.with_extension(dump_number.to_string());
        let Ok(dump) = std::fs::read_to_string(path) else {
            break;
        };
        counts.push(parse_total(&dump));
    }
    assert!(!counts.is_empty(), "callgrind recorded no measurements");
    counts
}

fn parse_total(dump: &str) -> u64 {
    let total = dump.lines().find_map(|line| line.strip_prefix("totals: "));
    let total = total.expect("the dump has a totals line");
    total.trim().parse().expect("the total is a number")
}

/// Runs `work` as one measurement. Callgrind finds this function by its symbol name, so it must not
/// be inlined.
#[inline(never)]
pub(crate) fn measured(work: &mut dyn FnMut()) {
    work();
    // Prevent a tail call, so that this function returns only after `work` has finished.
    black_box(());
}
