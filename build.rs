//! Adds a linker option that saves resident memory, where the toolchain supports it, and sets `cfg(optimized)` for
//! the tests that are too slow without optimization.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(optimized)");
    if env_var("OPT_LEVEL") != "0" {
        println!("cargo::rustc-cfg=optimized");
    }
    // The loader reads the whole relocation table of a position-independent executable at startup. The packed format
    // (RELR) takes a twentieth of the space, which saves 350 KiB of resident memory. glibc supports it since 2.36.
    let relr_arg = "-Wl,-z,pack-relative-relocs";
    // The loader must support RELR too, which only a native build can test. A musl binary relocates itself with code
    // that comes with Rust, and that the probe therefore does not run.
    let is_native = env_var("HOST") == env_var("TARGET");
    let is_glibc =
        env_var("CARGO_CFG_TARGET_OS") == "linux" && env_var("CARGO_CFG_TARGET_ENV") == "gnu";
    if is_native && is_glibc && linker_supports(relr_arg) {
        println!("cargo::rustc-link-arg-bins={relr_arg}");
    }
}

/// The value of an environment variable, or an empty string if it is not set.
fn env_var(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

/// Whether an empty executable links with `link_arg` and runs.
fn linker_supports(link_arg: &str) -> bool {
    let out_dir = env_var("OUT_DIR");
    let [source_path, executable_path] =
        ["empty.c", "empty"].map(|name| Path::new(&out_dir).join(name));
    let rustflags = env_var("CARGO_ENCODED_RUSTFLAGS");
    // Cargo separates the flags with the ASCII unit separator.
    let user_link_args = rustflags
        .split('\x1f')
        .filter_map(|flag| flag.trim_start_matches("-C").strip_prefix("link-arg="));
    let linker = env::var("RUSTC_LINKER").unwrap_or_else(|_| "cc".to_owned());
    let run_succeeds = |command: &mut Command| {
        let command = command.stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    fs::write(&source_path, "int main(void) { return 0; }").is_ok()
        && run_succeeds(
            Command::new(linker)
                .args(user_link_args)
                .args([link_arg, "-o"])
                .args([&executable_path, &source_path]),
        )
        && run_succeeds(&mut Command::new(&executable_path))
}
