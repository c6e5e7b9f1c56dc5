//! The entry point of the `serfling` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    serfling::run_cli()
}
