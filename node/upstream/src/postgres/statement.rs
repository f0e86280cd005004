//! Scans configured SQL just enough to check that it is a single query and to count its parameters.
//!
//! Strings, quoted identifiers and comments are skipped as PostgreSQL does. All other validation is
//! left to the server.

use std::fmt;

/// The keywords that a query may start with.
const QUERIES: [&str; 4] = ["select", "with", "values", "table"];

/// One query, without a semicolon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    text: String,
    /// The highest parameter number.
    parameters: usize,
}

/// Why a text is not a single query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidStatement {
    #[error("the query is empty")]
    Empty,
    #[error("the query has more than one statement")]
    Several,
    #[error("the query must start with SELECT, WITH, VALUES or TABLE")]
    NoQuery,
    #[error("the query has {0} that is never closed")]
    Unclosed(&'static str),
    #[error("the query contains a control character")]
    Control,
}

/// A lexical token of SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SqlToken {
    /// White space or a comment.
    Blank,
    Semicolon,
    Parameter(usize),
    Other,
}

impl Statement {
    pub fn parse(text: &str) -> Result<Self, InvalidStatement> {
        if text.chars().any(|c| c.is_control() && !c.is_whitespace()) {
            return Err(InvalidStatement::Control);
        }
        let (mut start, mut end, mut parameters) = (None, 0, 0);
        let (mut at, mut has_ended) = (0, false);
        while at < text.len() {
            let (token, bytes) = token(&text[at..])?;
            match token {
                SqlToken::Blank => {}
                SqlToken::Semicolon => has_ended |= start.is_some(),
                _ if has_ended => return Err(InvalidStatement::Several),
                SqlToken::Parameter(_) | SqlToken::Other => {
                    start.get_or_insert(at);
                    end = at + bytes;
                }
            }
            if let SqlToken::Parameter(number) = token {
                parameters = parameters.max(number);
            }
            at += bytes;
        }
        let text = &text[start.ok_or(InvalidStatement::Empty)?..end];
        let first = text.split(|c: char| !c.is_alphanumeric()).next();
        let first = first.unwrap_or_default().to_lowercase();
        if text.starts_with('(') || QUERIES.contains(&&*first) {
            Ok(Self {
                text: text.to_owned(),
                parameters,
            })
        } else {
            Err(InvalidStatement::NoQuery)
        }
    }

