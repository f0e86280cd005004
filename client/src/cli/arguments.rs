//! The global options and the list of commands. A command's own arguments are defined with the
//! command, or in `keys` for commands on keys.

use std::{net::Ipv6Addr, time::Duration};

use clap::{Parser, Subcommand};

use super::{
    EXIT_CODES,
    bench::BenchArguments,
    bundle::DebugCommand,
    check::{CheckArguments, CheckFormat},
    cluster::{ClusterCommand, MemberCommand},
    export::ExportCommand,
    failure::Failure,
    import::ImportCommand,
    keys::{
        ChangeArguments, DeleteArguments, GetArguments, InspectArguments, RefreshArguments,
        ScanArguments, SetArguments, TouchArguments, WatchArguments,
    },
    lease::LeaseCommand,
    output::OutputFormat,
    placement::{PlacementCommand, recovery::ShardCommand},
    scale_down::ScaleDownArguments,
    security::SecurityArguments,
    snapshot::SnapshotCommand,
    times::timeout,
    top::TopArguments,
    txn::{AtomicGetArguments, IncrArguments, TXN_HELP, TxnArguments},
    upstream::UpstreamCommand,
};

const ENDPOINT_DEFAULT: &str = "127.0.0.1:7400";
const PORT_DEFAULT: u16 = 7400;

/// Command-line client for a Holdfast cluster.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version = holdfast_proto::version::full())]
#[command(after_help = EXIT_CODES, arg_required_else_help = true, subcommand_required = true)]
pub(super) struct Arguments {
    /// Nodes to connect to, as HOST, HOST:PORT or https://HOST:PORT. The default port is 7400.
    /// Separate several with commas, or repeat the option
    #[arg(
        short,
        long,
        global = true,
        env = "HOLDFAST_ENDPOINTS",
        value_delimiter = ',',
        default_value = ENDPOINT_DEFAULT
    )]
    endpoints: Vec<String>,

    /// Read from a node whose `node.region` is this region, whichever endpoints are given
    #[arg(long, global = true, env = "HOLDFAST_REGION")]
    pub(super) region: Option<String>,

    /// Output format
    #[arg(short, long, global = true, value_enum, ignore_case = true, default_value_t = OutputFormat::Table)]
    pub(super) output: OutputFormat,

    /// Timeout for each request, including retries, such as 500ms or 5s
    #[arg(long, global = true, value_parser = timeout, allow_hyphen_values = true, default_value = "5s")]
    pub(super) timeout: Duration,

    #[command(flatten)]
    pub(super) security: SecurityArguments,

    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Read a key
    Get(Box<GetArguments>),
    /// Write a key, replacing its value, TTL, stale windows and tags
    Set(Box<SetArguments>),
    /// Reset a key's TTL and stale windows without resending its value
    Touch(TouchArguments),
    /// Add to a counter and print its new value. A key without a value counts as 0
    Incr(IncrArguments),
    /// Run a transaction, given as JSON. Exits 6 if a comparison does not hold
    #[command(after_help = TXN_HELP)]
    Txn(TxnArguments),
    /// Read several keys without observing part of a transaction. Exits 3 if one is absent
    #[command(visible_alias = "mget")]
    AtomicGet(AtomicGetArguments),
    /// Delete a key, or all keys with a prefix or tag
    #[command(visible_alias = "delete")]
    Del(DeleteArguments),
    /// Mark keys as stale. They are fetched again, and remain the fallback for an outage
    Invalidate(ChangeArguments),
    /// Refetch stored keys from their upstream now, even if they are fresh
    Refresh(RefreshArguments),
    /// Show a key's metadata and explain its state
    Inspect(InspectArguments),
    /// List keys in order
    Scan(ScanArguments),
    /// Print changes as they happen, until interrupted
    Watch(WatchArguments),
    /// Use leases so that only one caller at a time computes a key's value
    Lease {
        #[command(subcommand)]
        command: LeaseCommand,
    },
    /// Import from dache, cachish, Redis or a JSONL file. A repeated import writes only new and
    /// changed entries. Exits 8 if an entry could not be imported
    Import {
        #[command(subcommand)]
        command: ImportCommand,
    },
    /// Export entries for another cluster or program
    Export {
        #[command(subcommand)]
        command: ExportCommand,
    },
    /// Show cluster status and health, transfer leadership, or recover from quorum loss
    Cluster {
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// List, add, remove and replace members
    Member {
        #[command(subcommand)]
        command: MemberCommand,
    },
    /// Place shards on subsets of the nodes, and control their moves
    Placement {
        #[command(subcommand)]
        command: PlacementCommand,
    },
    /// With placement, recover shards that have lost their quorum
    Shard {
        #[command(subcommand)]
        command: ShardCommand,
    },
    /// Shut a node down gracefully, as SIGTERM does: fail readiness, transfer leadership, finish
    /// requests and flush state
    Drain {
        /// Node name [default: the first endpoint]
        node: Option<String>,
    },
    /// List, pause and resume upstreams
    Upstream {
        #[command(subcommand)]
        command: UpstreamCommand,
    },
    /// Generate load and report throughput and latency
    Bench(BenchArguments),
    /// Save and verify snapshots
    Snapshot {
        #[command(subcommand)]
        command: SnapshotCommand,
    },
    /// Check leaders, voters and upstreams, and suggest fixes. Exits 8 if there is a problem
    Check(CheckArguments),
    /// Check that nodes can be deleted. Exits 6 if one of them is still a voter
    CheckScaleDown(ScaleDownArguments),
    /// Show a live view of nodes, shards and upstreams, updated every second
    Top(TopArguments),
    /// Collect diagnostics
    Debug {
        #[command(subcommand)]
        command: DebugCommand,
    },
    /// Explain error reasons and what to do about them. Works offline
    Errors {
        /// The reason to explain, such as NO_LEADER [default: all]
        reason: Option<String>,
    },
    /// Print a completion script for a shell
    Completion {
        #[arg(value_enum, ignore_case = true)]
        shell: clap_complete::Shell,
    },
}

