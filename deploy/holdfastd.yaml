## holdfastd: every option with its default. `holdfastd default-config` prints this file.
##
## Later layers win: defaults < this file (--config F) < variables HOLDFAST__SECTION__KEY (values are YAML) < flags.
##   HOLDFAST__NODE__NAME=holdfast-0  HOLDFAST__CLUSTER__DISCOVER='[a:7401, b:7401, c:7401]'
## Lines of `##` explain; those of one `#` are examples, or what has no fixed default.
## A variable takes the place of all that is at its key; a list may be written `a:7401,b:7401`, a header X-API-KEY as
## …__HEADERS__X_API_KEY. Unknown keys are errors, but for top-level `x-…`, which may hold YAML anchors.
## Times and sizes have units: 100ms 4s 10min 1h 30d, 512MiB 1.5GiB 500MB. IPv6 addresses stand in quotes: "[::1]:7400".
## `holdfastd check-config F` shows every mistake.
## Policies, upstreams, secrets, `tls`, `auth`, `limits`, `logging` and `drain` are read again on SIGHUP and when their
## files change, all or nothing; the rest needs a restart, and a change of it is refused and said.

node:
  ## Unique in the cluster; letters, digits, `-`, `_`, `.`. Default: the host name.
  # name: holdfast-0
  ## Where the node is: clients that say where they are read from the nearest one. Default: nowhere in particular.
  region: ""
  ## Where in its region.
  zone: ""
  ## voter: takes part in agreement. learner: holds everything and never votes.
  role: voter
  ## Made if it is not there, for its owner only, as is all that is made in it. One directory, one node, for ever.
  data_dir: ./holdfast-data

## IP address and port. Beyond loopback it takes `tls` for that listener, and for clients `auth`; or
## `security: {insecure: true}`. Port 0 takes any that is free.
listen:
  ## gRPC for applications and for `holdfast`, and REST.
  client: 127.0.0.1:7400
  ## The other nodes.
  peer: 127.0.0.1:7401
  ## /livez /readyz /metrics, and the web page at /ui. Beyond loopback, the page's data routes need `auth` credentials.
  admin: 127.0.0.1:7402
  ## The protocol of Redis, for strings and their times: clients of Redis need not change. A token is the password.
  ## Default: none.
  # resp: 127.0.0.1:6379

## Where others reach this node. Default: the listen address. Needed where that is a wildcard (0.0.0.0 or [::]).
# advertise:
#   client: holdfast-0.holdfast:7400
#   peer: holdfast-0.holdfast:7401

cluster:
  ## How many empty nodes form the cluster, and the most voters it has, 1 to 64. Needed with `discover`.
  expect: 1
  ## Peer addresses of the nodes, this one's own too if you like. Without any the node is a cluster of one.
  discover: []
  ## Raft groups the keys are spread over, 1 to 256. Counts only when the cluster is formed.
  shards: 1
  ## Where leaders are wanted, the best region first: leadership goes back there once a voter keeps up. Empty: anywhere.
  leader_regions: []
  autopilot:
    ## Nodes that have caught up vote while there are fewer voters than `expect`. `false`: `holdfast member promote` says who.
    promote: true
    ## A voter that its leader has not heard from for so long, 10s or more, gives its vote to a node that does not vote yet and
    ## has caught up. `off`: only `holdfast member replace` does that.
    replace_dead_after: off

## Credentials of upstreams, and tokens of clients. Never inline: each is a file or a variable.
# secrets:
#   profiles_token:
#     file: /run/secrets/profiles
#   orders_token:
#     env: ORDERS_TOKEN
#   plans_password:
#     env: PLANS_PASSWORD

