## Reference configuration for holdfastd: every option with its default. `holdfastd default-config` prints it.
##
## Precedence, lowest first: defaults, this file (--config FILE), HOLDFAST__SECTION__KEY variables (YAML), flags.
##   HOLDFAST__NODE__NAME=holdfast-0  HOLDFAST__CLUSTER__DISCOVER='[a:7401, b:7401, c:7401]'
## Lines with `##` are explanations. Lines with one `#` are examples, or options without a fixed default.
## A variable replaces everything under its key. It may write a list as `a:7401,b:7401`, and the header X-API-KEY as
## ...__HEADERS__X_API_KEY. Unknown keys are errors, except top-level `x-...` keys, which can hold YAML anchors.
## Durations and sizes need units: 100ms 4s 10min 1h 30d, 512MiB 1Gi 500MB. Quote IPv6 addresses: "[::1]:7400".
## `holdfastd check-config FILE` reports every mistake.
## Policies, upstreams, secrets, `tls`, `auth`, `limits`, `doors`, `failover`, `logging`, `drain`, `storage.max_bytes`,
## `proxies` except their names and `listen`, and `expect`, `discover`, `move_rate` and `max_feature_level` of `cluster` are
## reloaded on SIGHUP and when their files change. Other changes need a restart. A reload is all or nothing, and a rejected
## one is logged.

## Has no effect. It keeps this file safe for 0.1.4, which has other defaults without it.
version: 2

node:
  ## Unique in the cluster; letters, digits, `-`, `_`, `.`. Default: the name in the data directory, or the host name
  ## if the directory is new.
  # name: holdfast-0
  ## The node's region. Clients that set their own region read from the nearest node. Default: none.
  region: ""
  ## The node's zone within its region.
  zone: ""
  ## voter: takes part in elections and commits. learner: replicates all data but never votes.
  role: voter
  ## Created if missing. The directory and its files are private to their owner. It belongs to one node permanently.
  ## Default: ./holdfast-data. The systemd unit can write only to /var/lib/holdfast, and uses it instead of a relative path.
  data_dir: /var/lib/holdfast

## IP addresses and ports. A listener that is not on loopback needs `tls`, and a client listener also needs `auth`,
## unless `security.insecure` is true. Port 0 picks a free port.
listen:
  ## gRPC and REST, for applications and the `holdfast` CLI.
  client: 127.0.0.1:7400
  ## Traffic between nodes.
  peer: 127.0.0.1:7401
  ## /livez /readyz /metrics, and the web page at /ui. Beyond loopback, the page's data routes need `auth` credentials.
  admin: 127.0.0.1:7402
  ## The Redis protocol, for strings, hashes and scripts. Clients send their token as the password. Default: off.
  # resp: 127.0.0.1:6379

## The addresses at which others reach this node. Default: the listen addresses. Required if those are wildcards
## (0.0.0.0 or [::]).
# advertise:
#   client: holdfast-0.holdfast:7400
#   peer: holdfast-0.holdfast:7401
#   ## What SENTINEL and CLUSTER tell Redis clients. If `listen.resp` is a wildcard, the default is the host of `client`.
#   resp: holdfast-0.holdfast:6379

cluster:
  ## The number of empty nodes that form the cluster, and its maximum number of voters: 1 to 64. Required with
  ## `discover`. Raise it on every node to add voters. Lowering it demotes none.
  expect: 1
  ## Peer addresses of the nodes; may include this node's. If empty, the node is a single-node cluster.
  discover: []
  ## The number of Raft groups that keys are spread over: 1 to 256. Used only when the cluster forms. Their leaders
  ## spread evenly over the voters.
  shards: 1
  ## How a key selects its shard: `whole_key`; `hash_tags`, by the text between `{` and `}`; or `redis`, by its Redis Cluster
  ## slot, which also follows hash tags. `redis` needs at least 2 shards, because shard 0 stores no keys. With several shards,
  ## only keys with the same hash tag can share a transaction. Used only when the cluster forms.
  slot_rule: whole_key
  ## The voters of each shard: `all`, or 3 or 5 so that each node holds only some shards and more nodes add capacity.
  ## Needs several shards and the `rocksdb` engine. Used only when the cluster forms; see `holdfast placement set`.
  replicas: all
  ## With 3 or 5 replicas, the least number of copies of each shard in each region. Used only when the cluster forms.
  region_copies: 1
  ## The bytes per second at which this node receives shards that move to it: at least 64KiB. Can be reloaded.
  move_rate: 64MiB
  ## Keeps the cluster's feature level from rising above this, so that an upgrade can be rolled back: at least 20.
  ## `{file: path}` reads the value from a file, and keeps the present level while that is missing or empty. Can be reloaded.
  # max_feature_level: none
  ## Preferred regions for leaders, best first. Leadership returns there once a voter has caught up. Empty: any region.
  leader_regions: []
  autopilot:
    ## Promote caught-up nodes while there are fewer voters than `expect`. If false, use `holdfast member promote`.
    promote: true
    ## Replace a voter that has been silent for this long (at least 10s) with a caught-up non-voter. If `off`, use
    ## `holdfast member replace`.
    replace_dead_after: off