impl Arguments {
    /// Returns the endpoints, or the default. Ignores empty items, which come from a trailing comma
    /// or from a variable that a deployment tool set to an empty string.
    pub(super) fn endpoints(&self) -> Vec<String> {
        let endpoints = self.endpoints.iter().map(|endpoint| endpoint.trim());
        let endpoints: Vec<String> = endpoints
            .filter(|endpoint| !endpoint.is_empty())
            .map(with_default_port)
            .collect();
        if endpoints.is_empty() {
            vec![ENDPOINT_DEFAULT.to_owned()]
        } else {
            endpoints
        }
    }

    /// `--raw`, `--null` and `-o` must not contradict each other.
    pub(super) fn format(&self) -> Result<OutputFormat, Failure> {
        let conflict = |name| {
            let message = format!("--{name} cannot be used with -o json or -o jsonl");
            Err(Failure::usage(name, message))
        };
        match (&self.command, self.output) {
            (Command::Check(check), OutputFormat::Json | OutputFormat::Jsonl)
                if check.format != CheckFormat::Text =>
            {
                conflict("format")
            }
            (Command::Top(_), OutputFormat::Json | OutputFormat::Jsonl | OutputFormat::Raw) => {
                let message = "`top` does not support -o; use `cluster status` or `upstream list`";
                Err(Failure::usage("output", message))
            }
            (Command::Get(get), OutputFormat::Json | OutputFormat::Jsonl) if get.raw => {
                conflict("raw")
            }
            (Command::Scan(scan), OutputFormat::Json | OutputFormat::Jsonl) if scan.null => {
                conflict("null")
            }
            (Command::Get(get), _) if get.raw => Ok(OutputFormat::Raw),
            (Command::Scan(scan), _) if scan.null => Ok(OutputFormat::Raw),
            (_, output) => Ok(output),
        }
    }
}

