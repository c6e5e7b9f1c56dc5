//! The entry point of the `serfling` binary.

use std::process::ExitCode;

// The 32-bit targets are small devices, whose memory matters more than their rate in a flood.
#[cfg(all(target_env = "musl", target_pointer_width = "64"))]
#[global_allocator]
static ALLOCATOR: &serfling::BlockCache<std::alloc::System> = &serfling::BLOCK_CACHE;

fn main() -> ExitCode {
    serfling::run_cli()
}
