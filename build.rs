//! Adds linker options that save memory and storage, where the toolchain supports them, and sets `cfg(optimized)` for
//! the tests that are too slow without optimization.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

/// The loader reads the whole relocation table of a position-independent executable at startup. The packed format
/// (RELR) takes a twentieth of the space, which saves 350 KiB of resident memory. glibc supports it since 2.36.
const PACK_RELOCATIONS: &str = "-Wl,-z,pack-relative-relocs";
/// Merges identical functions and read-only data, of which generic code has many copies. This needs LLD, and is safe
/// as long as the agent does not identify a function or an immutable static by its address.
const FOLD_IDENTICAL_SECTIONS: &str = "-Wl,--icf=all,--ignore-data-address-equality";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(optimized)");
    if env_var("OPT_LEVEL") == "0" {
        return;
    }
    println!("cargo::rustc-cfg=optimized");
    // The loader must support the result too, which only a native build can test.
    if env_var("HOST") == env_var("TARGET") && env_var("CARGO_CFG_TARGET_OS") == "linux" {
        for link_arg in [PACK_RELOCATIONS, FOLD_IDENTICAL_SECTIONS] {
            if linker_supports(link_arg) {
                println!("cargo::rustc-link-arg-bins={link_arg}");
            }
        }
    }
}

/// The value of an environment variable, or an empty string if it is not set.
fn env_var(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

/// Whether an empty program links with `link_arg` and runs. It is built like the agent, because Rust may bring its own
/// linker and C library.
fn linker_supports(link_arg: &str) -> bool {
    let out_dir = env_var("OUT_DIR");
    let [source_path, executable_path] =
        ["empty.rs", "empty"].map(|name| Path::new(&out_dir).join(name));
    let rustflags = env_var("CARGO_ENCODED_RUSTFLAGS");
    let linker_flag = env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}"));
    let run_succeeds = |command: &mut Command| {
        let command = command.stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    fs::write(&source_path, "fn main() {}").is_ok()
        && run_succeeds(
            Command::new(env_var("RUSTC"))
                // Cargo separates the flags with the ASCII unit separator.
                .args(rustflags.split_terminator('\x1f'))
                .args(linker_flag)
                .args([&format!("-Clink-arg={link_arg}"), "-o"])
                .args([&executable_path, &source_path]),
        )
        && run_succeeds(&mut Command::new(&executable_path))
}