/// Adds the default port to an endpoint without one. The client validates the result.
fn with_default_port(endpoint: &str) -> String {
    let host = endpoint.strip_prefix("https://");
    let host = host.or_else(|| endpoint.strip_prefix("http://"));
    let host = host.unwrap_or(endpoint);
    let scheme = &endpoint[..endpoint.len() - host.len()];
    let host = host.trim_end_matches('/');
    // A bare number is a port without a host, which the resolver would read as an IPv4 address.
    let is_host = !host.contains([':', '/']) && !host.bytes().all(|byte| byte.is_ascii_digit());
    if host.parse::<Ipv6Addr>().is_ok() {
        format!("{scheme}[{host}]:{PORT_DEFAULT}")
    } else if is_host || host.ends_with(']') {
        format!("{scheme}{host}:{PORT_DEFAULT}")
    } else {
        endpoint.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::{Scope, cli::keys::Target};

    fn parse(line: &[&str]) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(std::iter::once(&"holdfast").chain(line))
    }

    fn is_refused(line: &[&str]) -> bool {
        parse(line).is_err_and(|error| error.exit_code() == 2)
    }

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn global_options_work_in_any_position_and_case() {
        for line in [
            ["-e", "a:1,b:2", "-o", "JSON", "--timeout", "2s", "get", "k"],
            ["get", "k", "-o", "json", "--timeout", "2s", "-e", "a:1,b:2"],
        ] {
            let arguments = parse(&line).unwrap();
            assert_eq!(arguments.endpoints(), ["a:1", "b:2"]);
            assert_eq!(
                (arguments.output, arguments.timeout),
                (OutputFormat::Json, Duration::from_secs(2))
            );
        }
        assert_eq!(
            parse(&["-e", "a:1", "-e", "b:2", "cluster", "status"])
                .unwrap()
                .endpoints(),
            ["a:1", "b:2"]
        );
        assert!(parse(&["get", "k", "--consistency", "LINEARIZABLE"]).is_ok());
    }

    #[test]
    fn empty_endpoints_are_ignored() {
        let endpoints = |list: &str| parse(&["-e", list, "get", "k"]).unwrap().endpoints();
        assert_eq!(endpoints(""), [ENDPOINT_DEFAULT]);
        assert_eq!(endpoints(","), [ENDPOINT_DEFAULT]);
        assert_eq!(endpoints("a:1,"), ["a:1"]);
        assert_eq!(endpoints("a:1, b:2"), ["a:1", "b:2"]);
    }

    #[test]
    fn endpoint_without_port_gets_the_default() {
        for (typed, expected) in [
            ("localhost", "localhost:7400"),
            ("127.0.0.1", "127.0.0.1:7400"),
            ("https://cache/", "https://cache:7400"),
            ("::1", "[::1]:7400"),
            ("http://[::1]", "http://[::1]:7400"),
            ("[::1]:1", "[::1]:1"),
            ("ftp://cache", "ftp://cache"),
            ("7410", "7410"),
        ] {
            let arguments = parse(&["-e", typed, "get", "k"]).unwrap();
            assert_eq!(arguments.endpoints(), [expected]);
        }
    }

    #[test]
    fn key_accepts_base64() {
        let key = |text: &str| {
            let Command::Inspect(inspect) = parse(&["inspect", "--key-base64", "--", text])
                .unwrap()
                .command
            else {
                panic!()
            };
            inspect.key.bytes()
        };
        assert_eq!(key("AP8K").unwrap(), b"\x00\xff\n");
        assert_eq!(key("+/8=").unwrap(), [0xfb, 0xff]);
        assert_eq!(key("-_8").unwrap(), [0xfb, 0xff]);
        assert_eq!(key("_w==").unwrap(), [0xff]);
        assert!(key("no base64!").is_err());
    }

    #[test]
    fn bulk_change_needs_exactly_one_target() {
        let target = |line: &[&str]| {
            let command = parse(&[&["invalidate"], line].concat()).unwrap().command;
            let Command::Invalidate(arguments) = command else {
                panic!()
            };
            arguments.target.target().unwrap()
        };
        let prefix = |prefix: &'static [u8]| Target::Many(Scope::Prefix(prefix.into()));
        assert_eq!(target(&["k"]), Target::Key(b"k".to_vec()));
        assert_eq!(target(&["--key-base64", "_w=="]), Target::Key(vec![0xff]));
        assert_eq!(
            target(&["--tag", "t"]),
            Target::Many(Scope::Tag("t".into()))
        );
        assert_eq!(target(&["--prefix", "p/"]), prefix(b"p/"));
        assert_eq!(
            target(&["--prefix", "_w==", "--prefix-base64"]),
            prefix(b"\xff")
        );
        assert_eq!(target(&["--all"]), Target::Many(Scope::All));
        for bad in [
            &[][..],
            &["k", "--all"],
            &["--tag", "t", "--prefix", "p"],
            &["k", "--tag", "t"],
        ] {
            for command in ["invalidate", "del"] {
                assert!(is_refused(&[&[command], bad].concat()), "{bad:?}");
            }
        }
        for stray in [&["--all", "--key-base64"][..], &["k", "--prefix-base64"]] {
            let command = parse(&[&["invalidate"], stray].concat());
            let refused = match command.map(|arguments| arguments.command) {
                Ok(Command::Invalidate(arguments)) => arguments.target.target().is_err(),
                Ok(_) => false,
                Err(_) => true,
            };
            assert!(refused, "{stray:?}");
        }
    }

    #[test]
    fn duration_needs_a_unit() {
        for bad in ["5", "0", "1.5", "0s", "-5s", "soon"] {
            assert!(
                is_refused(&["get", "k", &format!("--timeout={bad}")]),
                "{bad}"
            );
        }
        for bad in ["60", "0", "-1s", ""] {
            assert!(
                is_refused(&["set", "k", "v", &format!("--ttl={bad}")]),
                "{bad}"
            );
        }
        assert!(parse(&["set", "k", "v", "--ttl", "1m 30s"]).is_ok());
    }

    #[test]
    fn conflicting_options_are_refused() {
        assert!(is_refused(&[
            "set",
            "k",
            "v",
            "--ttl",
            "5s",
            "--expires-at",
            "@1"
        ]));
        assert!(is_refused(&[
            "set",
            "k",
            "v",
            "--if-absent",
            "--if-version",
            "1"
        ]));
        assert!(
            parse(&["get", "k", "--raw", "-o", "json"])
                .unwrap()
                .format()
                .is_err()
        );
        assert_eq!(
            parse(&["get", "k", "--raw"]).unwrap().format().unwrap(),
            OutputFormat::Raw
        );
    }

    #[test]
    fn keys_and_values_may_start_with_a_hyphen() {
        let Command::Set(set) = parse(&["set", "k", "-"]).unwrap().command else {
            panic!()
        };
        assert_eq!((set.value, set.literal), ("-".into(), false));
        let Command::Set(set) = parse(&["set", "k", "-5", "--tag", "a", "--tag", "b"])
            .unwrap()
            .command
        else {
            panic!()
        };
        assert_eq!((set.value, set.tags.len()), ("-5".into(), 2));
        let Command::Set(set) = parse(&["set", "--", "-k", "--v"]).unwrap().command else {
            panic!()
        };
        assert_eq!(
            (set.key.bytes().unwrap(), set.value),
            (b"-k".to_vec(), "--v".into())
        );
    }

    #[test]
    fn help_documents_every_exit_code() {
        let help = Arguments::command().render_help().to_string();
        for code in 0..=8 {
            assert!(help.contains(&format!("\n  {code}  ")), "{code}");
        }
    }
}
