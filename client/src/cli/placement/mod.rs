//! `holdfast placement`: places shards on subsets of the nodes, and shows their moves.

pub(super) mod recovery;
pub(super) mod removal;
mod status;

use std::io;

use clap::{ArgGroup, Subcommand, ValueEnum};

pub(super) use self::status::summary;
use super::{
    Outcome,
    failure::{Failure, print_stderr},
    json,
    output::{Output, OutputFormat, safe, size},
};
use crate::{Client, PlacementPlan, ShardPlan};

#[derive(Debug, Subcommand)]
pub(super) enum PlacementCommand {
    /// Enable or change placement. Replicas then move in the background
    #[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
    Set {
        /// Voters of each shard
        #[arg(long, value_enum, ignore_case = true, group = "setting")]
        replicas: Option<ReplicaCount>,
        /// Least number of copies of each shard in each region [initially 1]
        #[arg(long, value_name = "N", group = "setting")]
        region_copies: Option<u32>,
        /// Check the change and print its plan, without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Show each shard's members and size, the moves, the capacity and the zones at risk
    Status,
    /// Start no new moves. Those in progress finish
    Pause,
    /// Let moves start again
    Resume,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum ReplicaCount {
    #[value(name = "3")]
    Three,
    #[value(name = "5")]
    Five,
    /// Every node holds every shard
    All,
}

pub(super) async fn placement(
    client: &Client,
    command: PlacementCommand,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let cluster = client.cluster();
    match command {
        PlacementCommand::Set {
            replicas,
            region_copies,
            dry_run,
        } => {
            let change = cluster.set_placement();
            let change = match replicas {
                Some(ReplicaCount::Three) => change.replicas(3),
                Some(ReplicaCount::Five) => change.replicas(5),
                Some(ReplicaCount::All) => change.on_all_nodes(),
                None => change,
            };
            let change = region_copies.map_or(change, |copies| change.region_copies(copies));
            let plan = if dry_run {
                change.dry_run().await?
            } else {
                change.apply().await?
            };
            print_plan(&plan, dry_run, output)?;
        }
        PlacementCommand::Status => status::print(&cluster.status().await?, output)?,
        PlacementCommand::Pause => {
            cluster.pause_placement().await?;
            output.done("paused: no new move starts, and those in progress finish")?;
        }
        PlacementCommand::Resume => {
            cluster.resume_placement().await?;
            output.done("resumed")?;
        }
    }
    Ok(Outcome::Ok)
}

fn print_plan(plan: &PlacementPlan, is_dry_run: bool, output: &mut Output) -> io::Result<()> {
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => return output.object(&json::object(plan)),
        OutputFormat::Raw => return output.line(&plan.copied_bytes.to_string()),
        OutputFormat::Table => {}
    }
    output.fields(&[
        ("replicas to create", Some(plan.created.to_string())),
        ("replicas to delete", Some(plan.deleted.to_string())),
        ("data to copy", Some(size(plan.copied_bytes))),
    ])?;
    output.line("")?;
    let row = |shard: &ShardPlan| {
        vec![
            shard.shard.to_string(),
            safe(&shard.voters.join(", ")),
            safe(&shard.learners.join(", ")),
        ]
    };
    let header = ["SHARD", "VOTERS", "LEARNERS"];
    output.table(&header, plan.shards.iter().map(row))?;
    output.flush()?;
    print_stderr(if is_dry_run {
        "dry run: nothing was changed"
    } else {
        "recorded; `holdfast placement status` shows the moves"
    });
    Ok(())
}