## Upstream credentials and client tokens. Each comes from a file or an environment variable, never inline.
# secrets:
#   profiles_token:
#     file: /run/secrets/profiles
#   orders_token:
#     env: ORDERS_TOKEN
#   plans_password:
#     env: PLANS_PASSWORD

## Named sources of values.
# upstreams:
#   profiles:
#     http:
#       ## {key} is the key, and {1} is what the pattern's first `*` captured. Both are percent-encoded.
#       ## {1:path} keeps `/`.
#       ## The query may contain a secret: ?api_key=${secret:name}
#       url: https://api.example.com/users/{1}
#       ## Instead of `url`, list several in order of preference. Those in the leader's region are tried first:
#       ##   endpoints: [{url: "https://eu.example.com/users/{1}", region: eu-west}, {url: "https://us.example.com/users/{1}"}]
#       ## The next one is used while one is down: no connection, no response in its share of fetch_timeout, or 5xx.
#       ## Connect to this Unix socket for every host. The url still sets the path and `Host`:
#       ## http://localhost/users/{1}
#       # unix: /run/app.sock
#       ## A forward proxy for this upstream and its token issuer. HTTP_PROXY and similar variables are ignored. https requests, and
#       ## those with a `host` header, are tunnelled with CONNECT. The proxy resolves names, so the address rules of `redirects`
#       ## apply only to literal addresses. With Basic authentication: http://user:${secret:name}@proxy.example.com:3128
#       # proxy: http://proxy.example.com:3128
#       ## GET, POST or PUT. The request must be a read, such as a search or a GraphQL query. It is repeated on each
#       ## refresh, and when a connection closes without a response.
#       method: GET
#       ## The body of a POST or PUT. {key}, {1} and ${secret:name} are escaped for the `content-type` header: JSON,
#       ## form or XML. In JSON, a placeholder outside a string must be a number. Other content types get no escaping,
#       ## so a key can inject any text. Write {{key} for a literal {key}. All other braces are literal.
#       # body: '{"query": "query($id: ID!) {user(id: $id) {plan}}", "variables": {"id": "{1}"}}'
#       ## Default: none. ${secret:name} inserts a secret.
#       ## `host` selects a virtual host; TLS still verifies the url's host.
#       headers:
#         authorization: Bearer ${secret:profiles_token}
#       ## For authentication that needs more than a fixed header, use one of these:
#       ##   auth:
#       ##     ## OAuth 2 client credentials. The token is sent as `Bearer` and renewed before it expires.
#       ##     ## A 401 or 403 renews a token that is at least 10s old. If a 403 persists, the next such renewal waits 10min.
#       ##     oauth2:
#       ##       token_url: https://login.example.com/oauth2/token
#       ##       client_id: holdfast
#       ##       ## Optional with `tls.cert`, which is also presented to the issuer (RFC 8705).
#       ##       client_secret: ${secret:login}
#       ##       ## Where to send the ID and secret: header (`Basic`, the default) or body.
#       ##       secret_in: header
#       ##       ## Scope and audience to request. Default: not sent.
#       ##       scope: read:users
#       ##       audience: https://api.example.com
#       ##       ## One resource indicator or a list (RFC 8707).
#       ##       resource: https://api.example.com
#       ##       ## Nodes with the same credentials use one token. Set to false if tokens are bound to a network address.
#       ##       share_token: true
#       ##     ## Hawk request signing. A signed response must be valid. With verify: true, every response must be signed.
#       ##     hawk:
#       ##       id: holdfast
#       ##       key: ${secret:hawk}
#       ##       ## sha256, sha384 or sha512.
#       ##       algorithm: sha256
#       ##       verify: false
#       ##     ## AWS Signature Version 4, as for a private S3 bucket.
#       ##     aws:
#       ##       region: eu-west-1
#       ##       service: s3
#       ##       ## Either static keys, with an optional session token,
#       ##       access_key_id: ${secret:aws_id}
#       ##       secret_access_key: ${secret:aws_key}
#       ##       session_token: ${secret:aws_token}
#       ##       ## or a role that is assumed with a web identity token. The default sts_url is the region's.
#       ##       role_arn: arn:aws:iam::123456789012:role/holdfast
#       ##       web_identity_token_file: /var/run/secrets/eks.amazonaws.com/serviceaccount/token
#       ##       sts_url: https://sts.eu-west-1.amazonaws.com/
#       ## A JSON Pointer (RFC 6901) to the value, such as /data/users/0. The fetch fails if nothing is there. A string
#       ## is stored without quotes, as text/plain; anything else is stored as unchanged JSON. Default: the whole body.
#       # pointer: /data
#       ## JSON fields to keep. A missing field fails the fetch. Default: all fields.
#       select: [name, plan]
#       ## JSON Pointers into the whole body. The fetch fails if any holds something other than null, false, 0, "", [] or {}.
#       ## Default: a response to a POST fails if it has a non-empty top-level `errors` list. [] turns that off.
#       # fail_if: [/error]
#       ## Statuses whose body is a value: 200 to 299, except 206. Other statuses fail the fetch.
#       accept_status: [200, 203]
#       ## A body that ends only with its connection (HTTP/1.0, `Connection: close` without a length). allow: it is accepted,
#       ## unless the connection was reset or it is truncated JSON, gzip or zstd. Over TLS, other formats need close_notify.
#       ## Without TLS, their truncation cannot be detected. refuse: the fetch always fails.
#       unframed: allow
#       ## Other hosts that redirects may lead to. To allow a redirect from http to https, list the url's own host.
#       ## Redirects never lead to this node's ports, nor to a loopback, link-local or metadata address unless the
#       ## url's own host is one.
#       redirects: []
#       ## Default: the system's root certificates, and no client certificate. `ca` replaces the system's roots, and may
#       ## be the server's self-signed certificate. Files are PEM:
#       ##   ca: /tls/ca.crt
#       ##   cert: /tls/tls.crt
#       ##   key: /tls/tls.key
#       tls: {}
#       ## gzip and zstd responses are always decoded. To request them, set headers: {accept-encoding: "zstd, gzip"}
#     ## A change to what an upstream fetches invalidates its values. With source_id, its location (url, endpoints, unix,
#     ## path, api) no longer counts, and a change of source_id does. Default: the url or path, as it is written.
#     # source_id: profiles-v1
#     ## Time limit for the whole fetch, at most 5min. Unless you set it, a fetch counts as failed after 4s, but goes on
#     ## for up to 60s, and its late result is stored.
#     # fetch_timeout: 10s
#     ## Time limit for DNS, connecting and TLS. Every address of the host is tried. Default: 2s, at most fetch_timeout.
#     ## Unless you set it, an `http` upstream with a single URL waits for TLS as long as for the response.
#     connect_timeout: 2s
#     ## A larger body, before or after decoding, fails the fetch. At most 64MiB.
#     max_body_bytes: 8MiB
#     ## max_concurrent is the number of calls in flight, with a quarter reserved for misses and a quarter
#     ## for refreshes. max_backlog is the number of queued fetches on each node; beyond it, reads
#     ## without a stored value are rejected. rate_limit, if set, limits calls started: 100/s, 30/min, 5/h.
#     max_concurrent: 32
#     max_backlog: 10000
#     # rate_limit: 100/s
#     ## A limit per minute or hour holds within any such period, for all leaders together. Only a node that is cut off
#     ## from a working quorum can add its share. `burst` calls may start at once.
#     ## Default: a tenth of the limit, at least 10, and at most the limit.
#     # burst: 500
#     ## With `cluster`, each node gets a share of max_concurrent, a limit per second and the breaker's probes by
#     ## the shards that it leads, and at least one call. With `node`, each node gets them in full.
#     limits_per: cluster
#     ## How an HTTP proxy's misses reach the origin. By default, each node calls the endpoint in the leader's region.
#     ## With `region`, it calls its own region's, unless you set max_concurrent or rate_limit. With `leader`, the leader
#     ## opens the connection, which suits an origin that accepts only some addresses.
#     # fetch_from: region
#     ## The breaker opens when, within `window`, `share` of the calls failed (no connection, timeout, 5xx, 429) for at least
#     ## `calls` different keys. It stays open for a tenth of the outage so far (1s to `open`), then admits `probes` calls
#     ## at a time until that many have succeeded. Fewer keys never open it: if `calls` calls fail and none succeeds, only
#     ## those keys back off for that long. `holdfast refresh` ignores a key's backoff, but not an open
#     ## breaker, which `holdfast upstream resume` closes. `breaker: off` disables it.
#     breaker: {share: 0.5, calls: 20, window: 10s, open: 10s, probes: 3}
#     ## What Retry-After on a 429 or 403 delays. `upstream` holds back all calls like an open breaker, even with
#     ## `breaker: off`, for at most 24h. `key` delays only that key, for APIs that limit each tenant or resource.
#     retry_after: upstream
#     ## For grpc, postgres and redis: the keys per call, and how long the first key waits for a batch to fill (five
#     ## times as long if no reader is waiting). `max_concurrent` and `rate_limit` then count calls, not keys.
#     # batch_size: 100
#     # batch_buffer_timeout: 20ms
#   ## A loader: your own service, in any language, that implements holdfast.v1.LoaderService.
#   orders:
#     grpc:
#       ## Scheme, host and port. http:// means HTTP/2 without TLS.
#       url: https://loader.example.com:50051
#       ## Sent with each call. Default: none. ${secret:name} inserts a secret.
#       metadata:
#         authorization: Bearer ${secret:orders_token}
#       ## The same options as for `http`.
#       tls: {}
#     ## Enables LoadBatch, whose whole response is limited to max_body_bytes. If a response is larger, or the loader
#     ## does not implement LoadBatch, fewer keys are requested per call.
#     batch_size: 100
#   flags:
#     ## Mounted files, such as a ConfigMap.
#     file:
#       ## {key} and {1} stand for one file name; {1:path} may contain `/`. Only regular files below the directory
#       ## before the first placeholder are read. Symbolic links that are absolute or leave that directory are not
#       ## followed.
#       path: /etc/flags/{1}.json
#       ## Default: from the extension (.csv .html .json .txt .xml .yaml), otherwise none. JSON files must be valid
#       ## JSON.
#       content_type: application/json
#       ## A file that is written in place is not read until its writer closes it, or this long after the write began.
#       ## At most 1d. 0s reads it at once.
#       close_timeout: 1min
#   sessions:
#     ## Strings in Redis or Valkey. The server is only read, and may be a replica. Cluster and Sentinel are
#     ## unsupported.
#     redis:
#       ## Use redis:// for plain text. A user name may precede the host, as in me@cache. The user needs `+@read
#       ## +@transaction`, and `+select` for a database other than 0.
#       url: rediss://cache.example.com:6379/0
#       ## Default: none.
#       ##   password: ${secret:sessions_password}
#       ## The same options as for `http`.
#       tls: {}
#       ## The key's name in Redis. {key} and {1} are inserted without escaping.
#       key: "{key}"
#       ## keep: a value is never served, fresh or stale, after its expiry time in Redis, even with `origin: ignore`,
#       ## and `on_not_found` defaults to negative. ignore: only the policy sets the lifetime.
#       ttl: keep
#     batch_size: 100
#   plans:
#     ## A PostgreSQL query, run in a read-only transaction. The pool has `max_concurrent` / 4 connections, each used
#     ## for one minute. PgBouncer works in session and transaction mode, without special settings.
#     postgres:
#       ## A libpq URL: several hosts, `target_session_attrs`, every `sslmode`, `sslrootcert`, `sslcert`, `sslkey`, keepalives. Not
#       ## supported: `service`, `passfile`, `sslcrl`, `sslpassword`, `require_auth`, GSSAPI. Stricter than libpq: the default is
#       ## verify-full (disable for this machine), and `require` without `sslrootcert` means verify-full. `prefer` needs no CA.
#       ## Each host gets the upstream's `connect_timeout`, or the URL's if that is shorter.
#       ## `tls` overrides the URL's files.
#       url: postgres://holdfast@db.example.com:5432/app
#       ## Must be a secret.
#       password: ${secret:plans_password}
#       ## The same options as for `http`.
#       tls: {}
#       ## One statement. With `batch_size`, `$1` is an array, and a `key` column assigns each row to its key without
#       ## becoming part of the value: SELECT id AS key, name, plan FROM users WHERE id = ANY($1)
#       query: SELECT name, plan FROM users WHERE id = $1
#       ## Values for `$1`, `$2` and so on. They are bound, never inserted into the statement. A value that the server
#       ## cannot convert to the parameter's type fails only its own key. Default: {1}, {2} and so on.
#       params: ["{1}"]
#       ## rows: a JSON array of all rows, possibly empty. row: one row as a JSON object. value: the only column of one
#       ## row, as bytes for bytea and as text otherwise. For row and value, no row or NULL means "not found", and
#       ## several rows fail the fetch.
#       result: rows
#       ## A text or text[] column whose values, from all rows, become tags of the entry. It is not part of the value.
#       # tags_column: tags
#       ## Replaces the column's tags if one is not 1 to 256 bytes long, or the entry would have more than 64. Notify
#       ## one of these with every change. Default: none, so such a result is served but not stored.
#       # overflow_tags: ["users:any"]
#       ## A cheap query with the same parameters. While its result is unchanged, the main query is skipped, except
#       ## after a notification, an invalidation or an explicit refresh.
#       # version_query: SELECT max(updated_at) FROM users WHERE id = $1
#       ## A channel whose payloads are changed keys: SELECT pg_notify('users_changed', 'user/7/plan')
#       ## Needs the primary, directly or through session pooling. Each node tests this with a notification on the channel
#       ## holdfast_listen_probe, and logs a warning if it does not arrive.
#       ## With `listen` or `listen_tags`, queries go to the primary. While it is down, a standby's values are stale.
#       # listen: users_changed
#       ## A channel whose payloads are tags. Every entry with the tag is invalidated.
#       # listen_tags: user_tags_changed
#       ## Where to listen, if `url` is a transaction pooler or a standby. It shares `password` and `tls`. Default: `url`.
#       # listen_url: postgres://holdfast@primary.example.com:5432/app
##   ## Config vars of a Heroku app, as a JSON object. Variables that are not listed never leave the node.
##   shop:
##     heroku:
##       ## The app's name or ID, or {1}.
##       app: my-app
##       token: ${secret:heroku}
##       config_vars: [DATABASE_URL]
##       ## The URL of the Heroku API.
##       api: https://api.heroku.com
##       ## The same as for `http`. Default: none.
##       proxy: http://proxy.example.com:3128

