//! Pages in SQLite's heap, so that a limit on a connection's memory also covers its transaction.

use std::{
    ops::{Deref, DerefMut},
    ptr::NonNull,
};

use rusqlite::ffi;
use sqlite_proto::PAGE_BYTES;

/// An owned page.
pub(crate) struct PageBuffer(NonNull<[u8; PAGE_BYTES]>);

// SAFETY: The buffer has one owner, and SQLite's allocator is thread-safe.
unsafe impl Send for PageBuffer {}

impl PageBuffer {
    /// Allocates a page of zeros. Returns `None` if SQLite is out of memory.
    pub fn zeroed() -> Option<Self> {
        // SAFETY: The block has the size of a page, and bytes need no alignment.
        unsafe {
            let block = NonNull::new(ffi::sqlite3_malloc64(PAGE_BYTES as u64))?.cast::<[u8; PAGE_BYTES]>();
            block.write_bytes(0, 1);
            Some(Self(block))
        }
    }
}

impl Deref for PageBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: The block is initialized, and lives until `self` is dropped.
        unsafe { self.0.as_ref() }
    }
}

impl DerefMut for PageBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: As above, and `self` is borrowed exclusively.
        unsafe { self.0.as_mut() }
    }
}

impl Drop for PageBuffer {
    fn drop(&mut self) {
        // SAFETY: The block is from `sqlite3_malloc64`, and is not used again.
        unsafe { ffi::sqlite3_free(self.0.as_ptr().cast()) };
    }
}