    pub fn parameters(&self) -> usize {
        self.parameters
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns the first token of `text` and its length. `text` must not be empty.
fn token(text: &str) -> Result<(SqlToken, usize), InvalidStatement> {
    let other = |bytes| Ok((SqlToken::Other, bytes));
    let first = text.chars().next().unwrap_or(' ');
    match first {
        _ if text.starts_with("--") => Ok((
            SqlToken::Blank,
            text.find(['\n', '\r']).unwrap_or(text.len()),
        )),
        _ if text.starts_with("/*") => Ok((SqlToken::Blank, comment(text)?)),
        _ if text.starts_with(['e', 'E']) && text[1..].starts_with('\'') => {
            other(1 + quoted(&text[1..], true)?)
        }
        c if c.is_whitespace() => Ok((SqlToken::Blank, c.len_utf8())),
        ';' => Ok((SqlToken::Semicolon, 1)),
        '\'' | '"' => other(quoted(text, false)?),
        '$' => dollar(text),
        c if is_identifier_char(c) => {
            other(text.find(|c| !is_identifier_char(c)).unwrap_or(text.len()))
        }
        c => other(c.len_utf8()),
    }
}

/// Returns whether `c` can be part of an identifier, where `$` is allowed except at the start.
fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_' || c == '$' || !c.is_ascii() && !c.is_whitespace()
}

/// Returns the length of a quoted string or identifier, in which a doubled quote is an escape.
fn quoted(text: &str, has_escapes: bool) -> Result<usize, InvalidStatement> {
    let quote = text.as_bytes()[0];
    let mut at = 1;
    while let Some(&byte) = text.as_bytes().get(at) {
        match byte {
            b'\\' if has_escapes => at += 2,
            _ if byte == quote && text.as_bytes().get(at + 1) == Some(&quote) => at += 2,
            _ if byte == quote => return Ok(at + 1),
            _ => at += 1,
        }
    }
    Err(InvalidStatement::Unclosed(match quote {
        b'"' => "a `\"`",
        _ => "a `'`",
    }))
}

/// Returns the length of a block comment, which may be nested.
fn comment(text: &str) -> Result<usize, InvalidStatement> {
    let (mut at, mut depth) = (0, 0);
    while at < text.len() {
        let bytes = &text.as_bytes()[at..];
        match bytes {
            [b'/', b'*', ..] => depth += 1,
            [b'*', b'/', ..] => depth -= 1,
            _ => {
                at += 1;
                continue;
            }
        }
        at += 2;
        if depth == 0 {
            return Ok(at);
        }
    }
    Err(InvalidStatement::Unclosed("a `/*`"))
}

/// Scans a parameter or a dollar-quoted string.
fn dollar(text: &str) -> Result<(SqlToken, usize), InvalidStatement> {
    let after = &text[1..];
    let digits = after.len() - after.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    if digits > 0 {
        let number = after[..digits].parse().unwrap_or(usize::MAX);
        return Ok((SqlToken::Parameter(number), 1 + digits));
    }
    let tag = after.find(|c| !is_identifier_char(c) || c == '$');
    let Some(tag) = tag.filter(|&end| after[end..].starts_with('$')) else {
        return Ok((SqlToken::Other, 1));
    };
    let quote = &text[..tag + 2];
    match text[quote.len()..].find(quote) {
        Some(inside) => Ok((SqlToken::Other, inside + 2 * quote.len())),
        None => Err(InvalidStatement::Unclosed("a `$$`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_has_its_parameters_and_no_semicolon() {
        for (text, kept, parameters) in [
            ("SELECT 1", "SELECT 1", 0),
            (
                " select a FROM t WHERE id = $1 ; -- done",
                "select a FROM t WHERE id = $1",
                1,
            ),
            (
                "/* a /* nested; */ $9 */ VALUES ($2, $10)",
                "VALUES ($2, $10)",
                10,
            ),
            (
                "(SELECT 1) UNION (SELECT $1);;",
                "(SELECT 1) UNION (SELECT $1)",
                1,
            ),
            (
                "WITH a AS (TABLE b) SELECT * FROM a",
                "WITH a AS (TABLE b) SELECT * FROM a",
                0,
            ),
        ] {
            let parsed = Statement::parse(text).unwrap();
            assert_eq!(
                (parsed.to_string().as_str(), parsed.parameters()),
                (kept, parameters)
            );
        }
    }

    #[test]
    fn parser_ignores_literals_identifiers_and_comments() {
        for text in [
            "SELECT '; $1 -- ', 'it''s; $2'",
            r"SELECT E'\'; $1'",
            r"SELECT 'a backslash \' AS x",
            "SELECT \"a;\"\"$1\" FROM t",
            "SELECT $$; $1 ' $$, $a$ $$; $1 $a$",
            "SELECT a$1, größe$2 FROM t -- ; $1",
            "SELECT 1 /* ; $1 */",
        ] {
            let parsed = Statement::parse(text);
            assert_eq!(parsed.map(|parsed| parsed.parameters()), Ok(0), "{text}");
        }
    }

    #[test]
    fn only_a_single_query_is_accepted() {
        use InvalidStatement::*;
        for (text, why) in [
            ("", Empty),
            (" ; -- nothing", Empty),
            ("SELECT 1; SELECT 2", Several),
            ("SELECT 1; DROP TABLE t", Several),
            ("DELETE FROM t", NoQuery),
            ("selected", NoQuery),
            ("SELECT 'a", Unclosed("a `'`")),
            ("SELECT \"a", Unclosed("a `\"`")),
            ("SELECT $a$ $$", Unclosed("a `$$`")),
            ("SELECT /* /* */", Unclosed("a `/*`")),
            ("SELECT '\0'", Control),
        ] {
            assert_eq!(Statement::parse(text), Err(why), "{text}");
        }
    }
}
