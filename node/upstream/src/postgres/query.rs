//! Wraps the configured query in SQL that builds the values on the server, so that every type has
//! PostgreSQL's own representation.
//!
//! ```text
//! one key     SELECT …                    WHERE id = $1         ─► a value
//! many        SELECT id AS key, …         WHERE id = ANY($1)    ─► a value for each of `$1` that has a row
//! ```
//! An oversized value is not transferred. Rows are matched to keys by the server's own comparison,
//! and an error caused by one key does not fail the others.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_proto::v1::FailureClass;
use tokio_postgres::{Client, Error, Row, error::SqlState, types::Type};

use super::{
    failure::{CallError, Redacted, key_failure},
    parameters::TextParam,
    statement::Statement,
    tags::ResultTags,
    transaction::{ReadTransaction, ServerRole},
};
use crate::{Batch, FetchFailed, Value, postgres::quoted};

/// The column of a batch query that identifies each row's key.
const KEY: &str = "key";
/// Expressions for [`Query::describe`]. The second yields nothing unless `$1` is an array.
const COLUMN_NAMES: &str = "json_object_keys(row_to_json(holdfast_row))";
const COLUMN_NAMES_IF_ARRAY: &str =
    "json_object_keys(CASE WHEN pg_typeof($1)::text LIKE '%[]' THEN row_to_json(holdfast_row) END)";
const NO_TAGS: &str = "'{}'::text[]";
const ONE_COLUMN: &str = "`result: value` needs exactly one column";
const ONE_COLUMN_AND_TAGS: &str = "`result: value` needs exactly one column besides `tags_column`";
const NO_ROW_ON_STANDBY: &str =
    "the query returned no row, but the server may be a lagging standby";
/// Maximum total size of the rows from one query.
const ROWS_BYTES_MAX: usize = 128 << 20;

/// How a query's rows become a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// All rows, as a JSON array.
    Rows,
    /// The one row, as a JSON object.
    Row,
    /// The one column of the one row, as it is.
    Value,
}

/// A configured statement and the shape of its result.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) statement: Statement,
    pub(super) shape: Shape,
    pub(super) tags: Option<ResultTags>,
    /// Decides whether the statement takes an array of keys. With a size of 1, it may or may not.
    pub(super) batch: Batch,
    pub(super) bytes_max: u64,
    pub(super) transaction: ReadTransaction,
    /// Counts the keys for which a standby had no row.
    pub(super) standby_misses: AtomicU64,
}

/// The SQL that wraps a [`Query`].
#[derive(Debug)]
pub(super) struct GeneratedSql {
    text: String,
    /// Whether `$1` is an array of keys.
    takes_array: bool,
}

/// What the rows of one key amount to.
#[derive(Debug, Clone)]
pub(super) struct KeyRows {
    /// `None` means not found.
    pub(super) value: Option<Value>,
    pub(super) tags: Vec<String>,
}

pub(super) type KeyResult = Result<KeyRows, FetchFailed>;

impl Query {
    /// Returns a result for each key's parameters, in order. `cached_sql` belongs to the session.
    pub(super) async fn fetch(
        &self,
        client: &Client,
        cached_sql: &mut Option<GeneratedSql>,
        keys: &[&[TextParam]],
    ) -> Result<Vec<KeyResult>, CallError> {
        let sql = match cached_sql.take() {
            Some(sql) => sql,
            None => match self.sql(client, keys).await? {
                Ok(sql) => sql,
                Err(failed) => return Ok(vec![Err(failed); keys.len()]),
            },
        };
        let sql = cached_sql.insert(sql);
        let mut found = Vec::with_capacity(keys.len());
        let mut pending = vec![keys];
        while let Some(part) = pending.pop() {
            let error = match self.run(client, sql, part).await {
                Ok(results) => {
                    found.extend(results);
                    continue;
                }
                Err(error) => error,
            };
            let Some(failed) = key_failure(&error) else {
                return Err(self.query_failure(error));
            };
            if part.len() == 1 {
                found.push(Err(failed.because(Redacted(&error))));
                continue;
            }
            // A query that fails without any key, as for a missing privilege, is not worth splitting.
            if part.len() == keys.len() && failed.class == FailureClass::Status {
                self.run(client, sql, &[]).await?;
            }
            let (first, second) = part.split_at(part.len() / 2);
            pending.extend([second, first]);
        }
        Ok(found)
    }