## Caching reverse proxies, for clients that only change their base URL. The response to /users?page=2 has the key
## NAME/users?page=2. Each listener uses the client port's `tls`, `auth` and `limits`.
##   proxies:
##     api:
##       listen: 127.0.0.1:8080
##       ## An `http` upstream whose `url` is the API's base URL, without placeholders.
##       upstream: api
##       ## The lifetime of a response that states none, with no stale window. 0s asks the origin every time, and serves the
##       ## last response only in an outage. A policy's own `ttl` wins. Default: the `ttl` of `policy_defaults` if
##       ## that is set, and otherwise 0s.
##       # default_ttl: 0s
##       ## Whether methods other than GET and HEAD pass through. They need a write grant. An unsafe one invalidates its URL.
##       allow_writes: false
##       ## Request headers that hold a caller's own credential, besides Authorization, Cookie and names such as X-Api-Key.
##       ## `*` matches any text, as in x-tenant-*. Such a request never uses the shared cache; see `per_caller`.
##       credential_headers: []
##       ## The same for query parameters, besides names such as access_token and api_key.
##       credential_parameters: []
##       ## The values of parameters such as key, token and code may be secrets, so keys hold only a digest, and their responses
##       ## are refreshed only during reads. List the harmless ones here, such as sort_key, to store them as they are.
##       plain_parameters: []
##       ## If true, the upstream's credential replaces any caller's, so a client with rotating tokens keeps its cache.
##       ## The origin then checks no caller: all who may use the proxy act with the upstream's credential.
##       replace_credentials: false
##       ## Request headers that are part of the key. all: every one, except those known not to select a response, such as
##       ## request IDs and user agents; [all, user-agent] adds one of those. A list without `all`, even an empty one: only
##       ## its headers, those in Vary, and well-known ones such as Stripe-Account.
##       vary_headers: all
##       ## More headers that `all` leaves out of the key, such as x-debug-*. The origin still gets them.
##       ignore_headers: []
##       ## Response headers to discard before a response is cached, such as a CDN's set-cookie.
##       drop_headers: []
##       ## Keeps the last response for outages, whatever its cache headers say: none, public or all. `all` includes
##       ## no-store, private and cookie-setting responses, and serves them to every caller that shares the cache.
##       fallback: public
##       ## Gives each caller's own credential a separate, encrypted cache. If false, such requests pass through.
##       per_caller: true
##       ## Paths of GraphQL endpoints. Their queries are cached, and everything else is a write.
##       graphql: []
##       ## Paths at which every POST is a read. Its response is cached by the request's body.
##       post_reads: []
##       ## Query parameters that are left out of the key and of the fetch, such as utm_*.
##       ignore_parameters: []
##       ## Paths that are never cached, such as /live/*. Other notations, such as {id}, :id or a regular expression, are
##       ## refused in any list of paths.
##       bypass: []
##       ## Statuses that remove the stored response at once. Without them, 403 and 451 remove it once they are confirmed.
##       withdraw_on: []
##       ## How long the origin may take to begin a response, unless the upstream sets fetch_timeout.
##       response_timeout: 60s
##       ## How long a streamed body may pause.
##       idle_timeout: 60s

