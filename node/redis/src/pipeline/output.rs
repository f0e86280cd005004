//! The unsent replies of a connection. Large values are sent from their entries, without a copy.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use crate::reply::{blob, length};

/// A shorter value costs less to copy than to share.
pub(super) const SHARED_BYTES_MIN: usize = 2 << 10;
/// The most that is allocated for the replies of a read batch in advance.
const EXPECTED_BYTES_MAX: usize = 64 << 10;
/// The largest buffer that a connection keeps between pipelines.
const KEPT_BYTES_MAX: usize = 1 << 10;
/// The parts of one vectored write.
const PARTS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Output {
    /// Shared values, and the bytes before each. None is empty.
    parts: VecDeque<Bytes>,
    parts_bytes: usize,
    /// The bytes after the last shared value.
    tail: BytesMut,
    /// The size of the tail when it was last sent.
    sent_bytes: usize,
}

impl Output {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.parts_bytes + self.tail.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the buffer to append to.
    #[inline]
    pub(super) fn tail(&mut self) -> &mut BytesMut {
        &mut self.tail
    }

    /// Appends a bulk string. It must be a whole value, because a slice would pin more than its length.
    pub(super) fn push_value(&mut self, value: Bytes) {
        if value.len() < SHARED_BYTES_MIN {
            return blob(&mut self.tail, b'$', &value);
        }
        length(&mut self.tail, b'$', value.len());
        self.parts_bytes += self.tail.len() + value.len();
        self.parts.extend([self.tail.split().freeze(), value]);
        self.tail.extend_from_slice(b"\r\n");
    }

    /// Sizes an empty buffer like the previous replies, because growing it copies the values again.
    pub(super) fn reserve(&mut self) {
        const HEADERS_BYTES: usize = 256;
        if self.is_empty() {
            let expected = self.sent_bytes + self.sent_bytes / 8;
            self.tail
                .reserve(expected.clamp(HEADERS_BYTES, EXPECTED_BYTES_MAX));
        }
    }

    /// Remembers the size of the replies for [`Self::reserve`].
    pub(super) fn note_size(&mut self) {
        self.sent_bytes = self.tail.len();
    }

    /// Frees all but a small buffer, once everything has been sent.
    pub(super) fn release(&mut self) {
        self.parts = VecDeque::new();
        // The capacity alone leaves out the part of the allocation that was sent.
        if self.tail.try_reclaim(KEPT_BYTES_MAX + 1) {
            self.tail = BytesMut::new();
        }
    }

    /// Sends at least one byte.
    pub(super) async fn write_some(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let mut written = if self.parts.is_empty() {
            // writev costs more than send.
            stream.write(&self.tail).await?
        } else {
            stream.write_vectored(&self.slices()).await?
        };
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.parts_bytes = self.parts_bytes.saturating_sub(written);
        while let Some(part) = self.parts.pop_front_if(|part| part.len() <= written) {
            written -= part.len();
        }
        match self.parts.front_mut() {
            Some(part) => part.advance(written),
            None if written == self.tail.len() => self.tail.clear(),
            None => self.tail.advance(written),
        }
        Ok(())
    }

    fn slices(&self) -> Vec<IoSlice<'_>> {
        let parts = self
            .parts
            .iter()
            .map(|part| &part[..])
            .chain([&self.tail[..]]);
        parts.take(PARTS_MAX).map(IoSlice::new).collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn only_a_small_buffer_outlives_its_replies() {
        for (bytes, is_kept) in [(100, true), (KEPT_BYTES_MAX + 100, false)] {
            // Partial writes leave little of the buffer's capacity in sight.
            let (mut output, (mut near, mut far)) = (Output::default(), tokio::io::duplex(30));
            output.tail().extend_from_slice(&vec![b'x'; bytes]);
            while !output.is_empty() {
                output.write_some(&mut near).await.unwrap();
                assert!(far.read(&mut [0; 30]).await.unwrap() > 0);
            }
            output.release();
            assert_eq!(output.tail().try_reclaim(100), is_kept, "{bytes} bytes");
        }
    }

    #[tokio::test]
    async fn partial_writes_keep_the_order_of_copied_and_shared_values() {
        for window in [7, SHARED_BYTES_MIN, 5_000, 1 << 20] {
            let (mut output, mut expected) = (Output::default(), BytesMut::new());
            for number in 0..PARTS_MAX {
                let value = vec![number as u8; SHARED_BYTES_MIN - 1 + number % 3];
                blob(&mut expected, b'$', &value);
                output.push_value(value.into());
            }
            let (mut near, mut far) = tokio::io::duplex(window);
            let mut received = Vec::with_capacity(expected.len());
            while !output.is_empty() {
                output.write_some(&mut near).await.unwrap();
                far.read_buf(&mut received).await.unwrap();
                assert_eq!(received.len() + output.len(), expected.len());
            }
            assert!(received == expected);
        }
    }
}
