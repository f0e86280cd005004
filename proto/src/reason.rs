//! The stable values of `google.rpc.ErrorInfo.reason`, and the keys of its metadata. Clients branch
//! on them. [`REASONS`] explains each reason.

use tonic::Code;

/// The `ErrorInfo.domain` of every error.
pub const DOMAIN: &str = "holdfast";

/// The credentials are missing or invalid.
pub const UNAUTHENTICATED: &str = "UNAUTHENTICATED";
/// The client lacks permission for the operation.
pub const PERMISSION_DENIED: &str = "PERMISSION_DENIED";
/// The client exceeded its limit on request rate or bytes in flight.
pub const RATE_LIMITED: &str = "RATE_LIMITED";
/// A request field is invalid. The metadata `field` names it.
pub const INVALID_FIELD: &str = "INVALID_FIELD";
/// A field or method is not implemented. The metadata `field` names it.
pub const NOT_BUILT: &str = "NOT_BUILT";
/// A value, page or batch exceeds its size limit.
pub const TOO_LARGE: &str = "TOO_LARGE";
/// `if_version` or `if_absent` did not hold.
pub const VERSION_CONFLICT: &str = "VERSION_CONFLICT";
/// The key's shard has no leader.
pub const NO_LEADER: &str = "NO_LEADER";
/// The leader cannot reach a quorum.
pub const NO_QUORUM: &str = "NO_QUORUM";
/// The lease expired, or the key was written or deleted after the lease was granted.
pub const LEASE_LOST: &str = "LEASE_LOST";
/// The replica has not caught up with the session token, or was not current within `max_staleness`.
pub const BEHIND: &str = "BEHIND";
/// The token predates a restore, or belongs to another cluster.
pub const TOKEN_EPOCH: &str = "TOKEN_EPOCH";
/// The token has a revision that this cluster has not reached.
pub const TOKEN_AHEAD: &str = "TOKEN_AHEAD";
/// Some changes after the token are no longer retained. The metadata `oldest` is the earliest token
/// from which a watch can resume.
pub const COMPACTED: &str = "COMPACTED";
/// The client read a watch too slowly to keep up with the changes.
pub const TOO_SLOW: &str = "TOO_SLOW";
/// The access configuration changed after the watch started.
pub const ACCESS_CHANGED: &str = "ACCESS_CHANGED";
/// The upstream failed, and no stored value satisfies the read. The metadata `upstream` and `class`
/// describe the failure.
pub const UPSTREAM_FAILED: &str = "UPSTREAM_FAILED";
/// Too many requests or fetches are in flight or queued.
pub const OVERLOADED: &str = "OVERLOADED";
/// The disk or a policy's quota is full, and nothing can be evicted.
pub const DISK_FULL: &str = "DISK_FULL";
/// The request's deadline was exceeded.
pub const DEADLINE: &str = "DEADLINE";
/// The node is starting, joining or draining.
pub const NOT_READY: &str = "NOT_READY";
/// No such member.
pub const NO_MEMBER: &str = "NO_MEMBER";
/// The membership change is not possible now.
pub const MEMBERSHIP: &str = "MEMBERSHIP";
/// The node had an internal error.
pub const INTERNAL: &str = "INTERNAL";
/// The keys of an atomic request belong to different slots.
pub const CROSS_SLOT: &str = "CROSS_SLOT";
/// The value to increment is not a decimal integer.
pub const NOT_INTEGER: &str = "NOT_INTEGER";
/// The sum does not fit in a signed 64-bit integer.
pub const OVERFLOW: &str = "OVERFLOW";

/// Metadata names.
pub const FIELD: &str = "field";
pub const LEADER: &str = "leader";
pub const APPLIED: &str = "applied";
pub const UPSTREAM: &str = "upstream";
pub const CLASS: &str = "class";
pub const STATUS: &str = "status";
/// The key's current version, when a precondition fails.
pub const VERSION: &str = "version";
/// The earliest token from which a watch can resume, in URL-safe base64 without padding.
pub const OLDEST: &str = "oldest";
/// How many milliseconds the node has had no leader, once it has stopped waiting for one.
pub const LEADERLESS_MS: &str = "leaderless_ms";

/// Values of the metadata `applied`.
pub const APPLIED_NO: &str = "no";
pub const APPLIED_UNKNOWN: &str = "unknown";

/// The gRPC header and trailer that holds the client address of the leader of the request's shard.
pub const LEADER_HEADER: &str = "holdfast-leader";

