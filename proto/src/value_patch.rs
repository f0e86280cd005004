//! Computes and applies the difference between two values that differ in one place.

use bytes::Bytes;

use crate::peer::ValuePatch;

/// Values are compared in blocks, which is far faster than byte by byte.
const BLOCK_BYTES: usize = 32;
/// The largest patch that a record keeps. Scans and sweeps read records, so these must stay small.
const PATCH_BYTES_MAX: usize = 16 << 10;

#[doc(hidden)]
impl ValuePatch {
    /// Returns a patch that turns `old` into `new`.
    pub fn between(old: &[u8], new: &[u8]) -> Self {
        let suffix = equal_bytes(old.rchunks(BLOCK_BYTES), new.rchunks(BLOCK_BYTES));
        let (old, rest) = (&old[..old.len() - suffix], &new[..new.len() - suffix]);
        let prefix = equal_bytes(old.chunks(BLOCK_BYTES), rest.chunks(BLOCK_BYTES));
        Self {
            prefix_bytes: prefix as u64,
            suffix_bytes: suffix as u64,
            middle: Bytes::copy_from_slice(&rest[prefix..]),
        }
    }

    /// Returns the patched value, or `None` if `old` is shorter than the parts that are kept.
    pub fn apply(&self, old: &[u8]) -> Option<Bytes> {
        let [prefix, _, suffix] = self.split(old)?;
        Some([prefix, &self.middle[..], suffix].concat().into())
    }

    /// Returns whether an entry's record can keep this patch. Otherwise apply writes the whole value.
    pub fn fits_record(&self) -> bool {
        self.middle.len() <= PATCH_BYTES_MAX
    }

    /// Returns this patch with the middle that makes it yield `value`.
    pub fn yielding(self, value: &[u8]) -> Option<Self> {
        let [_, middle, _] = self.split(value)?;
        Some(Self {
            middle: Bytes::copy_from_slice(middle),
            ..self
        })
    }

    /// Returns one patch with the effect of `earlier` and then this one. `value` is their result.
    pub fn after(&self, earlier: &Self, value: &[u8]) -> Option<Self> {
        let both = Self {
            prefix_bytes: self.prefix_bytes.min(earlier.prefix_bytes),
            suffix_bytes: self.suffix_bytes.min(earlier.suffix_bytes),
            middle: Bytes::new(),
        };
        both.yielding(value)
    }

    fn split<'v>(&self, value: &'v [u8]) -> Option<[&'v [u8]; 3]> {
        let (prefix, rest) = value.split_at_checked(self.prefix_bytes.try_into().ok()?)?;
        let middle_bytes = rest.len().checked_sub(self.suffix_bytes.try_into().ok()?)?;
        let (middle, suffix) = rest.split_at(middle_bytes);
        Some([prefix, middle, suffix])
    }
}

/// Returns the size of the leading blocks that are equal.
fn equal_bytes<'v>(
    old: impl Iterator<Item = &'v [u8]>,
    new: impl Iterator<Item = &'v [u8]>,
) -> usize {
    let equal = old.zip(new).take_while(|(old, new)| old == new);
    equal.map(|(block, _)| block.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patches_apply_alone_and_combined() {
        // Runs of one byte let the common prefix and suffix overlap.
        let sizes = [0, 1, 32, 70];
        let mut values = Vec::new();
        for (before, after) in sizes
            .iter()
            .flat_map(|&one| sizes.map(|other| (one, other)))
        {
            let around = |middle| format!("{}{middle}{}", "a".repeat(before), "a".repeat(after));
            values.extend(["", "b", "cd"].map(around).map(Bytes::from));
        }
        for old in &values {
            for next in &values {
                let first = ValuePatch::between(old, next);
                assert_eq!(first.apply(old).as_ref(), Some(next));
                for last in &values {
                    let both = ValuePatch::between(next, last).after(&first, last);
                    assert_eq!(both.unwrap().apply(old).as_ref(), Some(last));
                }
            }
        }
    }

    #[test]
    fn patch_omits_the_equal_ends() {
        let value = |middle| format!("{}{middle}{}", "a".repeat(1_000), "z".repeat(100_000));
        let patch = ValuePatch::between(value("9").as_bytes(), value("10").as_bytes());
        assert!(patch.middle.len() < 2 * BLOCK_BYTES, "{patch:?}");
        assert_eq!(patch.apply(&[0; 100_000]), None);
    }
}
