//! Which series a PromQL expression asks for. Reads words, not syntax: promtool says whether it is an
//! expression at all. Must never know which metrics there are.

use std::collections::BTreeSet;

/// Before a list of labels in parentheses.
const LABELS_FOLLOW: [&str; 6] = [
    "by",
    "without",
    "on",
    "ignoring",
    "group_left",
    "group_right",
];
const OPERATORS: [&str; 6] = ["and", "or", "unless", "bool", "offset", "atan2"];

/// The names of series. What is called, as in `rate(`, or aggregates, as in `sum by (`, is none.
pub(crate) fn series(expression: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut rest = expression;
    while let Some(first) = rest.chars().next() {
        rest = match first {
            '"' | '\'' | '`' => after_quoted(rest),
            '{' => after_closing(rest, '}'),
            '[' => after_closing(rest, ']'),
            // With its unit, as in `5m`.
            '0'..='9' => rest.trim_start_matches(is_in_word),
            _ if is_in_word(first) => {
                let after = rest.trim_start_matches(is_in_word);
                let word = &rest[..rest.len() - after.len()];
                let next = after.trim_start();
                let is_aggregation = ["by", "without"]
                    .iter()
                    .any(|labels| next.starts_with(labels));
                if LABELS_FOLLOW.contains(&word) {
                    // `group_left` may stand alone.
                    if next.starts_with('(') {
                        after_closing(next, ')')
                    } else {
                        after
                    }
                } else {
                    if !OPERATORS.contains(&word) && !next.starts_with('(') && !is_aggregation {
                        names.insert(word.to_owned());
                    }
                    after
                }
            }
            other => &rest[other.len_utf8()..],
        };
    }
    names
}

fn is_in_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_' || letter == ':'
}

/// Behind the string that `text` begins with.
fn after_quoted(text: &str) -> &str {
    let mut letters = text.char_indices();
    let quote = letters.next().map(|(_, quote)| quote);
    while let Some((at, letter)) = letters.next() {
        if letter == '\\' {
            letters.next();
        } else if Some(letter) == quote {
            return &text[at + 1..];
        }
    }
    ""
}

/// Behind the bracket that closes the one `text` begins with; brackets in strings close nothing.
fn after_closing(text: &str, closing: char) -> &str {
    let mut rest = &text[1..];
    while let Some(first) = rest.chars().next() {
        if first == closing {
            return &rest[1..];
        }
        rest = match first {
            '"' | '\'' => after_quoted(rest),
            other => &rest[other.len_utf8()..],
        };
    }
    ""
}

#[test]
fn series_names_are_extracted_from_promql() {
    for (expression, expected) in [
        ("up", &["up"][..]),
        (
            r#"sum by (job) (rate(a_total{b="c}", d=~"e|f"}[5m])) / on (g) group_left h:i offset 5m"#,
            &["a_total", "h:i"],
        ),
        (
            r#"max without (a) (b) > 1e3 unless on (c) sum(d) by (e)"#,
            &["b", "d"],
        ),
        (
            r#"label_replace(a, "b", "\"$1", "c", "(.*)") or vector(0)"#,
            &["a"],
        ),
        (
            "histogram_quantile(0.99, a_bucket[5m:1m]) and\nb",
            &["a_bucket", "b"],
        ),
    ] {
        let expected: BTreeSet<String> = expected.iter().map(|&name| name.to_owned()).collect();
        assert_eq!(series(expression), expected, "{expression}");
    }
}
