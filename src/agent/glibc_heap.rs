//! Heap statistics and trimming for glibc's allocator. This is the only module that calls the C
//! library directly.

#![allow(
    unsafe_code,
    reason = "malloc_trim and mallinfo have no safe wrapper; the SAFETY comments say why the calls are sound"
)]

/// Returns free heap pages to the operating system.
///
/// On its own, glibc releases memory only from the top of the heap, so one small live allocation
/// can pin megabytes below it. Trimming takes a few milliseconds for tens of MiB. This is a no-op
/// with other C libraries, which have no equivalent.
pub(super) fn trim_heap() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: malloc_trim(3) has no preconditions and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// The number of allocated bytes, modulo 4 GiB because glibc's counters wrap. Returns 0 with other
/// C libraries.
pub(super) fn allocated_bytes() -> u32 {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // mallinfo2 has wider counters, but Debian 11 does not have it. SAFETY: mallinfo(3) has no
        // preconditions, and locks each arena while it reads the arena's counters.
        let stats = unsafe { libc::mallinfo() };
        // `hblkhd` counts the bytes allocated with `mmap`, and `uordblks` the bytes in use on the
        // heap.
        stats.hblkhd.wrapping_add(stats.uordblks) as u32
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    0
}
