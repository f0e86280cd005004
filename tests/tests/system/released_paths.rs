//! Fails to compile if a Rust path that was public in release d655ef6 no longer resolves. Generated
//! messages are left to `buf breaking`; of the client crate, only `cli` is listed.

#![allow(unused_imports, reason = "the imports are the test")]

use holdfast_client::cli::{
    bench::load::{Caller as _, Done as _, Load as _, Measured as _},
    main as _,
};
use holdfast_node::{
    Allocator as _, Node as _, StartError as _,
    access::{
        Access as _, Budget as _, Client as _, Grant as _, Principal as _, TokenHash as _,
        hash_token as _,
    },
    cache::{Acknowledged as _, Cache as _, ScanStream as _, Settings as _, WatchStream as _},
    config::{
        Address as _, Advertise as _, Cluster as _, Config as _, ConfigError as _,
        DEFAULT_YAML as _, Drain as _, Engine as _, Listen as _, Memory as _, Node as _,
        Overrides as _, Place as _, Places as _, Problem as _, Reads as _, Role as _,
        Security as _, Storage as _, Tls as _, Upstream as _,
    },
    dev::{Arguments as _, DemoError as _, distance::carry as _},
    diagnosis::Diagnosis as _,
    doors::{
        Cachish as _,
        grpc::{
            CacheServer as _, ClusterServer as _, Grpc as _, TraceLayer as _, UpstreamServer as _,
            cache_service as _, cluster_service as _, upstream_service as _,
        },
    },
    error::{Code as _, Error as _, UpstreamFailure as _},
    glob::{Captures as _, Glob as _, GlobError as _, PATTERN_BYTES_MAX as _},
    main as _,
    methods::{KINDS as _, Kind as _, METHODS as _, Method as _},
    metrics::{CONTENT_TYPE as _, Metrics as _},
    node::{Node as _, ReloadError as _, StartError as _},
    operation::{
        Answered as _, Call as _, Limits as _, Load as _, Logged as _, Logging as _,
        Operation as _, Operations as _,
    },
    peers::{PeerServer as _, peer_service as _},
    policy::{
        FetchOnMiss as _, Matched as _, OnNotFound as _, OriginHeaders as _, Policies as _,
        Policy as _, Priority as _, Read as _, Refresh as _, Window as _,
    },
    ready::{Check as _, Checks as _, Readiness as _},
    refresh::{Failure as _, FetchOutcome as _, Need as _, Need::Anew as _, Refresher as _},
    rules::{CurrentRules as _, Rules as _},
    secret::{Secret as _, Secrets as _},
    serve::{Limits as _, ListenError as _},
    telemetry::{Telemetry as _, TelemetryError as _},
    template::{
        BodyTemplate as _, PathTemplate as _, Refused as _, TemplateError as _, TextTemplate as _,
        UrlTemplate as _,
    },
    tls::{
        Accepted as _, Certificate as _, Identity as _, NamePattern as _, read_identity as _,
        read_roots as _,
    },
    upstream::{
        Batch as _, Bounds as _, BreakerSettings as _, Content as _, Embedded as _,
        FetchFailed as _, Fetched as _, InvalidUpstream as _, Kind as _, Limits as _, Parts as _,
        Pointer as _, Question as _, Rate as _, Said as _, Shared as _, Source as _, Spec as _,
        Upstream as _, Upstreams as _, Value as _,
        batches::{BatchSource as _, Batches as _, Wanted as _},
        file::{FileSpec as _, InvalidFile as _},
        grpc::{GrpcSpec as _, InvalidGrpc as _, InvalidUrl as _, LoaderUrl as _},
        http::{
            Http as _, HttpSpec as _, InvalidHttp as _, OwnListeners as _, Tls as _, Unframed as _,
            Verb as _,
            auth::{
                AuthSpec as _,
                hawk::{Answers as _, Hawk as _},
                oauth2::{OAuth2 as _, SecretIn as _},
            },
        },
        postgres::{
            InvalidPostgres as _, InvalidServer as _, InvalidStatement as _, PostgresSpec as _,
            Server as _, Shape as _, Statement as _,
        },
        redis::{
            Address as _, InvalidAddress as _, InvalidRedis as _, RedisSpec as _, TimeToLive as _,
        },
        tls::Tls as _,
    },
    wanted::{Accept as _, Before as _, MediaRange as _, OnEmpty as _, Wanted as _},
};
use holdfast_proto::{
    DESCRIPTORS as _, InvalidKey as _, InvalidScope as _, InvalidToken as _, Key as _,
    Revision as _, SLOTS as _, Scope as _, ShardId as _, Slot as _, SlotTable as _, Token as _,
    codec::{Codec as _, Decoder as _, Encoder as _, encoded as _},
    content_hash as _,
    image::{
        ImageError as _, ImageReader as _, ImageWriter as _, PART_BYTES as _, check as _,
        size_bytes as _,
    },
    limits::{
        APPEND_BATCH_BYTES as _, BATCH_BYTES_MAX as _, BATCH_KEYS_MAX as _, CLIENT_ID_BYTES as _,
        CLIENT_IDLE as _, CLIENT_MESSAGE_BYTES_MAX as _, CLIENTS_MAX as _,
        CONTENT_TYPE_BYTES_MAX as _, DEADLINE_DEFAULT as _, ENTRY_BYTES_MAX as _,
        ENTRY_COMMANDS_MAX as _, FETCH_TIMEOUT_MAX as _, FRAME_BYTES_MAX as _, KEY_BYTES_MAX as _,
        LEASE_TIMEOUT_DEFAULT as _, LEASES_MAX as _, MESSAGE_OVERHEAD_BYTES as _,
        OUTCOMES_PER_CLIENT_MAX as _, PEER_MESSAGE_BYTES_MAX as _, PREFIX_BARRIERS_MAX as _,
        SCAN_LIMIT_DEFAULT as _, SCAN_LIMIT_MAX as _, SCAN_MESSAGE_BYTES as _,
        TAG_BARRIERS_MAX as _, TAG_BYTES_MAX as _, TAGS_MAX as _, TOMBSTONE_KEPT as _,
        UPSTREAM_NAME_BYTES_MAX as _, UPSTREAMS_MAX as _, VALUE_BYTES_DEFAULT as _,
        VALUE_BYTES_MAX as _,
    },
    peer as _,
    reason::{
        ACCESS_CHANGED as _, APPLIED as _, APPLIED_NO as _, APPLIED_UNKNOWN as _, BEHIND as _,
        CLASS as _, COMPACTED as _, DEADLINE as _, DISK_FULL as _, DOMAIN as _, FIELD as _,
        INTERNAL as _, INVALID_FIELD as _, LEADER as _, LEADER_HEADER as _, LEASE_LOST as _,
        MEMBERSHIP as _, NO_LEADER as _, NO_MEMBER as _, NO_QUORUM as _, NOT_BUILT as _,
        NOT_READY as _, OLDEST as _, OVERLOADED as _, PERMISSION_DENIED as _, RATE_LIMITED as _,
        REASONS as _, Reason as _, STATUS as _, TOKEN_AHEAD as _, TOKEN_EPOCH as _, TOO_LARGE as _,
        TOO_SLOW as _, UNAUTHENTICATED as _, UPSTREAM as _, UPSTREAM_FAILED as _, VERSION as _,
        VERSION_CONFLICT as _,
    },
    timeline::{FOREVER as _, Millis as _, Phase as _, Timeline as _, after as _, timestamp as _},
    timeout::{parse as _, remaining as _},
    v1 as _,
};
use holdfast_raft::{
    Applied as _, Autopilot as _, BarrierCount as _, Budget as _, CallError as _, Change as _,
    ChangeError as _, Clock as _, Compacted as _, Deadline as _, Encrypted as _, Engine as _,
    Events as _, Family as _, FeedPosition as _, FoundError as _, Founded as _, FoundedShard as _,
    HotPaths as _, Identity as _, IdentityError as _, ImagePart as _, InMemory as _,
    Inspected as _, KeyChange as _, KeyLease as _, Leader as _, LogKept as _, Membership as _,
    MembershipServer as _, MemoryUse as _, OpenError as _, Options as _, Outcomes as _, Part as _,
    PeerLinks as _, PeerView as _, Peers as _, ReadError as _, ReadManyError as _, Recovered as _,
    Recovery as _, Replica as _, ReplicaServer as _, Replicas as _, SaveError as _, Scanned as _,
    Seen as _, Shown as _, Standing as _, StateBatch as _, StateStore as _, Stores as _, View as _,
    What as _, WriteError as _, recover as _, restore as _,
    task::{
        DUTY as _, Tasks as _, blocking as _, every as _, request_span as _, spawn as _,
        until_next as _,
    },
};