    /// Returns the SQL to run, in the form that the configuration and the statement call for. The
    /// inner error is that of the only key, with whose parameters the statement was described.
    async fn sql(
        &self,
        client: &Client,
        keys: &[&[TextParam]],
    ) -> Result<Result<GeneratedSql, FetchFailed>, CallError> {
        let is_required = self.batch.keys > 1;
        if is_required || (self.batch == Batch::OF_ONE && self.statement.parameters() == 1) {
            match self.batch_columns(client).await {
                Ok(columns) => {
                    let no_keys = self.parameters(&[], true);
                    let columns = self.without_tags(client, columns, no_keys).await?;
                    return Ok(Ok(self.limit_size(&self.grouped_sql(&columns, true), true)));
                }
                Err(CallError::WrongShape(_)) if !is_required => {}
                // A scalar type, such as `date`, has rejected the empty array.
                Err(CallError::Query(error)) if !is_required && key_failure(&error).is_some() => {}
                Err(error) => return Err(error),
            }
        }
        if self.tags.is_none() {
            return Ok(Ok(self.limit_size(&self.single_sql(), false)));
        }
        let parameters = self.parameters(keys, false);
        let columns = match self
            .describe(client, COLUMN_NAMES, parameters.clone())
            .await
        {
            Ok(columns) => self.without_tags(client, columns, parameters).await?,
            Err(error) => {
                return match key_failure(&error) {
                    Some(failed) => Ok(Err(failed.because(Redacted(&error)))),
                    None => Err(error.into()),
                };
            }
        };
        Ok(Ok(
            self.limit_size(&self.grouped_sql(&columns, false), false)
        ))
    }

    fn parameters(&self, keys: &[&[TextParam]], as_array: bool) -> Vec<TextParam> {
        if as_array {
            vec![TextParam::array(keys.iter().filter_map(|key| key.first()))]
        } else {
            let all = keys.iter().copied().flatten();
            all.take(self.statement.parameters()).cloned().collect()
        }
    }

    async fn run(
        &self,
        client: &Client,
        sql: &GeneratedSql,
        keys: &[&[TextParam]],
    ) -> Result<Vec<KeyResult>, Error> {
        let parameters = self.parameters(keys, sql.takes_array);
        let no_rows = KeyRows {
            value: (self.shape == Shape::Rows).then(|| value(b"[]", Type::JSON.oid())),
            tags: Vec::new(),
        };
        let mut found: Vec<KeyResult> = vec![Ok(no_rows); keys.len()];
        let mut left = ROWS_BYTES_MAX;
        let on_row = |row: Row| {
            left = left.saturating_sub(row.raw_size_bytes());
            let place = row.try_get::<_, i64>(0)?.checked_sub(1);
            let place = place.and_then(|place| usize::try_from(place).ok());
            if let Some(found) = place.and_then(|place| found.get_mut(place)) {
                *found = match left {
                    0 => Err(FailureClass::Overloaded.into()),
                    _ => self.found(&row)?,
                };
            }
            Ok(())
        };
        let role = self
            .transaction
            .query(client, &sql.text, parameters, on_row)
            .await?;
        if role == ServerRole::Standby {
            for result in &mut found {
                if let Ok(KeyRows { value: None, tags }) = result {
                    self.standby_misses.fetch_add(1, Ordering::SeqCst);
                    if tags.is_empty() {
                        *result = Err(FetchFailed::NOT_FOUND.because(NO_ROW_ON_STANDBY));
                    }
                }
            }
        }
        Ok(found)
    }

