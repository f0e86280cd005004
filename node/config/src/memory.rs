//! Parses the `memory` section.

use holdfast_proto::limits::VALUE_BYTES_MAX;
use holdfast_raft::MemoryBudget;

use crate::{
    Memory,
    fields::{Fields, SIZE_MAX, SectionKeys},
};

pub(crate) const MEMORY: SectionKeys = SectionKeys::new(&["limit", "max_bytes"]);

/// Less would leave no useful memory tier.
const LIMIT_MIN: u64 = 192 << 20;
const OVERHEAD_MIN: u64 = MemoryBudget::OVERHEAD_MIN as u64;

pub(crate) fn memory(mut fields: Fields<'_>) -> Memory {
    let limit_place = fields.place_of("limit");
    let limit = fields.size("limit", LIMIT_MIN..=SIZE_MAX);
    let max_bytes = fields.size("max_bytes", VALUE_BYTES_MAX as u64..=SIZE_MAX);
    if let (Some(limit), Some(max_bytes)) = (limit, max_bytes)
        && limit < max_bytes + OVERHEAD_MIN
    {
        let reason = format!(
            "`memory.limit` ({} MiB) must exceed `memory.max_bytes` ({} MiB) by at least {} MiB: raise the limit, or lower or remove `max_bytes`",
            limit >> 20,
            max_bytes.div_ceil(1 << 20),
            OVERHEAD_MIN >> 20
        );
        fields.problems.add(&limit_place, reason);
    }
    Memory { limit, max_bytes }
}
