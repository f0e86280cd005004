//! `reshard`, which converts a snapshot to another shard count or slot rule.

use std::{cell::Cell, path::PathBuf};

use clap::{
    Args,
    builder::{PossibleValuesParser, TypedValueParser},
    value_parser,
};
use holdfast_net::resources;
use holdfast_proto::{SlotRule, Token};
use holdfast_raft::ReshardStep;

use super::bar;
use crate::cli::process::{CliError, path_parser};

#[derive(Debug, Args)]
pub(crate) struct Reshard {
    /// Snapshot from `holdfast snapshot save`
    #[arg(value_name = "IN", value_parser = path_parser())]
    input: PathBuf,
    /// Snapshot to create, for `holdfastd restore`; it must not exist
    #[arg(value_name = "OUT", value_parser = path_parser())]
    output: PathBuf,
    /// Number of shards, 1 to 256 (cluster.shards)
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(Token::SHARDS_MAX)))]
    shards: u32,
    /// Slot rule (cluster.slot_rule); defaults to that of the input
    #[arg(long, value_name = "RULE", value_parser = rule_parser())]
    slot_rule: Option<SlotRule>,
}

pub(crate) fn run(arguments: &Reshard) -> Result<(), CliError> {
    let Reshard {
        input,
        output,
        shards,
        slot_rule,
    } = arguments;
    resources::raise_descriptors();
    let resharded = with_step_progress(|progress| {
        holdfast_raft::reshard(input, output, *shards, *slot_rule, progress)
    });
    let resharded = resharded.map_err(|error| CliError::Ended(error.to_string()))?;
    println!(
        "wrote {}: {} entries, {} bytes. Restore it with `holdfastd restore`, on nodes with `cluster.shards: {shards}` and `cluster.slot_rule: {}`.",
        output.display(),
        resharded.entries,
        resharded.size_bytes,
        resharded.slot_rule.name()
    );
    Ok(())
}

/// Runs `work` with a callback that reports a conversion's progress on stderr.
pub(super) fn with_step_progress<T>(work: impl FnOnce(&dyn Fn(ReshardStep, u64, u64)) -> T) -> T {
    let bar = bar("{msg:10} {wide_bar} {pos}%");
    bar.set_length(100);
    let shown = Cell::new(None);
    // Without a terminal, progress is a line for each tenth of a step.
    let percent_per_update = if bar.is_hidden() { 10 } else { 1 };
    let progress = |step: ReshardStep, done: u64, total: u64| {
        let percent = (done.saturating_mul(100) / total.max(1)).min(100);
        let update = Some((step, percent / percent_per_update));
        if shown.replace(update) == update {
            return;
        }
        if bar.is_hidden() {
            eprintln!("{}: {percent}%", step.name());
        } else {
            bar.set_message(step.name());
            bar.set_position(percent);
        }
    };
    let result = work(&progress);
    bar.finish_and_clear();
    result
}

fn rule_parser() -> impl TypedValueParser<Value = SlotRule> {
    PossibleValuesParser::new(SlotRule::ALL.iter().map(|rule| rule.name()))
        .try_map(|name| SlotRule::from_name(&name).ok_or("unknown slot rule"))
}
