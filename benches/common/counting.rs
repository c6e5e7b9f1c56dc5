//! Instruction counting with valgrind's callgrind, which counts everything inside [`measured`].

use std::hint::black_box;
use std::process::Command;

/// The name by which callgrind knows [`measured`].
const MEASURED: &str = concat!(module_path!(), "::measured");

/// glibc tunables that disable `rep` instructions for copying and filling. Callgrind counts one instruction per byte for those,
/// so a buffer that happens to move as it grows would dominate the measurement.
const COPIES_BY_VECTORS: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x10000000:glibc.cpu.x86_rep_stosb_threshold=0x10000000";

/// Runs this binary under callgrind. Returns the instruction count of each call of [`measured`], and the binary's output. One
/// run can contain many measurements, because startup takes longer than most of them.
pub(crate) fn count(arguments: &[&str]) -> (Vec<u64>, String) {
    let folder = tempfile::tempdir().expect("a folder");
    let out = folder.path().join("counts");
    let output = Command::new("valgrind")
        .arg("--tool=callgrind")
        .arg(format!("--zero-before={MEASURED}"))
        .arg(format!("--dump-after={MEASURED}"))
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(std::env::current_exe().expect("this program"))
        .args(arguments)
        .env("GLIBC_TUNABLES", COPIES_BY_VECTORS)
        .output()
        .expect("valgrind is missing; `tests/task instructions` downloads it");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {said}");
    let texts = (1..).map(|number| std::fs::read_to_string(out.with_extension(number.to_string())));
    let total = |text: String| {
        let mut lines = text.lines();
        let total = lines.find_map(|line| line.strip_prefix("totals: "));
        let total = total.expect("a total").trim().parse();
        total.expect("a number")
    };
    let counts: Vec<u64> = texts.map_while(Result::ok).map(total).collect();
    assert!(!counts.is_empty(), "callgrind finds what is measured");
    (counts, String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Only instructions within this function are counted.
#[inline(never)]
pub(crate) fn measured(work: &mut dyn FnMut()) {
    work();
    black_box(());
}
