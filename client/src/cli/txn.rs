//! The `incr`, `txn` and `atomic-get` commands.

use std::{
    ffi::OsString,
    fs::File,
    io::{self, IsTerminal as _, Read},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use holdfast_proto::{
    input::{decode_text, expand_home},
    json::decode,
    limits::TXN_BYTES_MAX,
    v1::{self, txn_op::Op},
};

use super::{
    Outcome,
    failure::{Failure, print_stderr},
    json,
    keys::{self, KeyArgument, ReadArguments},
    output::{Output, OutputFormat, cell, display_bytes, safe},
    times::duration,
};
use crate::{Answer, Client, Incr, Txn};

/// The longest input of `txn`. It leaves room for base64, escapes and indentation.
const INPUT_BYTES_MAX: usize = 4 * TXN_BYTES_MAX;

pub(super) const TXN_HELP: &str = r#"The input is the JSON body of POST /v1/txn:

  {"compare":   [{"key": "stock", "version_equals": 7}],
   "then":      [{"add": {"key": "stock", "delta": -1}},
                 {"set": {"key": "order/7", "value": "paid", "ttl": "1h"}}],
   "otherwise": [{"get": {"key": "stock"}}]}

Conditions: version_equals, version_not_equals, version_less, version_greater, value_equals,
            exists, unchanged_since
Operations: get, set, delete, invalidate, touch, add, append

A failed operation aborts the transaction, unless "on_error" is "continue"."#;

#[derive(Debug, Args)]
pub(super) struct IncrArguments {
    #[command(flatten)]
    key: KeyArgument,
    /// The amount to add; may be negative
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        allow_negative_numbers = true
    )]
    by: i64,
    /// The TTL of a new counter, such as 30s or 1h. An existing counter keeps its expiry
    #[arg(long, value_parser = duration, allow_hyphen_values = true)]
    ttl: Option<Duration>,
}

#[derive(Debug, Args)]
pub(super) struct TxnArguments {
    /// The file with the transaction; `-` reads stdin
    #[arg(default_value = "-")]
    file: PathBuf,
}

#[derive(Debug, Args)]
pub(super) struct AtomicGetArguments {
    /// Up to 1,000 keys. With several shards, they must belong to one slot
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<OsString>,
    /// Decode the keys from base64. Use this for binary keys
    #[arg(long)]
    key_base64: bool,
    #[command(flatten)]
    read: ReadArguments,
}

pub(super) async fn incr(
    client: &Client,
    arguments: IncrArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let incr = client.incr(arguments.key.bytes()?).by(arguments.by);
    let counter = arguments.ttl.into_iter().fold(incr, Incr::ttl).await?;
    output.scalar("value", counter.value.to_string(), &json::object(&counter))?;
    Ok(Outcome::Ok)
}

pub(super) async fn txn(
    client: &Client,
    arguments: TxnArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let request = parse(&read_input(&arguments.file)?)?;
    let response = Txn::new(client.clone(), request.clone()).call().await?;
    let (ops, outcome) = if response.succeeded {
        (&request.then, Outcome::Ok)
    } else {
        (&request.otherwise, Outcome::ComparisonFailed)
    };
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&json::txn(&response))?,
        OutputFormat::Raw => output.line(&response.succeeded.to_string())?,
        OutputFormat::Table => {
            output.fields(&[
                ("succeeded", Some(response.succeeded.to_string())),
                ("revision", Some(response.revision.to_string())),
            ])?;
            if !response.results.is_empty() {
                let results = ops.iter().zip(&response.results);
                let rows = results.filter_map(|(op, result)| Some(row(op.op.as_ref()?, result)));
                output.table(&["OPERATION", "KEY", "RESULT"], rows)?;
            }
        }
    }
    if response.results_dropped && !output.is_json() {
        print_stderr(
            "note: the transaction ran once, but its results were too large to retain for a retry",
        );
    }
    let has_error = response.results.iter().any(|result| result.error.is_some());
    Ok(if has_error && response.succeeded {
        Outcome::Degraded
    } else {
        outcome
    })
}