/// The explanation of an error reason, for the CLI, the server and the documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reason {
    pub name: &'static str,
    /// The gRPC status code that accompanies the reason.
    pub code: Code,
    pub meaning: &'static str,
    /// The recommended action.
    pub advice: &'static str,
}

/// All reasons, in the order of their constants.
pub const REASONS: [Reason; 27] = [
    Reason {
        name: UNAUTHENTICATED,
        code: Code::Unauthenticated,
        meaning: "The request has missing or invalid credentials, and the operation requires authentication.",
        advice: "Send the token or certificate of a client in `auth.clients`. With `holdfast`, use --token-file or HOLDFAST_TOKEN, or --cert with --key.",
    },
    Reason {
        name: PERMISSION_DENIED,
        code: Code::PermissionDenied,
        meaning: "The client is authenticated but lacks permission for this operation.",
        advice: "Extend the client's `read`, `write` or `admin` grant in `auth.clients`. An operation on a tag, a prefix or all keys needs a pattern that covers every key it could affect.",
    },
    Reason {
        name: RATE_LIMITED,
        code: Code::ResourceExhausted,
        meaning: "The client exceeded its limit on request rate or bytes in flight.",
        advice: "Retry after the delay in the error and send fewer concurrent requests, or raise the client's limits in `auth.clients`.",
    },
    Reason {
        name: INVALID_FIELD,
        code: Code::InvalidArgument,
        meaning: "A request field is invalid; `field` names it.",
        advice: "Correct the field. Retrying the same request will fail again.",
    },
    Reason {
        name: NOT_BUILT,
        code: Code::Unimplemented,
        meaning: "The node's version does not support this method or field; `field` names it.",
        advice: "Omit it, or upgrade all nodes to a version that supports it.",
    },
    Reason {
        name: TOO_LARGE,
        code: Code::ResourceExhausted,
        meaning: "A value, page or batch exceeds its size limit.",
        advice: "Store a smaller value, or request fewer keys at once. The policy's `max_value_bytes` limits values; it defaults to 1 MiB and can be at most 8 MiB.",
    },
    Reason {
        name: VERSION_CONFLICT,
        code: Code::FailedPrecondition,
        meaning: "The `if_version` or `if_absent` condition was not met because of another write. Nothing was changed.",
        advice: "Read the key and, if the write still applies, retry with the current version, which the error reports as `version`.",
    },
    Reason {
        name: NO_LEADER,
        code: Code::Unavailable,
        meaning: "The key's shard has no leader, usually because of an election. Stored values are still served.",
        advice: "Retry; an election usually takes less than a second. If the error persists, run `holdfast check` to find the missing voters.",
    },
    Reason {
        name: NO_QUORUM,
        code: Code::Unavailable,
        meaning: "The leader cannot reach a majority of the voters. Stored values are still served.",
        advice: "Start the missing voters or repair the network between them; `holdfast check` names them. A write reported as `applied: unknown` may still take effect.",
    },
    Reason {
        name: LEASE_LOST,
        code: Code::FailedPrecondition,
        meaning: "The lease expired, or the key was written or deleted after the lease was granted. The value was not stored.",
        advice: "Read the key again; another caller may have stored a value or taken the lease. If computing the value takes longer than the lease, request a longer one.",
    },
    Reason {
        name: BEHIND,
        code: Code::Unavailable,
        meaning: "The replica has not caught up with this session, or cannot prove that it was current within `max_staleness`.",
        advice: "Retry, use another node, or set `on_behind` to accept older data. If the error persists, `holdfast cluster status` shows which node lags and why.",
    },
    Reason {
        name: TOKEN_EPOCH,
        code: Code::FailedPrecondition,
        meaning: "The session token was issued before the cluster was restored, or by another cluster.",
        advice: "Start a new session without the token. Data that the old session saw may be lost.",
    },
    Reason {
        name: TOKEN_AHEAD,
        code: Code::OutOfRange,
        meaning: "The session token is ahead of this cluster. It is corrupt or was issued by another cluster.",
        advice: "Read without the token, or restart the watch with the initial state. Check that the endpoints belong to the right cluster.",
    },
    Reason {
        name: COMPACTED,
        code: Code::OutOfRange,
        meaning: "The node does not have all changes after the watch's token. Each node keeps only the last 64 MiB of changes since it started.",
        advice: "Try another node, which may have more history, or restart the watch with the initial state. `oldest` is the earliest token this node can resume from, skipping the changes before it.",
    },
    Reason {
        name: TOO_SLOW,
        code: Code::OutOfRange,
        meaning: "The client read the watch too slowly, and the next changes are no longer retained.",
        advice: "Watch fewer keys, or read faster by processing events on another thread. Then restart the watch with the initial state.",
    },
    Reason {
        name: ACCESS_CHANGED,
        code: Code::Unavailable,
        meaning: "The access configuration changed after the watch started.",
        advice: "Resume from the last token. The credentials are checked again.",
    },
    Reason {
        name: UPSTREAM_FAILED,
        code: Code::Unavailable,
        meaning: "The key's upstream failed and no stored value satisfies the read; `upstream`, `class` and `status` describe the failure.",
        advice: "Repair the upstream; `holdfast upstream show NAME` shows the results of its calls. A longer `stale_if_error` serves stale values for longer.",
    },
    Reason {
        name: OVERLOADED,
        code: Code::ResourceExhausted,
        meaning: "Too many requests or upstream fetches are in flight or queued.",
        advice: "Retry after the delay in the error and send fewer concurrent requests. If the error persists, spread clients over all nodes and check `holdfast upstream list` for queued fetches.",
    },
    Reason {
        name: DISK_FULL,
        code: Code::ResourceExhausted,
        meaning: "`storage.max_bytes` or the `max_bytes` of the key's policy is reached, and nothing can be evicted. New values are refused; reads and deletes still work.",
        advice: "Delete unneeded keys, raise the limit that the message names, or set `eviction: all` in the keys' policy. Writes resume automatically once space is available.",
    },
    Reason {
        name: DEADLINE,
        code: Code::DeadlineExceeded,
        meaning: "The request's deadline was exceeded.",
        advice: "Increase the timeout, or run `holdfast check` to examine the cluster and its upstreams. A write reported as `applied: unknown` may have taken effect.",
    },
    Reason {
        name: NOT_READY,
        code: Code::Unavailable,
        meaning: "The node is starting, joining or stopping, or has been taken out of service.",
        advice: "Use another node. `/readyz` on the node's admin port shows what it is waiting for.",
    },
    Reason {
        name: NO_MEMBER,
        code: Code::FailedPrecondition,
        meaning: "The cluster has no member with that name.",
        advice: "Use a name from `holdfast member list`.",
    },
    Reason {
        name: MEMBERSHIP,
        code: Code::FailedPrecondition,
        meaning: "The membership change is not possible now; the message gives the cause.",
        advice: "Retry once the cause is resolved: another change is in progress, a learner has not caught up, or a member runs an older version.",
    },
    Reason {
        name: INTERNAL,
        code: Code::Internal,
        meaning: "The node had an internal error, caused by a bug or an unreadable disk.",
        advice: "Check the node's log for the cause. Please report it unless the disk is at fault.",
    },
    Reason {
        name: CROSS_SLOT,
        code: Code::InvalidArgument,
        meaning: "The cluster has several shards, and the keys of an atomic request belong to different slots. Nothing was changed.",
        advice: "Send one request per key. In a cluster formed with `cluster.slot_rule: hash_tags` or `redis`, give the keys the same hash tag, as in `{user:1}:name`.",
    },
    Reason {
        name: NOT_INTEGER,
        code: Code::FailedPrecondition,
        meaning: "The value to increment is not a signed 64-bit integer in decimal text. Nothing was changed.",
        advice: "Delete the key, or set it to an integer without spaces, a plus sign or leading zeros.",
    },
    Reason {
        name: OVERFLOW,
        code: Code::FailedPrecondition,
        meaning: "The sum does not fit in a signed 64-bit integer. Nothing was changed.",
        advice: "Reset the counter, or add a smaller amount.",
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_is_explained_once_and_in_order() {
        let (constants, _) = include_str!("reason.rs")
            .split_once("/// Metadata names.")
            .unwrap();
        let constants = constants
            .lines()
            .filter_map(|line| line.strip_prefix("pub const ")?.split(':').next())
            .filter(|&name| name != "DOMAIN");
        let explained = REASONS.iter().map(|reason| reason.name);
        assert_eq!(explained.collect::<Vec<_>>(), constants.collect::<Vec<_>>());
    }

    #[test]
    fn explanations_are_full_sentences() {
        for reason in REASONS {
            for text in [reason.meaning, reason.advice] {
                let is_sentence =
                    text.ends_with('.') && text.starts_with(|c: char| !c.is_lowercase());
                assert!(is_sentence, "{}: {text}", reason.name);
            }
        }
    }
}