## Defaults for all policies. Accepts every policy key except match, upstream, leases, warm, tags and
## max_bytes. Its `eviction` and `max_value_bytes` also apply to keys that match no policy.
# policy_defaults:
#   stale_if_error: 30d

## Rules for the keys that match a pattern. The first match wins.
# policies:
#   ## `*` captures any bytes, `?` matches one byte, `[a-z]` and `[!a-z]` one byte in or not in a set. `\` escapes.
#   - match: user/*/profile
#     upstream: profiles
#     ## Instead of an upstream, applications compute the values, one caller at a time (`Get` with `lease`). Options
#     ## that only apply to upstreams are then rejected. Keys that match no policy also allow leases, with
#     ## `policy_defaults`.
#     # leases: true
#     ## How long a value is fresh if its origin does not say. At most 1y.
#     ttl: 60s
#     ## Bounds on the freshness that remains when a value arrives, after its Age is subtracted.
#     min_ttl: 0s
#     max_ttl: 1y
#     ## honour: the origin's Cache-Control (max-age, s-maxage, no-store, no-cache, must-revalidate,
#     ## stale-while-revalidate, stale-if-error), Age and Expires override ttl and the stale windows. ignore: they have
#     ## no effect; this is the default for heroku upstreams. no-store deletes the stored value. no-cache,
#     ## must-revalidate and s-maxage turn off the default stale windows. A 304 keeps the stored headers that it does
#     ## not repeat.
#     origin: honour
#     ## Shortens each lifetime by a random fraction up to this one (0 to 1), so that keys do not expire together.
#     ttl_jitter: 0.1
#     ## The fraction of the lifetime after which a refresh is due, 0 to 1. 0 disables refresh-ahead.
#     ## Not for `refresh: by_rate`, which refreshes as late as is safe.
#     # eager_refresh_threshold: 0.8
#     ## The minimum time between refreshes of a key. Unless set, it shrinks if a short lifetime would make readers wait.
#     # min_refresh_interval: 1s
#     ## Which keys are refreshed ahead. by_rate: those that are expected to be read in their next lifetime.
#     ## on_access: those read since their last refresh. always: all. never: none; a key is refreshed only when a read
#     ## finds it stale. If eager_refresh_threshold is set, the default is on_access. At lifetimes below 2s, by_rate acts
#     ## like on_access.
#     refresh: by_rate
#     ## high, normal or low. Decides which fetches go first when the upstream is saturated.
#     priority: normal
#     ## Keys to fetch when the cluster starts, before any read. They must match the pattern. Default: none.
#     # warm: [user/1/profile]
#     ## refresh_ahead: reads get the stored value, and the leader refreshes it in time. network_first: every read calls
#     ## the upstream and falls back to the stored value. Concurrent reads share one call.
#     read: refresh_ahead
#     ## For this long after a fetch, network_first and no_cache reads get the stored value while it is fresh.
#     min_recheck_interval: 0s
#     ## What a read does if the key has no value. sync: waits for the fetch. async: returns the placeholder at once,
#     ## even with network_first.
#     fetch_on_miss: sync
#     # placeholder: ""
#     ## How long a stale value is served without waiting while it is refreshed, or `forever`. Unless set here or in
#     ## policy_defaults, it ends at an invalidation and no later than the origin's stale-if-error, and a proxied response
#     ## gets only the window that it states.
#     # stale_while_revalidate: 10s
#     ## How long a stale value is served while the upstream fails, or `forever`. If set here or in policy_defaults, it
#     ## overrides no-cache, must-revalidate and s-maxage, but not no-store or the origin's own stale-if-error. Raising
#     ## it extends stored values, including those within `keep`. Lowering it takes effect at each value's next fetch.
#     stale_if_error: 30d
#     ## How long an expired value is kept, or `forever`. It is not served, but a 304 response (ETag or Last-Modified)
#     ## can make it fresh again.
#     keep: 1h
#     ## How long a reader waits for a fetch before it gets a value past stale_while_revalidate. 0s never waits.
#     ## Unless this is set, it waits until hard_timeout.
#     # soft_timeout: 100ms
#     ## How long a reader waits when there is no value at all. With leases, it also limits the wait for another
#     ## caller's load of a value that is invalidated or past stale_while_revalidate.
#     hard_timeout: 4s
#     ## How long "not found" (404, 410) is cached. It is then served for as long again while it is refetched. With 0s,
#     ## "not found" is a failed fetch. If the key has a value, readers get "not found", 403 or 451 at once, and the
#     ## value is removed within 10s, unless the origin denies every key and then fails or recovers. on_not_found changes
#     ## that: negative removes the value at the first "not found", and keep_old counts each denial as a failed fetch.
#     ## cachish items, and values that a PostgreSQL standby does not find, are kept unless a notification came first.
#     negative_ttl: 5s
#     # on_not_found: keep_old
#     ## How long a failed fetch is cached for a key without a value.
#     error_ttl: 1s
#     ## Backoff after a failure. The delay starts at retry_base (default: 5% of ttl, at least 1s), grows by the
#     ## multiplier up to the cap, and is randomised to 50-100%. Retry-After is honoured up to ten times the cap.
#     ## A value past stale_while_revalidate is retried within 10s unless the cap is set.
#     retry_base: 3s
#     retry_multiplier: 1.5
#     # retry_cap: 60s
#     ## Content types to accept, such as [application/json, "text/*"]. Others fail the fetch. Default: all, except that
#     ## HTML never replaces a value that was not HTML, because it is usually a login or error page.
#     # accept: [application/json]
#     ## How to treat an empty body. store: as a value. keep_old: as a failure if a value is stored. error: as a
#     ## failure.
#     on_empty: store
#     ## The largest value to store, at most 8MiB. A client's larger value is refused, and a larger fetched value is
#     ## only returned to the waiting readers.
#     max_value_bytes: 1MiB
#     ## Which entries may be evicted when the disk or max_bytes is full, least recently read first. refetchable: values
#     ## from an upstream or a lease. all: also values that clients Set. never: none. A policy that sets only eviction,
#     ## max_bytes or max_value_bytes needs no upstream.
#     eviction: refetchable
#     ## A quota on all matching entries: their keys, values and 64 bytes each. If nothing can be evicted, new keys are
#     ## rejected. Default: none.
#     # max_bytes: 10GiB
#     ## default: the policy matches only keys of Redis database 0, which the other protocols use. all: its eviction,
#     ## max_bytes and max_value_bytes also apply in databases 1 to 15, and all databases share the quota.
#     databases: default
#     ## If true, the log shows a hash of each key instead of the key, and the lists of hottest keys omit it.
#     redact_keys: false
#     ## Tags for the entries, whether fetched or written by a client. {key} and {1} are inserted without encoding.
#     ## They need no upstream. Default: none.
#     tags: ["user:{1}"]

