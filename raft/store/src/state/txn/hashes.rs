//! Edits the fields of a Redis hash. Each edit builds a new value from the whole old one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_proto::{
    peer::{HashAction, TxnError},
    redis_hash::{self, Field},
};

use super::numbers::{Decimal, parse_integer};

/// The result of an edit.
#[derive(Default)]
pub(super) struct EditedHash {
    /// `None` if the hash is unchanged, and empty if it has no field left.
    pub(super) value: Option<Vec<u8>>,
    /// The number of fields that were created or deleted, or the sum of integers.
    pub(super) number: i64,
    /// The sum of decimals.
    pub(super) decimal: Option<Bytes>,
}

/// Applies `action` with the encoded fields `operands` to a hash. `old` is empty for a missing key.
pub(super) fn edit(
    old: &[u8],
    action: HashAction,
    operands: &[u8],
) -> Result<EditedHash, TxnError> {
    let (name, operand) = redis_hash::fields(operands).next().unwrap_or_default();
    let current = || redis_hash::get(old, name);
    Ok(match action {
        HashAction::Unspecified => EditedHash::default(),
        HashAction::SetIfAbsent if current().is_some() => EditedHash::default(),
        HashAction::Set | HashAction::SetIfAbsent => {
            set(old, &redis_hash::fields(operands).collect::<Vec<_>>())
        }
        HashAction::Delete => delete(old, operands),
        HashAction::Add => {
            let terms = current().map_or(Some(0), parse_integer);
            let terms = terms.zip(parse_integer(operand));
            let (number, delta) = terms.ok_or(TxnError::NotInteger)?;
            let sum = number.checked_add(delta).ok_or(TxnError::Overflow)?;
            let text = sum.to_string();
            EditedHash {
                number: sum,
                ..set(old, &[(name, text.as_bytes())])
            }
        }
        HashAction::AddDecimal => {
            let terms = Decimal::parse(current().unwrap_or(b"0")).zip(Decimal::parse(operand));
            let (number, delta) = terms.ok_or(TxnError::NotDecimal)?;
            let sum = number.sum(delta).ok_or(TxnError::Overflow)?;
            let mut edited = set(old, &[(name, sum.as_bytes())]);
            edited.decimal = Some(sum.into());
            edited
        }
    })
}

/// Replaces existing fields in place, and appends the others. The last value of a name counts.
fn set(old: &[u8], fields: &[Field<'_>]) -> EditedHash {
    let mut pending: BTreeMap<&[u8], &[u8]> = fields.iter().copied().collect();
    let kept = redis_hash::fields(old);
    let mut value =
        redis_hash::encode(kept.map(|(name, value)| (name, pending.remove(name).unwrap_or(value))));
    let number = pending.len() as i64;
    let created = fields
        .iter()
        .filter_map(|&(name, _)| pending.remove_entry(name));
    value.extend(redis_hash::encode(created));
    EditedHash {
        value: Some(value),
        number,
        decimal: None,
    }
}

fn delete(old: &[u8], operands: &[u8]) -> EditedHash {
    let mut names: BTreeSet<&[u8]> = redis_hash::fields(operands).map(|(name, _)| name).collect();
    let named = names.len();
    let value =
        redis_hash::encode(redis_hash::fields(old).filter(|&(name, _)| !names.remove(name)));
    let deleted = named - names.len();
    EditedHash {
        value: (deleted > 0).then_some(value),
        number: deleted as i64,
        decimal: None,
    }
}