    fn found(&self, row: &Row) -> Result<KeyResult, Error> {
        let (rows, is_null): (i64, bool) = (row.try_get(1)?, row.try_get(2)?);
        if rows > 1 && self.shape != Shape::Rows {
            let failed = FetchFailed::from(FailureClass::Malformed);
            return Ok(Err(
                failed.because("the query returns more than one row for a key")
            ));
        }
        let too_large = Ok(Err(FailureClass::TooLarge.into()));
        let value = match row.try_get::<_, Option<&[u8]>>(4)? {
            Some(body) => Some(value(body, row.try_get(3)?)),
            None if is_null => None,
            None => return too_large,
        };
        let Some(tags) = row.try_get::<_, Option<Vec<String>>>(5)? else {
            return too_large;
        };
        // Tags that do not fit an entry still travel between nodes with the value.
        let value_bytes = value.as_ref().map_or(0, |value| value.body.len());
        let bytes = value_bytes + tags.iter().map(String::len).sum::<usize>();
        if bytes as u64 > self.bytes_max {
            return too_large;
        }
        Ok(Ok(KeyRows { value, tags }))
    }

    fn query_failure(&self, error: Error) -> CallError {
        let has_extra_columns = error.as_db_error().is_some_and(|error| {
            *error.code() == SqlState::SYNTAX_ERROR && error.routine() == Some("transformSubLink")
        });
        if has_extra_columns && self.shape == Shape::Value {
            CallError::WrongShape(ONE_COLUMN.to_owned())
        } else {
            error.into()
        }
    }

    /// Evaluates a text `expression` on `holdfast_row`, a row of nulls with the query's columns, without
    /// reading a row. This uses SQL because `tokio-postgres` describes only named statements.
    async fn describe(
        &self,
        client: &Client,
        expression: &str,
        parameters: Vec<TextParam>,
    ) -> Result<Vec<String>, Error> {
        let sql = format!(
            "SELECT {expression} \
             FROM (SELECT holdfast_empty.* FROM (SELECT 1) AS holdfast_one \
             LEFT JOIN (SELECT * FROM ({}) AS holdfast_query LIMIT 0) AS holdfast_empty ON true) AS holdfast_row",
            self.statement
        );
        let mut texts = Vec::new();
        let on_row = |row: Row| {
            texts.push(row.try_get(0)?);
            Ok(())
        };
        self.transaction
            .query(client, &sql, parameters, on_row)
            .await?;
        Ok(texts)
    }

    /// Checks the tags column, if there is one, and returns the other `columns`.
    async fn without_tags(
        &self,
        client: &Client,
        mut columns: Vec<String>,
        parameters: Vec<TextParam>,
    ) -> Result<Vec<String>, CallError> {
        let Some(tags) = &self.tags else {
            return Ok(columns);
        };
        tags.remove_from(&mut columns)?;
        if self.shape == Shape::Value && columns.len() != 1 {
            return Err(CallError::WrongShape(ONE_COLUMN_AND_TAGS.to_owned()));
        }
        let type_name = self.describe(client, &tags.type_sql(), parameters).await?;
        tags.check_type(&type_name.concat())?;
        Ok(columns)
    }

    /// Checks a batch query, and returns its column names other than `key`.
    async fn batch_columns(&self, client: &Client) -> Result<Vec<String>, CallError> {
        let mut columns = match self
            .describe(client, COLUMN_NAMES_IF_ARRAY, self.parameters(&[], true))
            .await
        {
            // `$1` has a scalar type that cannot parse an empty array.
            Err(error) if error.code() == Some(&SqlState::INVALID_TEXT_REPRESENTATION) => {
                Vec::new()
            }
            described => described?,
        };
        let takes_array = !columns.is_empty();
        let all = columns.len();
        columns.retain(|column| column != KEY);
        let problem = if !takes_array {
            "with `batch_size`, `$1` must be an array, as in `WHERE id = ANY($1)`"
        } else if all - columns.len() != 1 {
            "with `batch_size`, it must return one column named `key` that identifies each row"
        } else if self.shape == Shape::Value && self.tags.is_none() && columns.len() != 1 {
            ONE_COLUMN
        } else {
            return Ok(columns);
        };
        Err(CallError::WrongShape(problem.to_owned()))
    }

