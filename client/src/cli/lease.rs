//! `holdfast lease`: acquires, completes and abandons leases from the shell.

use std::{ffi::OsString, time::Duration};

use clap::{Args, Subcommand};
use serde::Serialize;

use super::{
    Outcome,
    data::{answer_fields, done, stored, value},
    failure::{Failure, print_stderr},
    json,
    keys::{KeyArgument, TimesArguments, with_lifetimes},
    output::{self, Output, OutputFormat, display_bytes},
    times::{duration, timeout},
};
use crate::{Client, FetchOnMiss, Leased, Maker};

#[derive(Debug, Subcommand)]
pub(super) enum LeaseCommand {
    /// Read a key, and acquire a lease if its value needs computing. `-o raw` prints only the lease
    /// ID, if one was granted
    Get(GetArguments),
    /// Store the computed value. Exits 6 if the key has changed or the lease has expired
    Complete(Box<CompleteArguments>),
    /// Release a lease so that the next reader can compute the value
    Abandon(AbandonArguments),
}

#[derive(Debug, Args)]
pub(super) struct GetArguments {
    #[command(flatten)]
    key: KeyArgument,
    /// Lease duration, at most 5min [default: 1min]
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    lasts: Option<Duration>,
    /// Do not wait while another caller computes the value
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Args)]
pub(super) struct CompleteArguments {
    #[command(flatten)]
    key: KeyArgument,
    /// The lease ID from `lease get`
    id: u64,
    /// The value; `-` reads it from stdin, `@FILE` from a file
    #[arg(allow_negative_numbers = true)]
    value: OsString,
    /// Use the value literally, even if it is `-` or starts with `@`
    #[arg(long)]
    literal: bool,
    /// These override the policy.
    #[command(flatten)]
    times: TimesArguments,
    /// Tag to attach; may be repeated
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Media type of the value, such as application/json
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct AbandonArguments {
    #[command(flatten)]
    key: KeyArgument,
    /// The lease ID from `lease get`
    id: u64,
    /// Report that computing the value failed, which delays the next lease
    #[arg(long)]
    failed: bool,
    /// Delay before the next lease. Overrides the policy
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "failed")]
    retry_after: Option<Duration>,
}

/// The output of `lease get`: the fields of `get` and the lease, which is null if none is needed.
#[derive(Serialize)]
struct LeasedJson {
    #[serde(flatten)]
    found: json::Object,
    lease: Option<LeaseJson>,
}

#[derive(Serialize)]
struct LeaseJson {
    state: &'static str,
    /// Set only if the caller won the lease.
    id: Option<u64>,
    expires_in_ms: Option<u64>,
}

pub(super) async fn lease(
    client: &Client,
    command: LeaseCommand,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    match command {
        LeaseCommand::Get(arguments) => get(client, arguments, output).await,
        LeaseCommand::Complete(arguments) => complete(client, *arguments, output).await,
        LeaseCommand::Abandon(arguments) => {
            let mut abandon = client.abandon_lease(arguments.key.bytes()?, arguments.id);
            if arguments.failed {
                abandon = abandon.failed();
            }
            if let Some(wait) = arguments.retry_after {
                abandon = abandon.retry_after(wait);
            }
            done(&abandon.await?, output)
        }
    }
}

async fn get(
    client: &Client,
    arguments: GetArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let key = arguments.key.bytes()?;
    let mut get = client.lease(&key);
    if let Some(lasts) = arguments.lasts {
        get = get.lasts(lasts);
    }
    if arguments.no_wait {
        get = get.fetch_on_miss(FetchOnMiss::Async);
    }
    let Leased { found, maker } = get.await?;
    let answer = &found.answer;
    let lease = LeaseJson::from_maker(maker);
    let id = lease.as_ref().and_then(|lease| lease.id);
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&LeasedJson {
            found: json::object(&found),
            lease,
        })?,
        OutputFormat::Raw => {
            if let Some(id) = id {
                output.line(&id.to_string())?;
            }
        }
        OutputFormat::Table => {
            let value = answer.value.as_deref().map(output::display_value);
            let mut fields = vec![("value", value)];
            fields.extend(answer_fields(answer, &found.replica));
            fields.push(("lease", lease.map(|lease| lease.state.to_lowercase())));
            fields.push(("lease id", id.map(|id| id.to_string())));
            output.fields(&fields)?;
        }
    }
    Ok(if answer.is_hit() || id.is_some() {
        Outcome::Ok
    } else {
        print_stderr(&format!("miss: {}", display_bytes(&key)));
        Outcome::Miss
    })
}

async fn complete(
    client: &Client,
    arguments: CompleteArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let value = value(arguments.value, arguments.literal)?;
    let complete = client.complete_lease(arguments.key.bytes()?, arguments.id, value);
    let mut complete = with_lifetimes!(complete, arguments.times);
    if let Some(content_type) = arguments.content_type {
        complete = complete.content_type(content_type);
    }
    let tagged = arguments
        .tags
        .into_iter()
        .fold(complete, crate::CompleteLease::tag);
    stored(&tagged.await?, output)
}

impl LeaseJson {
    fn from_maker(maker: Maker) -> Option<Self> {
        let (state, id, expires_in) = match maker {
            Maker::Nobody => return None,
            Maker::Caller(lease) => {
                let expires_in = lease.expires_in();
                // Keeps the lease, because a later command completes it.
                ("WON", Some(lease.keep()), Some(expires_in))
            }
            Maker::Other { expires_in } => ("HELD", None, Some(expires_in)),
            Maker::Unavailable => ("UNAVAILABLE", None, None),
        };
        Some(Self {
            state,
            id,
            expires_in_ms: expires_in.map(json::millis),
        })
    }
}
