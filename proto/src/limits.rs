//! The limits and defaults of the API, the peer protocol and the state machine.

use std::time::Duration;

/// The maximum key size. It fits a URL, and keeps a scan page without values small.
pub const KEY_BYTES_MAX: usize = 1024;
/// The default maximum value size, which a policy can override.
pub const VALUE_BYTES_DEFAULT: usize = 1 << 20;
/// The maximum value size under any policy. The message limits below derive from it.
pub const VALUE_BYTES_MAX: usize = 8 << 20;
/// The allowance for a message's keys, tags and headers, in addition to its values.
pub const MESSAGE_OVERHEAD_BYTES: usize = 2 << 20;
/// The maximum size of a client request or response.
pub const CLIENT_MESSAGE_BYTES_MAX: usize = VALUE_BYTES_MAX + MESSAGE_OVERHEAD_BYTES;
/// The size limit of a batch of log entries. A batch always has at least one entry.
pub const APPEND_BATCH_BYTES: usize = 2 << 20;
/// The maximum size of a peer message: a full batch plus one entry with the largest value.
pub const PEER_MESSAGE_BYTES_MAX: usize =
    APPEND_BATCH_BYTES + VALUE_BYTES_MAX + MESSAGE_OVERHEAD_BYTES;

/// The maximum number of calls in one Exchange message.
pub const EXCHANGE_CALLS_MAX: usize = 1024;
/// The maximum number of keys in the batches and syncs of one Exchange message.
pub const EXCHANGE_KEYS_MAX: usize = 8192;
/// The maximum number of keys in one BatchGet.
pub const BATCH_KEYS_MAX: usize = 1000;
/// The maximum total size of the values in a BatchGet response. Each key beyond it fails
/// individually with RESOURCE_EXHAUSTED.
pub const BATCH_BYTES_MAX: usize = VALUE_BYTES_MAX;
/// The maximum number of entries in one Scan page.
pub const SCAN_LIMIT_MAX: u32 = 1000;
/// The default number of entries in one Scan page.
pub const SCAN_LIMIT_DEFAULT: u32 = 100;
/// The size limit of one Scan message. A message always has at least one entry.
pub const SCAN_MESSAGE_BYTES: usize = 256 << 10;

/// The maximum number of comparisons and operations in one Txn request.
pub const TXN_ITEMS_MAX: usize = 1024;
/// The maximum number of comparisons and operations in one Redis transaction or script. It exceeds
/// [`TXN_ITEMS_MAX`] because Redis libraries wrap whole pipelines in MULTI.
pub const REDIS_TXN_ITEMS_MAX: usize = 16_384;
/// The maximum encoded size of a transaction, and of its results.
pub const TXN_BYTES_MAX: usize = VALUE_BYTES_MAX;
/// The size up to which a transaction's results are retained for a retry.
pub const TXN_RETAINED_BYTES_MAX: usize = 4 << 10;

/// The maximum number of tags on one entry.
pub const TAGS_MAX: usize = 64;
/// The maximum size of a tag.
pub const TAG_BYTES_MAX: usize = 256;
/// The maximum size of a content type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// The maximum number of commands in one log entry.
pub const ENTRY_COMMANDS_MAX: usize = 1024;
/// The size limit of one log entry's commands. A larger command gets its own entry.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;

/// The maximum number of outcomes retained per client, for deduplication.
pub const OUTCOMES_PER_CLIENT_MAX: usize = 1024;
/// The maximum number of clients whose outcomes are retained.
pub const CLIENTS_MAX: usize = 100_000;
/// The log time after which an idle client's outcomes are dropped.
pub const CLIENT_IDLE: Duration = Duration::from_secs(600);
/// How long a Delete fences older fetches, in log time. It exceeds the longest fetch.
pub const TOMBSTONE_KEPT: Duration = Duration::from_secs(600);
/// The maximum number of tag barriers per shard, and from feature level 9 on also of prefix
/// barriers. A barrier is kept for [`TOMBSTONE_KEPT`], unless the leader retires it early to free
/// memory.
pub const TAG_BARRIERS_MAX: usize = 1_000_000;
/// The maximum number of prefix barriers per shard below feature level 9.
pub const PREFIX_BARRIERS_MAX: usize = 1_024;
/// The maximum size of an upstream's name.
pub const UPSTREAM_NAME_BYTES_MAX: usize = 256;
/// The maximum number of upstreams with a replicated pause or circuit breaker.
pub const UPSTREAMS_MAX: usize = 1_000;
/// The maximum duration of a fetch or lease.
pub const FETCH_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// The default duration of a lease.
pub const LEASE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// The maximum number of leases per shard. All of them are kept in memory.
pub const LEASES_MAX: usize = 100_000;

/// The timeout of a request that has no deadline.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(5);

/// The size of the client ID within a request ID.
pub const CLIENT_ID_BYTES: usize = 16;

/// The largest HTTP/2 frame that clients and nodes accept. Each frame costs a system call, and the
/// protocol's default of 16 KiB would split a message of many calls into several.
pub const FRAME_BYTES_MAX: u32 = 128 << 10;
