//! The binary's allocator on Linux. It overwrites freed memory with zeros, because encryption keys
//! and auth tokens pass through many buffers, and some of those belong to dependencies.
//!
//! The C library's `realloc` can move a block, and leave the old copy behind. A block is therefore
//! resized by copying it here. [Large](is_large) blocks are the exception, because a small host may
//! have no memory for a copy:
//!
//! - glibc shrinks a large block in place, so only the end that the caller gives up is wiped.
//! - musl gives each large block a mapping of its own, which it resizes with `mremap` and frees
//!   with `munmap`. No copy remains, and wiping would only make the untouched pages resident.
//!
//! Invariant: every byte that a caller gives up is wiped or unmapped before it can be reused.

#![allow(unsafe_code, reason = "an allocator has no safe interface")]
#![deny(clippy::undocumented_unsafe_blocks)]

use std::alloc::{GlobalAlloc, Layout};
use std::ptr;

use super::block_cache::UNCACHED_BYTES_MIN;

/// The block cache must not see a large block. musl maps a block separately from 128 KiB on.
const LARGE_BYTES_MIN: usize = UNCACHED_BYTES_MIN;
const _: () = assert!(LARGE_BYTES_MIN > 128 * 1024);
/// The alignment that `malloc` guarantees on every target. `System` copies a block that needs more.
const MALLOC_ALIGN: usize = 8;

/// Whether the C library's `realloc` and `free` get the block as it is.
const fn is_large(layout: Layout) -> bool {
    layout.size() >= LARGE_BYTES_MIN && layout.align() <= MALLOC_ALIGN
}

/// Whether the C library returns the block's pages to the kernel.
const fn is_unmapped_when_freed(layout: Layout) -> bool {
    cfg!(target_env = "musl") && is_large(layout)
}

/// # Safety
///
/// The `len` bytes at `start` are writable, and nothing else accesses them.
unsafe fn wipe(start: *mut u8, len: usize) {
    // SAFETY: the bytes are ours. They may be uninitialized, so the slice is made after the write.
    let bytes = unsafe {
        start.write_bytes(0, len);
        std::slice::from_raw_parts(start, len)
    };
    // The compiler would otherwise remove a write that only `free` follows.
    zeroize::optimization_barrier(bytes);
}

/// Wipes the memory that it returns to `A`, which is `System` or a cache in front of `System`.
#[derive(Debug)]
pub struct WipingAllocator<A>(pub A);

