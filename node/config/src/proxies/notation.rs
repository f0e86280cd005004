//! Recognizes paths and names in the notation of another tool, which would silently match nothing.
//!
//! Each function returns the end of a sentence: "`bypass` contains `TEXT`, which …".

/// Text that is common in regular expressions, and rare in URLs and names.
const REGEX_MARKS: [&str; 9] = [".*", ".+", "]+", "]*", "^", "|", "\\d", "\\w", "\\S"];

/// Checks a path below the base URL, whose own path is `base`. An escaped character is taken as meant.
pub(super) fn path_mistake(text: &str, base: &str) -> Option<String> {
    let plain = without_escaped_punctuation(text);
    let base = base.trim_end_matches('/');
    let below_base = text.strip_prefix(base).filter(|_| !base.is_empty());
    // `[0-9]*` is a valid pattern, and matches at least what the regular expression would.
    if is_regex(&plain.replace("]*", "]")) {
        Some("looks like a regular expression; write `*` for any text, and `\\` before a literal `.`, `+`, `|` or `$`".to_owned())
    } else if plain.contains(",/") || plain.contains(" /") {
        Some("holds several paths; list each as an item of its own".to_owned())
    } else if plain.split('/').any(needs_wildcard) {
        let segments = text.trim().split('/').map(with_wildcard);
        let suggestion = segments.collect::<Vec<_>>().join("/");
        Some(format!(
            "is not how a client sends a path; write `{suggestion}`"
        ))
    } else {
        let rest = below_base.filter(|rest| rest.starts_with('/'))?;
        Some(format!(
            "repeats the path of the upstream's `url`; write `{rest}`, or `*{text}` if the path has it twice"
        ))
    }
}

/// Checks a path that may be meant as a prefix, as in nginx's `location /codes/`.
pub(super) fn prefix_mistake(text: &str) -> Option<String> {
    let start = text
        .strip_suffix('/')
        .filter(|start| !start.ends_with('\\'))?;
    Some(format!(
        "matches nothing below that path; write `{text}*`, or `{start}[/]` for only the path itself"
    ))
}

/// Checks the name of a header or of a query parameter.
pub(super) fn name_mistake(text: &str) -> Option<&'static str> {
    if is_regex(text) {
        Some("looks like a regular expression; write `*` for any text")
    } else if text.is_empty() || text.contains([' ', ',', '=', '&', '?', '%', '{', '<']) {
        Some("is not a single name; list each name by itself, without a value or percent-encoding")
    } else {
        None
    }
}

fn is_regex(text: &str) -> bool {
    text.ends_with('$') || REGEX_MARKS.iter().any(|mark| text.contains(mark))
}

/// Returns whether a segment is a placeholder, or has a character that clients encode.
fn needs_wildcard(segment: &str) -> bool {
    is_placeholder(segment) || segment.contains(is_encoded)
}

/// Recognizes `{id}`, `<id>`, `:id` and `[id]`.
fn is_placeholder(segment: &str) -> bool {
    let is_word = |text: &str| {
        text.len() > 1
            && text
                .chars()
                .all(|char| char.is_alphabetic() || "_.".contains(char))
    };
    let bracketed = segment
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    segment.starts_with(':') || segment.contains(['{', '<']) || bracketed.is_some_and(is_word)
}

fn is_encoded(char: char) -> bool {
    !char.is_ascii_graphic() || char == '#'
}

/// Clients differ in the case of their percent-encoding, so a wildcard stands for that too.
fn with_wildcard(segment: &str) -> String {
    if is_placeholder(segment) {
        "*".to_owned()
    } else {
        segment.replace(is_encoded, "*")
    }
}

fn without_escaped_punctuation(text: &str) -> String {
    let mut plain = String::new();
    let mut chars = text.chars().peekable();
    while let Some(char) = chars.next() {
        let is_escape = char == '\\' && chars.next_if(char::is_ascii_punctuation).is_some();
        plain.push(if is_escape { '-' } else { char });
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_notations_get_the_right_form() {
        for (text, advice) in [
            ("/users/{id}/code", "`/users/*/code`"),
            ("/users/:id/code", "`/users/*/code`"),
            ("/users/<int:id>", "`/users/*`"),
            ("/users/[id]", "`/users/*`"),
            ("/café/*", "`/caf*/*`"),
            ("/one time", "`/one*time`"),
            ("/codes/.*", "regular expression"),
            ("/codes/\\d+", "regular expression"),
            ("/codes/[^/]+", "regular expression"),
            ("/(a|b)", "regular expression"),
            ("/code$", "regular expression"),
            ("/a/*, /b/*", "several paths"),
            ("/v1/codes/*", "`/codes/*`"),
        ] {
            let found = path_mistake(text, "/v1/").unwrap_or_default();
            assert!(found.contains(advice), "{text}: {found}");
        }
    }

    #[test]
    fn ordinary_paths_are_accepted() {
        for text in [
            "/users/*/code",
            "*.json",
            "/models/*:predict",
            "/Users(*)/$value",
            "/items/[0-9]*",
            "/file\\.*",
            "/\\:literal",
            "/v10/a%20b",
            "*/v1/a",
            "/codes[/]",
        ] {
            assert_eq!(path_mistake(text, "/v1").or(prefix_mistake(text)), None);
        }
    }
}
