//! `holdfast watch`: prints one line per change until stdout is closed.

use std::io;

use futures::StreamExt as _;

use super::{
    Outcome,
    failure::{Failure, print_stderr},
    json,
    keys::{Target, WatchArguments},
    output::{self, Output, OutputFormat, display_bytes},
};
use crate::{Client, Event, Scope, Subject, Token, Watched};

pub(super) async fn watch(
    client: &Client,
    arguments: WatchArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let mut watch = match arguments.target.target()? {
        Target::Key(key) => client.watch(key),
        Target::Many(scope) => client.watch_many(scope),
    };
    watch = arguments.from.into_iter().fold(watch, crate::Watch::after);
    if arguments.first_state {
        watch = watch.first_state();
    }
    if !arguments.keys_only {
        watch = watch.with_values();
    }
    let mut printer = WatchPrinter {
        keys_only: arguments.keys_only,
        progress: arguments.progress,
        last: None,
        output,
    };
    let mut messages = watch.stream();
    while let Some(watched) = messages.next().await {
        match watched {
            Ok(watched) => printer.message(&watched)?,
            Err(error) => {
                printer.print_resume_hint();
                return Err(error.into());
            }
        }
    }
    Ok(Outcome::Ok)
}

struct WatchPrinter<'o> {
    keys_only: bool,
    progress: bool,
    /// The latest token to resume from.
    last: Option<Token>,
    output: &'o mut Output,
}

impl WatchPrinter<'_> {
    fn message(&mut self, watched: &Watched) -> io::Result<()> {
        let is_first = self.last.is_none() && watched.token.is_some();
        let is_progress = watched.events.is_empty() && (is_first || self.progress);
        match self.output.format {
            OutputFormat::Json | OutputFormat::Jsonl => {
                if watched.begins || is_progress {
                    self.output.object(&json::watched(watched))?;
                }
                for (index, event) in watched.events.iter().enumerate() {
                    // Resuming from the token skips the whole response, so only the last event
                    // carries it.
                    let is_last = index + 1 == watched.events.len();
                    let token = watched.token.as_ref().filter(|_| is_last);
                    self.output
                        .object(&json::event(event, token, self.keys_only))?;
                }
            }
            // Keys are printed without escaping.
            OutputFormat::Raw => {
                for event in &watched.events {
                    match &event.subject {
                        Subject::Key(key) => {
                            self.output.bytes(key)?;
                            self.output.bytes(b"\n")?;
                        }
                        _ => print_stderr(&line(event, true)),
                    }
                }
            }
            OutputFormat::Table => {
                for event in &watched.events {
                    self.output.line(&line(event, self.keys_only))?;
                }
                if self.progress
                    && is_progress
                    && let Some(token) = &watched.token
                {
                    print_stderr(&format!("nothing changed: --from {}", json::token(token)));
                }
            }
        }
        if watched.token.is_some() {
            self.last.clone_from(&watched.token);
        }
        self.output.flush()
    }

    /// Prints how to resume after a failure.
    fn print_resume_hint(&self) {
        if let Some(token) = self.last.as_ref().filter(|_| !self.output.is_json()) {
            print_stderr(&format!("to resume: --from {}", json::token(token)));
        }
    }
}

/// `2030-01-31T12:00:00.000Z  SET         user/7  version 12  ada`
fn line(event: &Event, keys_only: bool) -> String {
    let subject = match &event.subject {
        Subject::Key(key) => display_bytes(key),
        Subject::Many(Scope::All) => "--all".to_owned(),
        Subject::Many(Scope::Tag(tag)) => format!("--tag {}", display_bytes(tag.as_bytes())),
        Subject::Many(Scope::Prefix(prefix)) => format!("--prefix {}", display_bytes(prefix)),
        Subject::Unnamed => "some keys".to_owned(),
    };
    let at = event.at.map_or_else(|| "-".to_owned(), json::instant);
    let mut line = format!("{at:24}  {:10}  {subject}", event.cause.as_str());
    if event.removed {
        line.push_str("  removed");
    }
    if let Some(answer) = &event.answer {
        line.push_str(&format!("  version {}", answer.version));
        if answer.state != crate::State::Fresh {
            line.push_str(&format!("  {}", answer.state.as_str()));
        }
        if let Some(value) = answer.value.as_ref().filter(|_| !keys_only) {
            line.push_str(&format!("  {}", output::cell(value)));
        }
    }
    line
}