## Named places where values come from.
# upstreams:
#   profiles:
#     http:
#       ## {key}, {1} for what the pattern's first `*` captured: all but unreserved characters encoded. {1:path} keeps `/`.
#       ## The query may contain a secret: ?api_key=${secret:name}
#       url: https://api.example.com/users/{1}
#       ## Or several, in order of preference, what is in the leader's own region first:
#       ##   endpoints: [{url: "https://eu.example.com/users/{1}", region: eu-west}, {url: "https://us.example.com/users/{1}"}]
#       ## The next one is asked while one is down: no connection, no answer in its share of fetch_timeout, or 5xx.
#       ## A socket that stands for every host. The url still says path and `Host`: url: http://localhost/users/{1}
#       # unix: /run/app.sock
#       ## A forward proxy for this upstream and its token issuer. HTTP_PROXY and similar variables are ignored. https requests, and
#       ## those with a `host` header, are tunnelled with CONNECT. The proxy resolves names, so the address rules of `redirects`
#       ## apply only to literal addresses. With Basic authentication: http://user:${secret:name}@proxy.example.com:3128
#       # proxy: http://proxy.example.com:3128
#       ## GET, POST or PUT. Whichever it is, it has to be a read, as a search or GraphQL is: each refresh sends it again, and
#       ## so does a fetch whose connection ended without an answer.
#       method: GET
#       ## Of a POST or PUT. {key}, {1} and ${secret:name} are escaped as the header `content-type` asks: in JSON within their
#       ## string, or, outside of one, a number and nothing else; in a form; in XML. In what is none of these they stand as
#       ## they are: there a key says what it likes. {{key} is {key}; all other braces are the body's own.
#       # body: '{"query": "query($id: ID!) {user(id: $id) {plan}}", "variables": {"id": "{1}"}}'
#       ## Default: none. ${secret:name} stands for a secret. `host` selects a virtual host; TLS still verifies the url's host.
#       headers:
#         authorization: Bearer ${secret:profiles_token}
#       ## Where more than a header says who asks, one of:
#       ##   auth:
#       ##     ## OAuth 2 client credentials: a token is asked for, shown as `Bearer`, and renewed before it ends.
#       ##     ## A 401 or 403 renews a token that is at least 10s old. If that does not cure a 403, further ones wait 10min.
#       ##     oauth2:
#       ##       token_url: https://login.example.com/oauth2/token
#       ##       client_id: holdfast
#       ##       ## Optional with `tls.cert`, which is also presented to the issuer (RFC 8705).
#       ##       client_secret: ${secret:login}
#       ##       ## Where the issuer looks for id and secret. Default: header, as `Basic`. Or: body.
#       ##       secret_in: header
#       ##       ## What the token is for, if the issuer wants to know. Default: not said.
#       ##       scope: read:users
#       ##       audience: https://api.example.com
#       ##       ## One resource indicator or a list (RFC 8707).
#       ##       resource: https://api.example.com
#       ##     ## Requests signed by Hawk. An answer that is signed has to be so rightly; verify: true: each has to be signed.
#       ##     hawk:
#       ##       id: holdfast
#       ##       key: ${secret:hawk}
#       ##       ## sha256, sha384 or sha512.
#       ##       algorithm: sha256
#       ##       verify: false
#       ## Where in a JSON body the value is (RFC 6901), such as /data/users/0; if nothing is there, the fetch fails. A text
#       ## is the value without its quotes, as text/plain; all else is JSON as it came. Default: the body itself.
#       # pointer: /data
#       ## JSON fields of it to keep; a missing one fails the fetch. Default: all of it.
#       select: [name, plan]
#       ## Statuses whose body is a value, of 200 to 299 without 206. All others fail the fetch.
#       accept_status: [200, 203]
#       ## A body that ends only with its connection (HTTP/1.0, `Connection: close` without a length). allow: it is accepted,
#       ## unless the connection was reset or it is truncated JSON, gzip or zstd. Over TLS, other formats need close_notify.
#       ## Without TLS, their truncation cannot be detected. refuse: the fetch always fails.
#       unframed: allow
#       ## Hosts beside the url's own, and https beside http, that redirects may lead to. None leads to a loopback,
#       ## link-local or metadata address unless the url's own host is one, nor to this node's own ports.
#       redirects: []
#       ## Default: the system's roots, and no certificate of ours. `ca` stands instead of the system's roots.
#       ## It may be the server's own self-signed certificate. Files in PEM:
#       ##   ca: /tls/ca.crt
#       ##   cert: /tls/tls.crt
#       ##   key: /tls/tls.key
#       tls: {}
#       ## gzip and zstd bodies are understood, asked for or not; to ask: headers: {accept-encoding: "zstd, gzip"}
#     ## Over everything, at most 5min.
#     fetch_timeout: 4s
#     ## Over resolving, connecting and TLS; every address of the name is tried. Default: 2s, at most fetch_timeout.
#     connect_timeout: 2s
#     ## Beyond it the fetch fails, decoded or not; at most 64MiB.
#     max_body_bytes: 8MiB
#     ## Of each node that leads: calls at once, a quarter kept for misses and one for refreshes; fetches that wait for
#     ## their turn, beyond which readers without a value are refused; and, if set, calls that begin: 100/s, 30/min, 5/h.
#     max_concurrent: 32
#     max_backlog: 10000
#     # rate_limit: 100/s
#     ## The breaker opens when, within `window`, `share` of the calls failed (no connection, timeout, 5xx, 429) for at least
#     ## `calls` different keys. It stays open for a quarter of the outage so far (1s to `open`), then admits `probes` calls
#     ## at a time until that many have succeeded. Fewer keys never open it: if `calls` calls fail and none succeeds, only
#     ## those keys back off for that long. `holdfast refresh` ignores a key's backoff and Retry-After, but not an open
#     ## breaker, which `holdfast upstream resume` closes. `breaker: off` disables it.
#     breaker: {share: 0.5, calls: 20, window: 10s, open: 10s, probes: 3}
#     ## Where the kind can: keys that one call asks for, and how long the first of them waits for the others; five times as
#     ## long if nobody waits for it. `max_concurrent` and `rate_limit` count calls then.
#     # batch_size: 100
#     # batch_buffer_timeout: 20ms
#   ## Values that only your code can make: a loader of yours, in any language, that serves holdfast.v1.LoaderService.
#   orders:
#     grpc:
#       ## Scheme, host and port. http:// is HTTP/2 in plain text.
#       url: https://loader.example.com:50051
#       ## Sent with each call. Default: none. ${secret:name} stands for a secret.
#       metadata:
#         authorization: Bearer ${secret:orders_token}
#       ## As that of http.
#       tls: {}
#     ## With it LoadBatch is called, whose answer is at most max_body_bytes in all: if it is more, or the loader has none,
#     ## fewer keys are asked for at once.
#     batch_size: 100
#   flags:
#     ## Mounted files, such as a ConfigMap.
#     file:
#       ## {key}, {1} for one name; {1:path} may hold `/`. Only regular files, and only below the directory before the first
#       ## placeholder: links that lead out of it, and absolute ones, are not followed.
#       path: /etc/flags/{1}.json
#       ## Default: by the ending .csv .html .json .txt .xml .yaml, else none. What says that it is JSON must be.
#       content_type: application/json
#   sessions:
#     ## Strings of a Redis or Valkey, which may be a replica and is never written to; no Redis Cluster or Sentinel.
#     redis:
#       ## redis:// for plain text. A user may stand before the host, as in me@cache; it needs `+@read +@transaction`,
#       ## and `+select` for a database other than 0.
#       url: rediss://cache.example.com:6379/0
#       ## Default: none.
#       ##   password: ${secret:sessions_password}
#       ## As of `http`.
#       tls: {}
#       ## What the key is called there: {key}, {1} as they are, whatever bytes they hold.
#       key: "{key}"
#       ## keep: a value is served no longer than it has to live there, fresh or stale, so that no session outlives its end;
#       ## `on_not_found` defaults to negative, and `origin: ignore` has no effect on it. ignore: only the policy counts.
#       ttl: keep
#     batch_size: 100
#   plans:
#     ## A query of PostgreSQL, in a read-only transaction. There are a quarter as many connections as `max_concurrent`, and
#     ## each is used for a minute. PgBouncer works in session and transaction mode, without special settings.
#     postgres:
#       ## A libpq URL: several hosts, `target_session_attrs`, every `sslmode`, `sslrootcert`, `sslcert`, `sslkey`, keepalives. Not
#       ## supported: `service`, `passfile`, `sslcrl`, `sslpassword`, `require_auth`, GSSAPI. Stricter than libpq: the default is
#       ## verify-full (disable for this machine), and `require` without `sslrootcert` means verify-full. `prefer` needs no CA.
#       ## `connect_timeout` in the URL limits each host, within the upstream's own. `tls` overrides the URL's files.
#       url: postgres://holdfast@db.example.com:5432/app
#       ## Only as a secret.
#       password: ${secret:plans_password}
#       ## As `http` has it.
#       tls: {}
#       ## One statement. With `batch_size` its `$1` is an array, and a column `key`, which is no part of the value, says whose row
#       ## it is: SELECT id AS key, name, plan FROM users WHERE id = ANY($1)
#       query: SELECT name, plan FROM users WHERE id = $1
#       ## What `$1`, `$2` … are, bound and never part of the statement; the server makes their types of them, and what it cannot
#       ## fails for that key alone. Default: {1}, {2} … as many as there are.
#       params: ["{1}"]
#       ## rows: a JSON array of all rows, also of none. row: the one row as a JSON object. value: the one column of the one row,
#       ## bytea as bytes, any other type as text. Of the last two none, or null, is "no such thing", and several rows are a failure.
#       result: rows
#       ## A cheap query with the same parameters: while it gives the same, so would the other one, which is not asked then.
#       # version_query: SELECT max(updated_at) FROM users WHERE id = $1
#       ## A channel whose notifications are keys that have changed: SELECT pg_notify('users_changed', 'user/7/plan')
#       ## Needs the primary, directly or through session pooling. Each node tests this with a notification on the channel
#       ## holdfast_listen_probe, and logs a warning if it does not arrive.
#       # listen: users_changed
##   ## Configuration variables of an app at Heroku, as a JSON object. Those that are not named never leave the node.
##   shop:
##     heroku:
##       ## Its name or id; or {1}.
##       app: my-app
##       token: ${secret:heroku}
##       config_vars: [DATABASE_URL]
##       ## Where Heroku is asked.
##       api: https://api.heroku.com
##       ## As for http. Default: none.
##       proxy: http://proxy.example.com:3128

