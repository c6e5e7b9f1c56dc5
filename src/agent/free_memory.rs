//! Heap statistics and trimming for glibc's allocator. This is the only module that calls the C library directly.

#![allow(
    unsafe_code,
    reason = "no library wraps malloc_trim and mallinfo; the SAFETY comments say why the calls are sound"
)]

/// Returns free pages anywhere in the heap to the operating system.
///
/// By itself, glibc releases only the top of the heap, so one small live allocation can pin megabytes. The call takes a few
/// milliseconds for tens of MiB. Other C libraries have no equivalent, so this is a no-op there.
pub(super) fn return_free_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: the signature matches malloc_trim(3), which takes a byte count, has no preconditions and is thread-safe.
        unsafe extern "C" {
            safe fn malloc_trim(kept_at_the_end: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}

/// The number of allocated bytes, modulo 4 GiB because glibc's counters wrap. Returns 0 with other C libraries.
pub(super) fn allocated_bytes() -> u32 {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::ffi::c_int;

        /// The return value of mallinfo(3).
        #[repr(C)]
        struct Mallinfo {
            others: [c_int; 4],
            /// Bytes in blocks allocated with `mmap`.
            hblkhd: c_int,
            unused: [c_int; 2],
            /// Bytes in use on the heap.
            uordblks: c_int,
            free: [c_int; 2],
        }
        // SAFETY: the signature matches mallinfo(3), which has no preconditions and is thread-safe. mallinfo2 has wider
        // counters, but is not available on Debian 11.
        unsafe extern "C" {
            safe fn mallinfo() -> Mallinfo;
        }
        let info = mallinfo();
        info.hblkhd.wrapping_add(info.uordblks) as u32
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    0
}
