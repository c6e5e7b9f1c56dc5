//! The entry point of the `serfling` binary. [`serfling::cli`] parses the arguments and runs the command.

use std::process::ExitCode;

fn main() -> ExitCode {
    serfling::internal::cli::main()
}
