//! Hints for commands and options that users of etcdctl and redis-cli tend to guess.

use clap::{
    CommandFactory as _,
    error::{ContextKind, ContextValue, ErrorKind},
};

use super::arguments::Arguments;

/// Stands for any positional argument that a command does not take.
const EXTRA: &str = "<extra>";

/// Each row has a command, the words that it rejects, and the hint. Options in a row without a
/// command apply to every command.
#[rustfmt::skip]
const HINTS: &[(&str, &[&str], &str)] = &[
    ("", &["put", "setex", "setnx"], "use `holdfast set KEY VALUE`, with --ttl or --if-absent if needed"),
    ("", &["incrby", "decr", "decrby"], "use `holdfast incr KEY --by N`, where N may be negative"),
    ("", &["multi", "exec", "mset", "append"], "use `holdfast txn`; see `holdfast txn --help`"),
    ("", &["rm", "remove", "unlink"], "use `holdfast del KEY`"),
    ("", &["flushdb", "flushall", "flush"], "use `holdfast del --all`"),
    ("", &["keys", "ls", "list", "--scan"], "use `holdfast scan [PREFIX] --keys-only`"),
    ("", &["dbsize", "count"], "use `holdfast scan --all --keys-only -o raw | wc -l` to count keys"),
    ("", &["ttl", "pttl"], "use `holdfast inspect KEY`, which shows the TTL"),
    ("", &["exists"], "use `holdfast inspect KEY`, which exits 3 if the key is absent"),
    ("", &["expire", "pexpire"], "use `holdfast touch KEY --ttl 60s`"),
    ("", &["monitor", "subscribe"], "use `holdfast watch --all`"),
    ("", &["ping"], "use `holdfast cluster health --self`"),
    ("", &["health"], "use `holdfast cluster health`"),
    ("", &["status", "info"], "use `holdfast cluster status`"),
    ("", &["endpoint"], "use `holdfast cluster status` or `holdfast cluster health`"),
    ("", &["version"], "use `holdfast --version`; `holdfast cluster status` shows the nodes' versions"),
    ("", &["move-leader"], "use `holdfast cluster transfer-leader [TO]`"),
    ("", &["--cacert"], "use --ca FILE"),
    ("", &["--token", "--user", "--password"], "to authenticate, use --token-file FILE or set HOLDFAST_TOKEN"),
    ("snapshot", &["restore"], "use `holdfastd restore`, on one node only; see `holdfastd restore --help`"),
    ("get", &["--prefix"], "use `holdfast scan PREFIX`"),
    ("get", &[EXTRA], "`get` reads one key; use `holdfast atomic-get KEY...` or `holdfast scan PREFIX` to read several"),
    ("incr", &[EXTRA], "give the amount as an option: `holdfast incr KEY --by N`"),
    ("scan", &["--prefix", "--pattern", "--match"], "give the prefix as an argument: `holdfast scan PREFIX`"),
];

/// Returns the hint for the word that `error` rejects. `words` is the command line in lower case.
pub(super) fn hint(error: &clap::Error, words: &[String]) -> Option<&'static str> {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return None,
    };
    let ContextValue::String(rejected) = error.get(context)? else {
        return None;
    };
    let rejected = rejected.to_ascii_lowercase();
    let is_option = rejected.starts_with('-');
    let guess = if is_option || context == ContextKind::InvalidSubcommand {
        rejected.as_str()
    } else {
        EXTRA
    };
    let root = Arguments::command();
    let command = words
        .iter()
        .skip(1)
        .take_while(|word| **word != rejected)
        .find_map(|word| root.find_subcommand(word))
        .map_or("", clap::Command::get_name);
    HINTS.iter().find_map(|&(parent, guesses, hint)| {
        let applies = parent == command || (parent.is_empty() && is_option);
        (applies && guesses.contains(&guess)).then_some(hint)
    })
}