// SAFETY: every block comes from `A` and returns there, with the caller's own layout.
unsafe impl<A: GlobalAlloc> GlobalAlloc for WipingAllocator<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if !is_unmapped_when_freed(layout) {
            // SAFETY: the caller gives the block up.
            unsafe { wipe(block, layout.size()) };
        }
        // SAFETY: the caller's contract is the same.
        unsafe { self.0.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size is valid for this alignment.
        let new_layout = unsafe { Layout::from_size_align_unchecked(new_size, layout.align()) };
        if is_unmapped_when_freed(layout) && is_large(new_layout) {
            // SAFETY: the caller's contract is the same.
            return unsafe { self.0.realloc(block, layout, new_size) };
        }
        if new_size <= layout.size() && is_large(new_layout) {
            // SAFETY: the caller gives up the bytes beyond the new size. Shrinking in place cannot
            // fail, so the caller never gets them back.
            return unsafe {
                wipe(block.add(new_size), layout.size() - new_size);
                self.0.realloc(block, layout, new_size)
            };
        }
        // SAFETY: the new size is not zero. Both blocks are live, so they are disjoint, and each
        // has at least the bytes that are copied. The old block is freed only on success.
        unsafe {
            let new_block = self.alloc(new_layout);
            if !new_block.is_null() {
                ptr::copy_nonoverlapping(block, new_block, layout.size().min(new_size));
                self.dealloc(block, layout);
            }
            new_block
        }
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::System;
    use std::cell::Cell;

    use super::*;

    const SECRET: u8 = 0x5e;
    const LARGE: usize = LARGE_BYTES_MIN;
    const REFUSED_BYTES: usize = 16 * LARGE;

    /// The system's allocator, which counts the bytes of the secret that it is given back.
    #[derive(Default)]
    struct Inspector {
        leaked_bytes: Cell<usize>,
        realloc_count: Cell<usize>,
    }

    impl Inspector {
        /// # Safety
        ///
        /// `block` is live with `layout`, and initialized.
        unsafe fn inspect(&self, block: *mut u8, layout: Layout, kept_bytes: usize) {
            // SAFETY: the caller guarantees it.
            let bytes = unsafe { std::slice::from_raw_parts(block, layout.size()) };
            let leaked = bytes
                .iter()
                .skip(kept_bytes)
                .filter(|byte| **byte == SECRET);
            if !is_unmapped_when_freed(layout) {
                self.leaked_bytes.update(|count| count + leaked.count());
            }
        }
    }

    // SAFETY: this passes every call on to `System`, and is never the global allocator.
    unsafe impl GlobalAlloc for Inspector {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            if layout.size() == REFUSED_BYTES {
                return ptr::null_mut();
            }
            // SAFETY: the caller's contract is the same.
            unsafe { System.alloc_zeroed(layout) }
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            // SAFETY: the caller's contract is the same, and the tests initialize their blocks.
            unsafe {
                self.inspect(block, layout, 0);
                System.dealloc(block, layout);
            }
        }

        unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
            self.realloc_count.update(|count| count + 1);
            // SAFETY: the caller's contract is the same, and the tests initialize their blocks.
            unsafe {
                self.inspect(block, layout, new_size);
                System.realloc(block, layout, new_size)
            }
        }
    }

    /// Fills a block with the secret, tries to resize it, checks what it has kept, and frees it.
    fn resize_and_free(size: usize, new_size: usize, align: usize) -> Inspector {
        let allocator = WipingAllocator(Inspector::default());
        let layout = Layout::from_size_align(size, align).unwrap();
        // SAFETY: no size is zero, and each block is used with its layout until it is freed.
        unsafe {
            let block = allocator.alloc(layout);
            block.write_bytes(SECRET, size);
            let resized = allocator.realloc(block, layout, new_size);
            assert_eq!(resized.is_null(), new_size == REFUSED_BYTES);
            let (block, final_size) = if resized.is_null() {
                (block, size)
            } else {
                (resized, new_size)
            };
            let kept = std::slice::from_raw_parts(block, size.min(final_size));
            assert!(kept.iter().all(|byte| *byte == SECRET));
            block.write_bytes(SECRET, final_size);
            allocator.dealloc(block, Layout::from_size_align(final_size, align).unwrap());
        }
        allocator.0
    }

    #[test]
    fn resized_and_freed_blocks_leave_no_secret() {
        let sizes = [1, 100, LARGE - 1, LARGE, 2 * LARGE];
        for align in [1, 8, 64] {
            for size in sizes {
                for new_size in sizes {
                    let inspector = resize_and_free(size, new_size, align);
                    let case = format!("{size} to {new_size} bytes, aligned to {align}");
                    assert_eq!(inspector.leaked_bytes.get(), 0, "{case}");

                    // Any other block could be moved by the C library, which would leave a copy.
                    let is_left_to_realloc = size.min(new_size) >= LARGE
                        && align <= 8
                        && (new_size <= size || cfg!(target_env = "musl"));
                    assert_eq!(
                        inspector.realloc_count.get() == 1,
                        is_left_to_realloc,
                        "{case}"
                    );
                }
            }
        }
    }

    #[test]
    fn failed_reallocation_keeps_the_whole_block() {
        for size in [100, 2 * REFUSED_BYTES] {
            let inspector = resize_and_free(size, REFUSED_BYTES, 64);
            assert_eq!(inspector.leaked_bytes.get(), 0);
        }
    }
}