## What holds where a policy does not say: every key of a policy but match, upstream, leases, warm and tags.
# policy_defaults:
#   stale_if_error: 30d

## What holds for the keys that match. The first match wins.
# policies:
#   ## `*` any bytes, captured; `?` one byte; `[a-z]` `[!a-z]` one of these, of all others; `\` escapes.
#   - match: user/*/profile
#     upstream: profiles
#     ## Instead of an upstream: the values are made by applications, one caller at a time (`Get` with `lease`). What is
#     ## only for upstreams cannot be said then. Keys that no policy matches have it too, with `policy_defaults`.
#     # leases: true
#     ## How long a value is fresh whose origin does not say, at most 1y.
#     ttl: 60s
#     ## Bounds on the freshness that remains when a value arrives, after its Age is subtracted.
#     min_ttl: 0s
#     max_ttl: 1y
#     ## The origin's own words: Cache-Control (max-age, s-maxage, no-store, no-cache, must-revalidate,
#     ## stale-while-revalidate, stale-if-error), Age and Expires. honour: they count before ttl and the stale windows. ignore.
#     ## A heroku upstream defaults to ignore. no-store deletes the stored value. no-cache, must-revalidate and s-maxage
#     ## turn off the default stale windows. A 304 keeps the stored headers that it does not repeat.
#     origin: honour
#     ## Share by which a lifetime may be shorter, 0 to 1, so that keys do not expire together.
#     ttl_jitter: 0.1
#     ## Share of the lifetime after which a refresh is due, 0 to 1. 0 turns refreshing ahead off.
#     eager_refresh_threshold: 0.8
#     ## No refresh sooner than this.
#     min_refresh_interval: 1s
#     ## on_access: what was read since its last refresh is refreshed ahead. always: everything. never: only what a reader
#     ## finds stale.
#     refresh: on_access
#     ## high, normal, low: what goes first where the upstream has more to do than it can.
#     priority: normal
#     ## Keys that are fetched when the cluster starts, without a reader, and that the pattern matches. Default: none.
#     # warm: [user/1/profile]
#     ## refresh_ahead: readers get what is stored, and the leader refreshes it in time. network_first: each read asks the
#     ## upstream, readers at the same time share one call, and what is stored is served if that fails.
#     read: refresh_ahead
#     ## A reader of a key without any value. sync: waits for the fetch. async: is answered at once, with the placeholder,
#     ## also where `read` is network_first.
#     fetch_on_miss: sync
#     # placeholder: ""
#     ## After the fresh time: served at once while a refresh runs. Or forever. Unless set here or in policy_defaults, it
#     ## ends no later than the origin's stale-if-error.
#     stale_while_revalidate: 10min
#     ## After the fresh time: served while the upstream fails. Or forever. If set here or in policy_defaults, it overrides
#     ## no-cache, must-revalidate and s-maxage, but not no-store or the origin's own stale-if-error. Raising it extends
#     ## stored values, including those within `keep`; lowering it takes effect at each value's next fetch.
#     stale_if_error: 30d
#     ## After all of these: not served, but kept in case that the origin says it is still the same (ETag or Last-Modified,
#     ## 304). Or forever.
#     keep: 1h
#     ## How long a reader waits for a fetch before it gets a value past stale_while_revalidate. 0s never waits.
#     soft_timeout: 100ms
#     ## How long a reader waits when there is no value at all.
#     hard_timeout: 4s
#     ## An upstream that says there is no such thing (404, 410): how long that is told, and once more so long while it is
#     ## asked again. 0s: it is a failure. Over a stored value: keep_old, it is a failure. negative: the value goes.
#     ## If on_not_found is not set, the value also goes after a change notification (PostgreSQL `listen`, files).
#     negative_ttl: 5s
#     on_not_found: keep_old
#     ## How long a failed fetch of a key without a value is remembered.
#     error_ttl: 1s
#     ## Delay after a failure, times the multiplier after each further one, up to the cap; half of it is chance.
#     ## An upstream's Retry-After counts up to ten times the cap. Default: 5 % of the ttl, at least 1s.
#     retry_base: 3s
#     retry_multiplier: 1.5
#     retry_cap: 60s
#     ## Content types that are values, such as [application/json, "text/*"]; others fail the fetch. Default: all, but
#     ## HTML never replaces what was not HTML: it is a login page or an error page more often than a value.
#     # accept: [application/json]
#     ## An empty body. store: it is a value. keep_old: it fails over a stored value. error: it fails always.
#     on_empty: store
#     ## A larger value goes to its waiters and is not stored; at most 8MiB.
#     max_value_bytes: 1MiB
#     ## true: the log shows a hash of each key instead of the key.
#     redact_keys: false
#     ## Default: none. {key} and {1} as in the url, not encoded.
#     tags: ["user:{1}"]

