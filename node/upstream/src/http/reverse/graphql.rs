//! Tells GraphQL queries from requests that may change something, and judges responses.
//!
//! Servers differ in which of two conflicting inputs they obey, so a request with any part that is not
//! understood here is no query.

use std::borrow::Cow;

use apollo_parser::{
    Parser,
    cst::{Definition, OperationDefinition},
};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Map, Value};
use url::form_urlencoded;

/// The same as `serde_json`'s limit for the body around the document.
const NESTING_MAX: usize = 128;
/// A parser's message may quote any amount of its input.
const MESSAGE_CHARS_MAX: usize = 200;

/// Why a request may be a write, as a clause for its caller.
pub type WriteReason = Cow<'static, str>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct GraphqlRequest {
    query: Option<String>,
    operation_name: Option<String>,
    #[serde(rename = "variables")]
    _variables: Option<Value>,
    extensions: Option<Map<String, Value>>,
}

#[derive(Deserialize)]
struct GraphqlResponse {
    data: Option<IgnoredAny>,
    errors: Option<Vec<Value>>,
}

/// The result of a GraphQL response, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GraphqlResult {
    Data,
    /// It has data, and its errors only say that some objects do not exist.
    PartlyFound,
    /// It has no data, because the object or the persisted query does not exist.
    NotFound,
    /// It has other errors, or is no GraphQL response at all.
    Failed,
}

/// Checks that a POST's body is certainly a query, or a batch of them.
pub fn check_query(content_type: &str, body: &[u8]) -> Result<(), WriteReason> {
    let content_type = content_type.to_ascii_lowercase().replace([' ', '"'], "");
    match content_type.trim_end_matches(";charset=utf-8") {
        "application/json" => match batch::<GraphqlRequest>(body) {
            Ok(batch) if batch.is_empty() => Err("its batch is empty".into()),
            Ok(batch) => batch.iter().try_for_each(GraphqlRequest::check),
            Err(error) => {
                let message = error.to_string();
                Err(format!(
                    "its JSON is not a valid GraphQL request: {message:.MESSAGE_CHARS_MAX$}"
                )
                .into())
            }
        },
        "application/graphql" => {
            let document = str::from_utf8(body).map_err(|_| "its body is not valid UTF-8")?;
            check_document(document, "")
        }
        _ => Err("its Content-Type is not application/json or application/graphql in UTF-8".into()),
    }
}

/// Checks that the query string of a GET has no document, or one that is certainly a query.
pub fn check_query_string(query: &str) -> Result<(), WriteReason> {
    let values = |wanted: &str| -> Vec<_> {
        let pairs = form_urlencoded::parse(query.as_bytes());
        let named = pairs.filter(|(name, _)| name.eq_ignore_ascii_case(wanted));
        named.map(|(_, value)| value).collect()
    };
    match (&values("query")[..], &values("operationName")[..]) {
        ([], _) => Ok(()),
        ([document], []) => check_document(document, ""),
        ([document], [name]) => check_document(document, name),
        _ => Err("it repeats the parameter `query` or `operationName`".into()),
    }
}

/// Returns the result of a response, or the worst of a batch.
pub(super) fn result(body: &[u8]) -> GraphqlResult {
    let responses = batch::<GraphqlResponse>(body).unwrap_or_default();
    let results = responses.iter().map(GraphqlResponse::result);
    results.max().unwrap_or(GraphqlResult::Failed)
}

impl GraphqlResponse {
    fn result(&self) -> GraphqlResult {
        let errors = self.errors.as_deref().unwrap_or_default();
        match (self.data.is_some(), errors.is_empty()) {
            _ if !errors.iter().all(is_not_found) => GraphqlResult::Failed,
            (true, true) => GraphqlResult::Data,
            (true, false) => GraphqlResult::PartlyFound,
            (false, false) => GraphqlResult::NotFound,
            (false, true) => GraphqlResult::Failed,
        }
    }
}

