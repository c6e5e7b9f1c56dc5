//! Adds linker options that make the binary smaller, where the toolchain supports them, and sets `cfg(optimized)` for the tests
//! that are too slow without optimization.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(optimized)");
    if variable("OPT_LEVEL") != "0" {
        println!("cargo::rustc-cfg=optimized");
    }
    // The loader reads the whole relocation table of a position-independent executable at startup. The packed format (RELR)
    // takes a twentieth of the space, which saves 350 KiB of resident memory. glibc supports it since 2.36.
    let packed = "-Wl,-z,pack-relative-relocs";
    let is_native = variable("HOST") == variable("TARGET");
    let is_known = is_native || variable("CARGO_CFG_TARGET_ENV") == "musl";
    let is_linux = variable("CARGO_CFG_TARGET_OS") == "linux";
    if is_linux && is_known && works_with(packed) {
        println!("cargo::rustc-link-arg-bins={packed}");
    }
    let is_production = variable("PROFILE") == "release" && variable("DEBUG") == "false";
    if is_linux
        && is_native
        && is_production
        && let Some(discard) = discard_unwind_tables()
        && works_with(&discard)
    {
        println!("cargo::rustc-link-arg-bins={discard}");
    }
}

/// Returns a linker argument that discards the unwind tables, which are 7% of a release binary.
///
/// Panics abort, so only debuggers and profilers read the tables, and a build with debug info keeps them. The compiler's option
/// for this, `-C force-unwind-tables=no`, cannot be set in a Cargo profile.
fn discard_unwind_tables() -> Option<String> {
    let script = Path::new(&variable("OUT_DIR")).join("discard.ld");
    let text = "SECTIONS { /DISCARD/ : { *(.eh_frame) } } INSERT AFTER .text;\n";
    fs::write(&script, text).ok()?;
    Some(format!("-Wl,-T,{}", script.to_str()?))
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

/// Whether an empty executable links with this argument and, in a native build, runs. The probe is written in C because Rust's
/// standard library may not have been built yet for the target.
fn works_with(argument: &str) -> bool {
    let directory = variable("OUT_DIR");
    let [source, program] = ["empty.c", "empty"].map(|name| Path::new(&directory).join(name));
    let flags = variable("CARGO_ENCODED_RUSTFLAGS");
    let chosen = flags
        .split('\x1f')
        .filter_map(|flag| flag.trim_start_matches("-C").strip_prefix("link-arg="));
    let linker = env::var("RUSTC_LINKER").unwrap_or_else(|_| "cc".to_owned());
    let succeeds = |command: &mut Command| {
        let command = command.stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    fs::write(&source, "int main(void) { return 0; }").is_ok()
        && succeeds(
            Command::new(linker)
                .args(chosen)
                .args([argument, "-o"])
                .args([&program, &source]),
        )
        && (variable("HOST") != variable("TARGET") || succeeds(&mut Command::new(&program)))
}
