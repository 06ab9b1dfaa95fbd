//! Primitives of the binary encoding.

use bytes::{Buf, BufMut, Bytes};

use super::CodecError;

/// Appends encoded primitives to a buffer.
#[derive(Debug, Default)]
pub(crate) struct Writer(Vec<u8>);

impl From<Vec<u8>> for Writer {
    /// Continues writing at the end of `bytes`.
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl Writer {
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self(Vec::with_capacity(capacity))
    }

    pub(crate) fn u8(&mut self, value: u8) {
        self.0.push(value);
    }

    pub(crate) fn bool(&mut self, value: bool) {
        self.0.push(value.into());
    }

    pub(crate) fn u64(&mut self, value: u64) {
        self.0.put_u64(value);
    }

    pub(crate) fn i64(&mut self, value: i64) {
        self.0.put_i64(value);
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        // Nothing comes near 4 GiB: requests are size-limited, and responses contain only what requests wrote.
        self.0.put_u32(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
        self.raw(bytes);
    }

    pub(crate) fn option<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        self.bool(value.is_some());
        if let Some(value) = value {
            write(self, value);
        }
    }

    pub(crate) fn list<T>(&mut self, items: &[T], mut write: impl FnMut(&mut Self, &T)) {
        self.u64(items.len() as u64);
        for item in items {
            write(self, item);
        }
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// Decodes primitives from the front of a buffer. Returned byte strings share that buffer.
#[derive(Debug)]
pub(crate) struct Reader(Bytes);

impl Reader {
    pub(crate) fn copied(bytes: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(bytes))
    }

    fn ensure(&self, count: usize) -> Result<(), CodecError> {
        let have = self.0.len();
        if have < count { Err(CodecError::Truncated { have, need: count - have }) } else { Ok(()) }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, CodecError> {
        self.ensure(1)?;
        Ok(self.0.get_u8())
    }

    pub(crate) fn bool(&mut self) -> Result<bool, CodecError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            found => Err(CodecError::Unknown { what: "boolean", found }),
        }
    }

    pub(crate) fn u32(&mut self) -> Result<u32, CodecError> {
        self.ensure(4)?;
        Ok(self.0.get_u32())
    }

    pub(crate) fn u64(&mut self) -> Result<u64, CodecError> {
        self.ensure(8)?;
        Ok(self.0.get_u64())
    }

    pub(crate) fn u128(&mut self) -> Result<u128, CodecError> {
        self.ensure(16)?;
        Ok(self.0.get_u128())
    }

    pub(crate) fn i64(&mut self) -> Result<i64, CodecError> {
        self.ensure(8)?;
        Ok(self.0.get_i64())
    }

    pub(crate) fn bytes(&mut self) -> Result<Bytes, CodecError> {
        let length = self.u32()? as usize;
        self.ensure(length)?;
        Ok(self.0.split_to(length))
    }

    pub(crate) fn rest(self) -> Bytes {
        self.0
    }

    pub(crate) fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Option<T>, CodecError> {
        if self.bool()? { read(self).map(Some) } else { Ok(None) }
    }

    pub(crate) fn list<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Vec<T>, CodecError> {
        // Each item takes at least one byte, so this bounds the allocation and the loop when the count is corrupt.
        let count = self.u64()?;
        self.ensure(usize::try_from(count).unwrap_or(usize::MAX))?;
        (0..count).map(|_| read(self)).collect()
    }

    pub(crate) fn finish(self) -> Result<(), CodecError> {
        if self.0.is_empty() { Ok(()) } else { Err(CodecError::TrailingBytes(self.0.len())) }
    }
}
