//! LZ4 compression of log entries sent between regions. Snapshots do not need it, because RocksDB's
//! files are already compressed.

use bytes::Bytes;
use holdfast_proto::{
    limits::PEER_MESSAGE_BYTES_MAX,
    peer::{Entry, PackedEntries},
};
use prost::Message as _;
use tonic::Status;

/// Anything smaller fits in one packet anyway.
const BYTES_MIN: usize = 1 << 10;
/// The size of the length prefix of an LZ4 block.
const LENGTH_BYTES: usize = 4;

/// Compresses entries. Returns `None` if they are small or it saves less than 10%.
pub(crate) fn pack(entries: &[Entry]) -> Option<Bytes> {
    let bytes: usize = entries.iter().map(Entry::encoded_len).sum();
    if bytes < BYTES_MIN {
        return None;
    }
    let entries = PackedEntries {
        entries: entries.to_vec(),
    };
    let packed = lz4_flex::block::compress_prepend_size(&entries.encode_to_vec());
    (packed.len() < bytes / 10 * 9).then(|| packed.into())
}

pub(crate) fn unpack(packed: &[u8]) -> Result<Vec<Entry>, Status> {
    let length = packed.first_chunk::<LENGTH_BYTES>();
    let length = length.map_or(0, |length| u32::from_le_bytes(*length)) as usize;
    if length > PEER_MESSAGE_BYTES_MAX {
        return Err(Status::out_of_range("compressed entries are too large"));
    }
    let damaged = |why: &dyn std::fmt::Display| {
        Status::invalid_argument(format!("compressed entries are damaged: {why}"))
    };
    let bytes =
        lz4_flex::block::decompress_size_prepended(packed).map_err(|error| damaged(&error))?;
    let entries = PackedEntries::decode(Bytes::from(bytes)).map_err(|error| damaged(&error))?;
    Ok(entries.entries)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{LogId, entry::Payload};

    use super::*;

    fn entries(commands: impl Into<Bytes>) -> Vec<Entry> {
        let log_id = Some(LogId { term: 3, index: 7 });
        let payload = Some(Payload::Commands(commands.into()));
        vec![Entry { log_id, payload }; 2]
    }

    #[test]
    fn only_compressible_entries_are_packed() {
        let json = entries(r#"{"name":"Ada","plan":"pro"}"#.repeat(100));
        let packed = pack(&json).unwrap();
        assert!(packed.len() < 500, "{}", packed.len());
        assert_eq!(unpack(&packed).unwrap(), json);

        let noise: Vec<u8> = (0..4_000).map(|_| rand::random()).collect();
        let noise = entries(noise);
        assert_eq!(pack(&noise[..1]), None);
        assert_eq!(pack(&entries("short")), None);
    }

    #[test]
    fn corrupt_or_oversized_pack_is_rejected() {
        let packed = pack(&entries("a".repeat(4_000))).unwrap();
        assert!(unpack(&packed[..packed.len() / 2]).is_err());
        assert!(unpack(&[]).is_err() && unpack(&[1, 0]).is_err());
        let huge = [&u32::MAX.to_le_bytes()[..], &packed[4..]].concat();
        assert_eq!(unpack(&huge).unwrap_err().code(), tonic::Code::OutOfRange);
    }
}