storage:
  ## rocksdb: stores data on disk. memory: keeps it within `memory.limit`, and loses it when the node stops.
  engine: rocksdb
  ## Disk budget for state and log together. Beyond it, new values are rejected. Default: 80% of the file system. Free
  ## space also counts, whatever filled the disk; the tighter limit applies. With the memory engine, the default is
  ## about a third of `memory.limit`.
  # max_bytes: 100GiB
  ## How much Raft log to keep for lagging nodes. A node that is further behind receives a snapshot.
  ## `log_keep_entries` applies to each shard, and `log_keep_bytes` to all shards together.
  ## The log of all shards also stays within about an eighth of the disk budget.
  log_keep_entries: 100000
  log_keep_bytes: 512MiB

memory:
  ## Memory for the whole process, at least 192MiB. All budgets derive from it. Default: the cgroup's limit or the
  ## machine's memory. If only max_bytes is set, storage buffers are sized for max_bytes plus as much again, or plus
  ## 128MiB, and only the buffers of requests in flight follow the machine.
  # limit: 8GiB
  ## The part of the limit that holds cached entries. Default: half of it, or less of a limit below 352MiB.
  # max_bytes: 4GiB

reads:
  ## How long a read waits for this node to reach its session token before it goes to the leader. Also how long a
  ## BOUNDED read waits, beyond one round trip, for confirmation that this node is recent enough.
  session_wait: 100ms