    /// Wraps a query for `(place, row count, type OID, text, tags)` so that it returns the value as
    /// bytes. The value and the tags are null if they are too large.
    fn limit_size(&self, inner: &str, takes_array: bool) -> GeneratedSql {
        // `bytea` doubles in size as text. `found` enforces the exact limit.
        let sent_max = 2 * self.bytes_max + 2;
        let text = format!(
            "SELECT place, number, value IS NULL, type, \
             CASE WHEN octet_length(value) > {sent_max} THEN NULL \
             WHEN type = 'bytea'::regtype THEN value::bytea ELSE convert_to(value, 'UTF8') END, \
             CASE WHEN octet_length(array_to_string(tags, '')) <= {sent_max} THEN tags END \
             FROM ({inner} OFFSET 0) AS holdfast_answer(place, number, type, value, tags)"
        );
        GeneratedSql { text, takes_array }
    }

    /// Returns SQL that yields one row, with a null value if nothing matches. The server rejects
    /// multiple matches.
    fn single_sql(&self) -> String {
        let query = &self.statement;
        let value = match self.shape {
            Shape::Rows => format!(
                "SELECT coalesce(json_agg(holdfast_row), '[]') FROM ({query}) AS holdfast_row"
            ),
            Shape::Row => {
                format!("SELECT row_to_json(holdfast_row) FROM ({query}) AS holdfast_row")
            }
            Shape::Value => query.to_string(),
        };
        let (oid, text) = type_and_text("value");
        format!(
            "SELECT 1::bigint, 1::bigint, {oid}, {text}, {NO_TAGS} FROM (SELECT ({value}) OFFSET 0) AS holdfast_value(value)"
        )
    }

    /// Returns SQL that yields a row count, a value and tags for each key that has rows. The configured
    /// query comes first, because the server infers the type of `$1` from it.
    fn grouped_sql(&self, columns: &[String], takes_array: bool) -> String {
        let query = &self.statement;
        let names = columns.iter().map(|column| quoted(column));
        let columns: Vec<String> = names.map(|name| format!("holdfast_rows.{name}")).collect();
        let columns = columns.join(", ");
        let json = Type::JSON.oid();
        let value = match self.shape {
            Shape::Rows => format!(
                "{json}::oid, json_agg(holdfast_row ORDER BY holdfast_rows.holdfast_number)::text"
            ),
            Shape::Row => format!("{json}::oid, (array_agg(row_to_json(holdfast_row)::text))[1]"),
            Shape::Value => {
                let (oid, text) = type_and_text(&columns);
                format!("min({oid}), (array_agg({text}))[1]")
            }
        };
        let tags = self.tags.as_ref();
        let tags = tags.map_or_else(|| NO_TAGS.to_owned(), ResultTags::union_sql);
        let wanted = if takes_array {
            "unnest($1) WITH ORDINALITY AS holdfast_wanted(key, place) ON holdfast_wanted.key = holdfast_rows.key"
        } else {
            "(SELECT 1::bigint) AS holdfast_wanted(place) ON true"
        };
        format!(
            "SELECT holdfast_wanted.place, count(*), {value}, {tags} \
             FROM (SELECT *, row_number() OVER () AS holdfast_number FROM ({query}) AS holdfast_query) AS holdfast_rows \
             JOIN {wanted} \
             CROSS JOIN LATERAL (SELECT {columns}) AS holdfast_row \
             GROUP BY holdfast_wanted.place"
        )
    }
}

/// Returns SQL expressions for the type OID and the text of a column of any type.
fn type_and_text(column: &str) -> (String, String) {
    // `coalesce` with an untyped null resolves a domain to its base type.
    let oid = format!("pg_typeof(coalesce({column}, NULL))::oid");
    // A cast would strip the padding of `char(n)`.
    let text = format!(
        "CASE WHEN {oid} = 'bpchar'::regtype AND {column} IS NOT NULL THEN concat({column}) ELSE {column}::text END"
    );
    (oid, text)
}

fn value(body: &[u8], type_oid: u32) -> Value {
    let content_type = match Type::from_oid(type_oid).as_ref() {
        Some(&Type::BYTEA) => "application/octet-stream",
        Some(&Type::JSON | &Type::JSONB) => "application/json",
        Some(&Type::XML) => "application/xml",
        _ => "text/plain; charset=utf-8",
    };
    Value {
        body: Bytes::copy_from_slice(body),
        content_type: content_type.to_owned(),
    }
}
