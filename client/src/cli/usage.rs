//! Reports an argument parsing error in the requested output format: text, JSON or a Nagios line.

use std::{ffi::OsString, process::ExitCode};

use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::{check, failure::Failure, hints, output::OutputFormat};

/// Reports a parsing error, or prints the requested help.
pub(super) fn report(error: &clap::Error, arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let words = lowercase(arguments);
    let hint = hints::hint(error, &words);
    let failure = || Failure::Usage {
        field: field(error),
        message: match hint {
            Some(hint) => format!("{}; {hint}", message(error)),
            None => message(error),
        },
    };
    // Nagios would read clap's exit code 2 as CRITICAL.
    if error.use_stderr() && wants_nagios(&words) {
        return check::report_to_nagios(&failure());
    }
    if error.use_stderr() && wants_json(&words) {
        return failure().report(OutputFormat::Json);
    }
    // The hint replaces clap's suggestion, which goes by spelling alone.
    if hint.is_some() {
        return failure().report(OutputFormat::Table);
    }
    // A closed pipe is not an error.
    let _ = error.print();
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// Returns clap's message on one line, without its tips and usage.
fn message(error: &clap::Error) -> String {
    let rendered = error.render().to_string();
    let text = rendered.split("\n\n").next().unwrap_or_default();
    text.strip_prefix("error: ")
        .unwrap_or(text)
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns the invalid argument's name as in the `.proto`: `--expires-at <TIME>` is `expires_at`.
fn field(error: &clap::Error) -> Option<String> {
    let argument = match error.get(ContextKind::InvalidArg)? {
        ContextValue::String(argument) => argument,
        ContextValue::Strings(arguments) => arguments.first()?,
        _ => return None,
    };
    // An unknown argument corresponds to no field.
    let is_known = error.kind() != ErrorKind::UnknownArgument;
    let name = argument
        .trim_start_matches(['-', '<', '['])
        .split(['=', ' ', '>', ']', '['])
        .next()?;
    // The request field is `token`, whichever name the option was given by.
    let name = name.strip_prefix("session-").unwrap_or(name);
    is_known.then(|| name.to_ascii_lowercase().replace('-', "_"))
}

fn lowercase(arguments: impl Iterator<Item = OsString>) -> Vec<String> {
    arguments
        .map(|word| word.to_string_lossy().to_ascii_lowercase())
        .collect()
}

/// Returns whether a command line that failed to parse contains `-o json` or `-o jsonl`.
fn wants_json(words: &[String]) -> bool {
    let is_json = |word: &str| matches!(word, "json" | "jsonl");
    let joined = words.iter().any(|word| {
        let value = word
            .strip_prefix("--output=")
            .or_else(|| word.strip_prefix("-o="));
        value
            .or_else(|| word.strip_prefix("-o"))
            .is_some_and(is_json)
    });
    joined
        || words
            .windows(2)
            .any(|pair| matches!(pair[0].as_str(), "-o" | "--output") && is_json(&pair[1]))
}

/// Like `wants_json`, for `check --format nagios`.
fn wants_nagios(words: &[String]) -> bool {
    let joined = words.iter().any(|word| word == "--format=nagios");
    let separate = words
        .windows(2)
        .any(|pair| pair[0] == "--format" && pair[1] == "nagios");
    joined || separate
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::arguments::Arguments;

    #[test]
    fn parse_error_has_a_field_and_one_line() {
        let parse = |line: &str| {
            let error = Arguments::try_parse_from(line.split(' ')).unwrap_err();
            (field(&error), message(&error))
        };
        let (name, text) = parse("holdfast set k v --expires-at=soon");
        assert_eq!(name.as_deref(), Some("expires_at"));
        assert!(
            text.starts_with(
                "invalid value 'soon' for '--expires-at <TIME>': `soon` is not a time"
            ),
            "{text}"
        );
        assert_eq!(
            parse("holdfast set k"),
            (
                Some("value".into()),
                "the following required arguments were not provided: <VALUE>".into()
            )
        );
        assert_eq!(
            parse("holdfast get k --frob"),
            (None, "unexpected argument '--frob' found".into())
        );
    }

    #[test]
    fn format_is_detected_without_parsing() {
        let words = |line: &str| lowercase(line.split(' ').map(OsString::from));
        let wants = |line: &str| wants_json(&words(line));
        assert!(wants("get -o json"));
        assert!(wants("get --output=JSONL"));
        assert!(wants("-ojson get"));
        assert!(!wants("get json"));
        assert!(!wants("get -o table"));
        assert!(wants_nagios(&words("check --format Nagios --frob")));
        assert!(!wants_nagios(&words("check --format text nagios")));
    }
}