## Failover mode keeps reads working on a node that has lost its leader, for example with the voters' region. The node
## serves sessions that are ahead of it, marked as stale, and fetches missing and stale keys itself. A returning leader
## stores those values as stale.
failover:
  ## The time without a leader after which the mode begins: 1s to 1d. Default: the mode is off.
  # after: 10s
  ## Memory for the values fetched meanwhile: 1MiB to a quarter of `memory.limit`. Default: 1/32 of the memory limit.
  # max_bytes: 64MiB

## The Redis listener, `listen.resp`. Use the same settings on every node.
redis:
  ## standalone: a Redis server that also answers Sentinel's discovery commands. cluster: a Redis cluster, for
  ## applications that use a cluster client. It shows one shard, unless `cluster.slot_rule` is `redis`.
  mode: standalone
  ## The names that SENTINEL MASTERS lists, in which redis-py looks for its own. The other commands accept any name.
  master_names: [mymaster]
  ## A node whose data may be older than this fails PING and closes its Redis connections: 1s to 1d, or `off`. Without a
  ## quorum, that applies to every node.
  max_staleness: off
  ## local: a read sees the writes that this node acknowledged. linearizable: it sees those of every node, at the cost of
  ## one round trip to the leader per pipeline, and fails without a quorum.
  consistency: local