/// Servers put an error's code in different fields, and spell it as `NOT_FOUND`, `not-found` or
/// `PersistedQueryNotFound`.
fn is_not_found(error: &Value) -> bool {
    let text = |pointer| error.pointer(pointer).and_then(Value::as_str);
    let codes = [
        "/type",
        "/errorType",
        "/extensions/code",
        "/extensions/classification",
        "/extensions/errorType",
    ];
    text("/message") == Some("PersistedQueryNotFound")
        || codes.into_iter().filter_map(text).any(|code| {
            let letters = code.to_ascii_lowercase().replace(['_', '-', ' '], "");
            letters.ends_with("notfound")
        })
}

impl GraphqlRequest {
    fn check(&self) -> Result<(), WriteReason> {
        // A server may run the persisted operation instead of the document.
        let mut extensions = self.extensions.iter().flat_map(Map::keys);
        if extensions.any(|name| name.to_ascii_lowercase().contains("persisted")) {
            return Err("it names a persisted query, which is a read only in a GET".into());
        }
        let document = self.query.as_deref().ok_or("it has no `query`")?;
        check_document(document, self.operation_name.as_deref().unwrap_or_default())
    }
}

/// Parses one JSON object, or a list of them.
fn batch<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<Vec<T>> {
    if json.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice(json)
    } else {
        serde_json::from_slice(json).map(|one| vec![one])
    }
}

