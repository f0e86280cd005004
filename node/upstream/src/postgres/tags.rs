//! Takes an entry's tags from a column of the query's result.
//!
//! Tags that do not fit are never cut off, because the entry would outlive their invalidation. Nor is a
//! broader tag derived, which other senders of invalidations would not know: the operator names one.

use holdfast_proto::limits::TAGS_MAX;

use super::{failure::CallError, quoted};
use crate::{Content, Fetched, Value};

/// The types that the column may have, alone or as an array.
const TEXT_TYPES: [&str; 2] = ["text", "character varying"];
/// The content type of a value that stands for "not found". Unlike a failure, it can have tags.
const NULL_TYPE: &str = "application/vnd.holdfast.null";

/// The settings `tags_column` and `overflow_tags`.
#[derive(Debug, Clone)]
pub struct ResultTags {
    pub column: String,
    /// Replaces the column's tags if an entry cannot hold them. If empty, such a result is not stored.
    pub overflow: Vec<String>,
}

impl ResultTags {
    /// Returns whether `fetched` is a row with tags and a null value, which means "not found".
    pub fn is_null(&self, fetched: &Fetched) -> bool {
        matches!(&fetched.content, Content::Value(value) if value.content_type == NULL_TYPE)
    }

    pub(super) fn null() -> Value {
        Value {
            body: Default::default(),
            content_type: NULL_TYPE.to_owned(),
        }
    }

    /// Removes the column from the query's `columns`, which must have it once.
    pub(super) fn remove_from(&self, columns: &mut Vec<String>) -> Result<(), CallError> {
        let all = columns.len();
        columns.retain(|column| *column != self.column);
        match all - columns.len() {
            1 => Ok(()),
            count => Err(CallError::WrongShape(format!(
                "`tags_column` needs one column named `{}`, but the query returns {count}; name it with AS",
                self.column
            ))),
        }
    }

    /// Returns an SQL expression for the name of the column's base type in `holdfast_row`.
    pub(super) fn type_sql(&self) -> String {
        let column = quoted(&self.column);
        format!("pg_typeof(coalesce(holdfast_row.{column}, NULL))::text")
    }

    pub(super) fn check_type(&self, name: &str) -> Result<(), CallError> {
        if TEXT_TYPES.contains(&name.trim_end_matches("[]")) {
            return Ok(());
        }
        Err(CallError::WrongShape(format!(
            "`tags_column` `{}` has the type {name}; cast it to text or text[]",
            self.column
        )))
    }

    /// Returns an SQL aggregate for the distinct tags of a group of `holdfast_rows`.
    pub(super) fn union_sql(&self) -> String {
        let column = quoted(&self.column);
        // One tag too many shows that the overflow tags apply.
        let limit = if self.overflow.is_empty() {
            "ALL".to_owned()
        } else {
            (TAGS_MAX + 1).to_string()
        };
        // `ARRAY[…]` accepts a text or an array. The lists are aggregated as text, because their lengths
        // differ. The column's own collation might ignore case.
        format!(
            "ARRAY(SELECT DISTINCT holdfast_tag COLLATE \"C\" \
             FROM unnest(array_agg(ARRAY[coalesce(holdfast_rows.{column}, NULL)]::text)) AS holdfast_list, \
             unnest(holdfast_list::text[]) AS holdfast_tag \
             WHERE holdfast_tag IS NOT NULL LIMIT {limit})"
        )
    }
}