## TLS 1.2 or 1.3 for each listener. Files are PEM. They are reloaded when they change, and open connections continue.
## Default: plain text, which is allowed only on loopback.
##   tls:
##     client:
##       cert: /tls/tls.crt
##       key: /tls/tls.key
##       ## The CA that signs client certificates. Without it, none is requested.
##       ca: /tls/clients.crt
##       client_certificates: optional    # or required
##       ## permissive also accepts plain text. To move a cluster to TLS, set permissive on all nodes, move the
##       ## clients, then set required on all nodes.
##       mode: required
##     peer:
##       cert: /tls/tls.crt
##       key: /tls/tls.key
##       ca: /tls/ca.crt
##       ## Names allowed in peer certificates. `*.` matches one label. Peers always use mutual TLS.
##       allowed_names: ["*.holdfast-peers.cache.svc"]
##       mode: required
##     ## A `ca` here decides who may connect. Only certificates of `client.ca` identify a client on data routes.
##     admin:
##       cert: /tls/tls.crt
##       key: /tls/tls.key

## Clients and their permissions. Default: no authentication, which is allowed only on loopback.
# auth:
#   clients:
#     web:
#       ## Credentials: token hashes (`printf %s TOKEN | sha256sum`), names of secrets that hold a token, or certificate
#       ## names. List several to rotate them without downtime. A client sends its token as `authorization: Bearer
#       ## TOKEN`, or as the user name of `Basic`.
#       token_sha256: [9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08]
#       tokens: [orders_token]
#       certificates: [web.cache.svc]
#       ## Key patterns, as in `match`. `write` covers set, delete, invalidate and refresh. An operation on a prefix
#       ## needs a pattern that covers the whole prefix; one on a tag or on all keys needs `*`. [] grants nothing.
#       read: [user/*]
#       write: []
#       ## Permission to manage members, leadership and upstreams, and to read their status.
#       admin: false
#       ## Request rate, burst size (default: one second's worth) and bytes in flight. Default: unlimited.
#       rate: 500/s
#       burst: 500
#       bytes_in_flight: 64MiB
#   ## Keys that need no credentials.
#   public:
#     read: [public/*]