storage:
  ## rocksdb: on disk. memory: forgets everything when the node stops; for development and tests.
  engine: rocksdb
  ## State and log together; beyond it writes are refused. Default: 80 % of the file system. What the
  ## file system has left counts too, whoever filled it: the tighter of both.
  # max_bytes: 100GiB
  ## How much of the log is kept for nodes that are behind; older ones get a snapshot.
  log_keep_entries: 100000
  log_keep_bytes: 512MiB

memory:
  ## For values in memory. Default: half of what the cgroup or the machine has.
  # max_bytes: 4GiB

reads:
  ## How long a read waits for what its token has seen before it asks the leader, and, beyond the way there and back,
  ## for a new proof that this node is not older than a BOUNDED read allows.
  session_wait: 100ms

## How each listener is encrypted, TLS 1.2 or 1.3. Files in PEM; they are read again when they change, and connections
## that stand go on. Default: plain text, which only loopback allows.
##   tls:
##     client:
##       cert: /tls/tls.crt
##       key: /tls/tls.key
##       ## Who vouches for clients' certificates; without it none is asked for.
##       ca: /tls/clients.crt
##       client_certificates: optional    # or required
##       ## permissive: plain text too, for a cluster on its way to TLS: all nodes first permissive, then their clients,
##       ## then all nodes required.
##       mode: required
##     peer:
##       cert: /tls/tls.crt
##       key: /tls/tls.key
##       ca: /tls/ca.crt
##       ## Names that peers' certificates have; `*.` is for one label. Peers always show theirs to each other.
##       allowed_names: ["*.holdfast-peers.cache.svc"]
##     ## A `ca` here decides who may connect. Only certificates of `client.ca` identify a client on data routes.
##     admin:
##       cert: /tls/tls.crt
##       key: /tls/tls.key