/// Checks that the document is valid, and each operation that `name` can select is a query. An
/// empty name can select any.
fn check_document(document: &str, name: &str) -> Result<(), WriteReason> {
    let tree = Parser::new(document).recursion_limit(NESTING_MAX).parse();
    if tree.errors().any(apollo_parser::Error::is_limit) {
        return Err(format!("its document nests deeper than {NESTING_MAX} levels").into());
    }
    if let Some(error) = tree.errors().next() {
        let (index, message) = (error.index(), error.message());
        return Err(format!(
            "its document has a syntax error at byte {index}: {message:.MESSAGE_CHARS_MAX$}"
        )
        .into());
    }
    let is_selected = |operation: &OperationDefinition| {
        name.is_empty() || operation.name().is_some_and(|own| &*own.text() == name)
    };
    let mut is_found = false;
    for definition in tree.document().definitions() {
        match definition {
            Definition::OperationDefinition(operation) if is_selected(&operation) => {
                let kind = operation.operation_type();
                if kind.is_some_and(|kind| kind.query_token().is_none()) {
                    return Err("it has a mutation or a subscription".into());
                }
                is_found = true;
            }
            Definition::OperationDefinition(_) | Definition::FragmentDefinition(_) => {}
            _ => return Err("its document has a schema definition".into()),
        }
    }
    if !is_found {
        return Err("its document has no operation, or none that matches `operationName`".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_query(content_type: &str, body: &[u8]) -> bool {
        check_query(content_type, body).is_ok()
    }

    #[test]
    fn only_certain_queries_are_reads() {
        let both = "query Q { a } mutation M { b }";
        let named = |name: &str| format!(r#"{{"query": "{both}", "operationName": {name}}}"#);
        for (body, expected) in [
            (r#"{"query": "{ a }"}"#, true),
            (
                r#"{"query": "query Q($i: ID) { a(i: $i) { ...F } } fragment F on A { b }", "variables": {"i": 1}}"#,
                true,
            ),
            (
                r##"{"query": "# mutation\n{ mutation(a: \"} mutation {\") }", "operationName": null}"##,
                true,
            ),
            (
                r#"{"query": "{ a }", "extensions": {"clientLibrary": {}}}"#,
                true,
            ),
            (r#"[{"query": "{ a }"}, {"query": "{ b }"}]"#, true),
            (&named(r#""Q""#), true),
            (&named(r#""M""#), false),
            (&named(r#""X""#), false),
            (&named("null"), false),
            (
                r#"{"query": "query Q { a } mutation Q { b }", "operationName": "Q"}"#,
                false,
            ),
            (r##"{"query": "# query\n, mutation { a }"}"##, false),
            (r#"{"query": "\u006dutation { a }"}"#, false),
            (r#"{"query": "subscription { a }"}"#, false),
            (r#"{"query": "{ a"}"#, false),
            (r#"{"query": "type A { b: ID } { a }"}"#, false),
            (r#"{"query": ""}"#, false),
            (r#"{"query": "{ a }", "query": "mutation { a }"}"#, false),
            (r#"{"query": "{ a }", "Query": "mutation { a }"}"#, false),
            (r#"{"query": "{ a }", "documentId": "1"}"#, false),
            (
                r#"{"query": "{ a }", "extensions": {"persistedQuery": {}}}"#,
                false,
            ),
            (
                r#"[{"query": "{ a }"}, {"query": "mutation { b }"}]"#,
                false,
            ),
            ("[]", false),
        ] {
            assert_eq!(
                is_query("application/json", body.as_bytes()),
                expected,
                "{body}"
            );
        }
    }

    #[test]
    fn content_type_must_leave_no_doubt() {
        let body = br#"{"query": "{ a }"}"#;
        assert!(is_query("Application/JSON; charset=\"UTF-8\"", body));
        assert!(is_query("application/graphql", b"{ a }"));
        for other in [
            "",
            "application/x-www-form-urlencoded",
            "application/json; charset=utf-7",
        ] {
            assert!(!is_query(other, body), "{other}");
        }
    }

    #[test]
    fn deep_nesting_is_no_query() {
        for (levels, expected) in [(100, true), (129, false), (50_000, false)] {
            let nested =
                |open: &str, close: &str| open.repeat(levels) + "1" + &close.repeat(levels);
            for document in [
                "{a".repeat(levels) + &"}".repeat(levels),
                format!("{{a(b: {})}}", nested("[", "]")),
                format!("{{a(b: {})}}", nested("{c: ", "}")),
                format!("query($a: {}) {{a}}", nested("[", "]").replace('1', "ID")),
            ] {
                let found = is_query("application/graphql", document.as_bytes());
                assert_eq!(found, expected, "{levels} of {}", &document[..12]);
            }
            let body = format!(r#"{{"query": "{{a}}", "variables": {}}}"#, nested("[", "]"));
            assert_eq!(is_query("application/json", body.as_bytes()), expected);
        }
    }

    #[test]
    fn get_may_not_hide_a_mutation() {
        for (query, expected) in [
            ("extensions=hash", true),
            ("query=%7Ba%7D", true),
            ("query=mutation%7Ba%7D", false),
            ("query={a}&query=mutation{a}", false),
            ("query=query+Q{a}mutation+M{a}&operationName=M", false),
        ] {
            assert_eq!(check_query_string(query).is_ok(), expected, "{query}");
        }
    }

    #[test]
    fn response_has_data_or_is_not_found_or_has_failed() {
        use GraphqlResult::*;
        for (body, expected) in [
            (r#"{"data": {"errors": [1]}, "errors": []}"#, Data),
            (r#"[{"data": 1, "errors": null}]"#, Data),
            (
                r#"{"data": {}, "errors": [{"type": "NOT_FOUND"}]}"#,
                PartlyFound,
            ),
            (
                r#"{"errors": [{"extensions": {"code": "not-found"}}]}"#,
                NotFound,
            ),
            (
                r#"{"errors": [{"message": "PersistedQueryNotFound"}]}"#,
                NotFound,
            ),
            (r#"{"errors": [{"message": "host not found"}]}"#, Failed),
            (
                r#"{"data": 1, "errors": [{"type": "NOT_FOUND"}, {}]}"#,
                Failed,
            ),
            (r#"[{"data": 1}, {"errors": [{}]}]"#, Failed),
            (r#"{"message": "Back soon"}"#, Failed),
            (r#"{"data": null}"#, Failed),
            ("[]", Failed),
            ("<h1>Maintenance</h1>", Failed),
        ] {
            assert_eq!(result(body.as_bytes()), expected, "{body}");
        }
    }
}