pub(super) async fn atomic_get(
    client: &Client,
    arguments: AtomicGetArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let is_base64 = arguments.key_base64;
    let keys = arguments
        .keys
        .into_iter()
        .map(|key| keys::bytes("keys", key, is_base64))
        .collect::<Result<Vec<_>, _>>()?;
    let mut get = client
        .atomic_get(&keys)
        .consistency(arguments.read.consistency()?);
    if arguments.read.serves_behind() {
        get = get.serve_behind();
    } else if arguments.read.fails_behind() {
        get = get.fail_behind();
    }
    if let Some(token) = arguments.read.token()? {
        get = get.token(token);
    }
    let read = get.await?;
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&json::object(&read))?,
        OutputFormat::Raw => {
            for answer in &read.answers {
                output.bytes(answer.value.as_deref().unwrap_or_default())?;
                output.bytes(b"\n")?;
            }
        }
        OutputFormat::Table => {
            let rows = keys.iter().zip(&read.answers).map(|(key, answer)| {
                vec![
                    display_bytes(key),
                    answer.state.as_str().to_owned(),
                    answer.version.to_string(),
                    answer.value.as_deref().map_or_else(String::new, cell),
                ]
            });
            output.table(&["KEY", "STATE", "VERSION", "VALUE"], rows)?;
        }
    }
    Ok(if read.answers.iter().all(Answer::is_hit) {
        Outcome::Ok
    } else {
        Outcome::Miss
    })
}

fn read_input(file: &Path) -> Result<Vec<u8>, Failure> {
    if file != Path::new("-") {
        let input = File::open(expand_home(file)).and_then(bounded);
        return input.map_err(|why| Failure::file(file, why));
    }
    if io::stdin().is_terminal() {
        print_stderr(
            "Enter the transaction as JSON, then press Ctrl-D. See `holdfast txn --help`.",
        );
    }
    bounded(io::stdin().lock()).map_err(|why| Failure::input("stdin", why))
}

fn bounded(source: impl Read) -> io::Result<Vec<u8>> {
    let mut input = Vec::new();
    source
        .take(INPUT_BYTES_MAX as u64 + 1)
        .read_to_end(&mut input)?;
    if input.len() > INPUT_BYTES_MAX {
        let message = format!("the input exceeds the limit of {INPUT_BYTES_MAX} bytes");
        return Err(io::Error::other(message));
    }
    Ok(input)
}

fn parse(input: &[u8]) -> Result<v1::TxnRequest, Failure> {
    let text = decode_text(input).map_err(|why| Failure::usage("file", why.to_string()))?;
    let object = serde_json::from_str(&text).map_err(|error| {
        let message = format!("expected a JSON object: {error}; see `holdfast txn --help`");
        Failure::usage("file", message)
    })?;
    decode("TxnRequest", object)
        .map_err(|invalid| Failure::usage(&invalid.field, invalid.to_string()))
}

/// Returns the table row of an operation and its result.
fn row(op: &Op, result: &v1::TxnResult) -> Vec<String> {
    let (name, key) = match op {
        Op::Get(get) => ("get", &get.key),
        Op::Set(set) => ("set", &set.key),
        Op::Delete(delete) => ("delete", &delete.key),
        Op::Invalidate(invalidate) => ("invalidate", &invalidate.key),
        Op::Touch(touch) => ("touch", &touch.key),
        Op::Add(add) => ("add", &add.key),
        Op::Append(append) => ("append", &append.key),
    };
    let value = result
        .answer
        .as_ref()
        .and_then(|answer| answer.value.as_deref());
    let text = match (&result.error, op) {
        (Some(error), _) => safe(&format!("error: {} ({})", error.message, error.reason)),
        (None, Op::Get(_)) => value.map_or_else(|| "(miss)".to_owned(), cell),
        (None, Op::Add(_)) => result.number.to_string(),
        (None, Op::Append(_)) => format!("{} bytes", result.number),
        (None, Op::Set(_)) if result.written => "written".to_owned(),
        (None, Op::Set(_)) => "skipped".to_owned(),
        (None, _) if result.existed => "existed".to_owned(),
        (None, _) => "absent".to_owned(),
    };
    vec![name.to_owned(), display_bytes(key), text]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_in_the_help_is_a_valid_transaction() {
        let example = TXN_HELP.split("\n\n").nth(1).unwrap();
        let request = parse(example.as_bytes()).unwrap();
        assert_eq!(
            (
                request.compare.len(),
                request.then.len(),
                request.otherwise.len()
            ),
            (1, 2, 1)
        );
    }

    #[test]
    fn endless_input_is_refused() {
        assert!(bounded(io::repeat(b' ')).is_err());
    }
}