## Who may ask what. Default: everybody everything, which only loopback allows.
# auth:
#   clients:
#     web:
#       ## `printf %s TOKEN | sha256sum`, or names of secrets that hold a token, or names of certificates. Several of each,
#       ## so that they can be changed without a moment without one. A token comes as `authorization: Bearer TOKEN`, or
#       ## as the user of `Basic`.
#       token_sha256: [9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08]
#       tokens: [orders_token]
#       certificates: [web.cache.svc]
#       ## Patterns of keys, as in `match`: what it may read; and set, delete, invalidate and refresh. Many at once, by
#       ## prefix, takes a pattern that covers them all; by tag or all, `*`. [] is nothing.
#       read: [user/*]
#       write: []
#       ## Members, leadership, upstreams, status.
#       admin: false
#       ## Requests in a while, and how many may come at once (a second's worth); bytes in flight. Default: no bound.
#       rate: 500/s
#       burst: 500
#       bytes_in_flight: 64MiB
#   ## What needs no credentials.
#   public:
#     read: [public/*]

security:
  ## true: listen beyond loopback without TLS and authentication.
  insecure: false

## What clients may take, so that slow and hostile ones keep nobody out. The timeouts of handshakes, and the bound of
## headers, hold for peers and probes too.
limits:
  ## At once; fewer where the process may not open twice as many files. The one idle for longest makes room for the next.
  max_connections: 10000
  ## Requests of one connection at once.
  max_concurrent_streams: 2048
  ## Of one request.
  max_header_bytes: 16KiB
  ## From the start of a connection to its first request, TLS included.
  handshake_timeout: 10s
  ## From a request's headers to its last byte.
  request_timeout: 30s
  ## An answer that nobody takes ends its connection so long after the request's deadline; sooner, if its room is needed.
  send_timeout: 1min
  ## Then a connection without a request is asked to leave.
  idle_timeout: 10min
  ## After about so long, 10 % more or less, a connection is asked to leave although it is in use (HTTP/2's GOAWAY), so that
  ## clients find new nodes; and so long its requests may go on then. Default: it stays.
  # max_connection_age: 1h
  max_connection_age_grace: 5min

drain:
  ## Told to stop, a node answers on for so long while it says that it is not ready, so that load balancers notice.
  endpoints_lag: 0s

## REST (`/v1/…`) and the face of dache (`/dache/{key}`) are on the port for clients, beside gRPC.
doors:
  ## For clients of cachish: paths, and the key that each gives the value of.
  cachish:
    # items:
    #   /heroku/database-url: heroku/database-url
    ## true: a path that is none is 404 before anybody asks who wants to know, as cachish has it.
    public_404: false

## Traces are told as to every program that sends them: OTEL_EXPORTER_OTLP_ENDPOINT=http://collector:4317 is where they go (none
## without it), OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG which requests begin one.
logging:
  ## A line for each request: off, errors (and slow ones), on. Refusals, and what admins did, always have one (target `audit`).
  requests: errors
  slow: 1s
  ## true: no key in the log, in traces or in errors, but a hash of it.
  redact_keys: false
