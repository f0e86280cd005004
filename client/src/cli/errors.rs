//! `holdfast errors`: explains each error reason and its remedy. It makes no requests, because it
//! is needed when the cluster is unreachable.

use std::io;

use holdfast_proto::reason::{REASONS, Reason};
use serde::Serialize;
use tonic::Code;

use super::{
    Outcome,
    failure::{Failure, LOCAL, SOURCE, USAGE},
    output::{Output, OutputFormat},
};
use crate::error::{CONNECT, CONNECTION, NO_ANSWER, word};

/// The reasons that the client produces itself.
const CLIENT_REASONS: [Reason; 6] = [
    Reason {
        name: CONNECT,
        code: Code::Unavailable,
        meaning: "The client could not connect to any endpoint. Nothing was sent.",
        advice: "Check that the nodes are running and that -e or HOLDFAST_ENDPOINTS lists their client addresses. Nodes with TLS need https:// or --ca.",
    },
    Reason {
        name: CONNECTION,
        code: Code::Unavailable,
        meaning: "The connection was lost before the response arrived.",
        advice: "Retry. A write reported as `applied: unknown` may have been applied.",
    },
    Reason {
        name: NO_ANSWER,
        code: Code::Unavailable,
        meaning: "A node accepted a read but did not respond within its share of the timeout.",
        advice: "Retry, with more endpoints if you gave only one. Run `holdfast check` to see the node's health.",
    },
    Reason {
        name: USAGE,
        code: Code::InvalidArgument,
        meaning: "The command line is invalid. No request was sent.",
        advice: "Run the command with `--help` to see its arguments.",
    },
    Reason {
        name: SOURCE,
        code: Code::Unknown,
        meaning: "The import source could not be reached or read, or --strict stopped at an entry that could not be imported.",
        advice: "Fix the cause in the message and run the import again. Entries that were already imported are not rewritten.",
    },
    Reason {
        name: LOCAL,
        code: Code::Unknown,
        meaning: "A file or stdin could not be read, or stdout could not be written.",
        advice: "Check the file and the cause that the message names.",
    },
];

#[derive(Serialize)]
struct ReasonJson {
    reason: &'static str,
    code: &'static str,
    meaning: &'static str,
    advice: &'static str,
}

impl From<&Reason> for ReasonJson {
    fn from(reason: &Reason) -> Self {
        Self {
            reason: reason.name,
            code: word(reason.code),
            meaning: reason.meaning,
            advice: reason.advice,
        }
    }
}

pub(super) fn errors(name: Option<&str>, output: &mut Output) -> Result<Outcome, Failure> {
    match name {
        Some(name) => print_reason(find(name)?, output)?,
        None => list(output)?,
    }
    Ok(Outcome::Ok)
}

fn all() -> impl Iterator<Item = &'static Reason> {
    REASONS.iter().chain(&CLIENT_REASONS)
}

/// Looks up a reason. Ignores case, and accepts hyphens or spaces for underscores.
fn find(input: &str) -> Result<&'static Reason, Failure> {
    let name = input.trim().to_ascii_uppercase().replace(['-', ' '], "_");
    if let Some(reason) = all().find(|reason| reason.name == name) {
        return Ok(reason);
    }
    let closest = all()
        .min_by_key(|reason| strsim::damerau_levenshtein(reason.name, &name))
        .expect("the list of reasons is not empty");
    let message = format!("unknown reason `{input}`; the closest is {}", closest.name);
    Err(Failure::usage("reason", message))
}

fn list(output: &mut Output) -> io::Result<()> {
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => {
            output.objects("reasons", all().map(ReasonJson::from))
        }
        OutputFormat::Raw => all().try_for_each(|reason| output.line(reason.name)),
        OutputFormat::Table => {
            let rows = all().map(|reason| {
                let text = format!("{} {}", reason.meaning, reason.advice);
                vec![reason.name.to_owned(), word(reason.code).to_owned(), text]
            });
            output.prose(&["REASON", "CODE", "MEANING AND ADVICE"], rows)
        }
    }
}

fn print_reason(reason: &Reason, output: &mut Output) -> io::Result<()> {
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&ReasonJson::from(reason)),
        OutputFormat::Raw => output.line(reason.name),
        OutputFormat::Table => output.fields(&[
            ("reason", Some(reason.name.to_owned())),
            ("code", Some(word(reason.code).to_owned())),
            ("means", Some(reason.meaning.to_owned())),
            ("to do", Some(reason.advice.to_owned())),
        ]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(format: OutputFormat, name: Option<&str>) -> String {
        let (mut output, written) = Output::into_memory(format);
        errors(name, &mut output).unwrap();
        output.finish().unwrap();
        String::from_utf8(written.take()).unwrap()
    }

    #[test]
    fn every_reason_has_a_line() {
        let text = printed(OutputFormat::Table, None);
        assert_eq!(
            text.lines().count(),
            1 + REASONS.len() + CLIENT_REASONS.len()
        );
        for reason in REASONS {
            let line = text.lines().find(|line| line.starts_with(reason.name));
            assert!(line.is_some_and(|line| line.ends_with(reason.advice)));
        }
        let json: serde_json::Value =
            serde_json::from_str(&printed(OutputFormat::Json, None)).unwrap();
        assert_eq!(json["reasons"][7]["reason"], "NO_LEADER");
        assert_eq!(json["reasons"][7]["code"], "UNAVAILABLE");
    }

    #[test]
    fn lookup_is_lenient_and_suggests_the_closest_reason() {
        for input in ["NO_LEADER", "no-leader", "No Leader"] {
            assert!(
                printed(OutputFormat::Table, Some(input)).starts_with("reason  NO_LEADER\n"),
                "{input}"
            );
        }
        let json: serde_json::Value =
            serde_json::from_str(&printed(OutputFormat::Jsonl, Some("connect"))).unwrap();
        assert_eq!(json["code"], "UNAVAILABLE");
        let Err(Failure::Usage { field, message }) = find("NO_LEDAER") else {
            panic!("there is no such reason")
        };
        assert_eq!(field.as_deref(), Some("reason"));
        assert!(message.ends_with("the closest is NO_LEADER"), "{message}");
    }
}