security:
  ## If true, listeners that are not on loopback may run without TLS and authentication.
  insecure: false
  ## Without `auth` or `insecure`, HTTP requests must name an IP address, a local name such as localhost, or a host that this
  ## file already has. This adds more names, such as cache.example.com or "*.example.com". Can be reloaded.
  allowed_hosts: []

## Limits that keep slow or hostile clients from locking others out. The handshake timeout and the header limit also
## apply to peers and probes.
limits:
  ## For the client port, and again for the Redis port. The default follows the memory limit: 1,024 with 256 MiB, and
  ## 10,000 from 2 GiB on. Lowered if the process cannot open twice as many files. At the limit, the longest-idle
  ## connection is closed.
  # max_connections: 10000
  ## Concurrent requests per connection.
  max_concurrent_streams: 2048
  ## Header size per request.
  max_header_bytes: 16KiB
  ## Time from accepting a connection to its first request, including TLS. A Redis client has `idle_timeout` for its
  ## first command, unless the port has more than half of `max_connections`.
  handshake_timeout: 10s
  ## Time from a request's headers to its last byte.
  request_timeout: 30s
  ## A connection is closed if a response is still unread this long after its deadline, or sooner if memory is needed.
  send_timeout: 1min
  ## A connection without requests is closed after this time.
  idle_timeout: 10min
  ## After this time, plus or minus 10%, even a busy connection is asked to close (HTTP/2 GOAWAY), so that clients find
  ## new nodes. Its requests get the grace period to finish. Default: no maximum age.
  # max_connection_age: 1h
  max_connection_age_grace: 5min

drain:
  ## On shutdown, the node reports not ready but keeps serving for this long, so that load balancers can react.
  ## HTTP/1 responses carry `Connection: close` meanwhile.
  endpoints_lag: 0s

## Compatibility APIs. REST (`/v1/...`) and the dache API (`/dache/{key}`) are always served on the client port.
doors:
  ## For cachish clients: maps each path to a key.
  cachish:
    # items:
    #   /heroku/database-url: heroku/database-url
    ## If true, an unknown path returns 404 before authentication, as in cachish.
    public_404: false

## Tracing uses the standard OpenTelemetry variables. OTEL_EXPORTER_OTLP_ENDPOINT=http://collector:4317 enables export.
## OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG select which requests start a trace.
logging:
  ## Which requests to log: off, errors (failed and slow requests) or on. Denied requests and admin actions are always
  ## logged, with the target `audit`.
  requests: errors
  slow: 1s
  ## If true, logs, traces and errors show a hash of each key instead of the key.
  redact_keys: false
