"""Configures Valkey, nginx and Varnish for the comparisons, and nginx as a cheap origin."""

import os
import socket
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from pathlib import Path

from harness import valkey
from harness.process import Service, allow_open_files, free_ports, program, request, scratch, spawn
from harness.tls import Credentials
from harness.units import MIB

from .settings import TTL_SECONDS, VALUE_BYTES, Settings

# `maxmemory` also counts the 10 MiB replication backlog and the empty server.
VALKEY_OVERHEAD_BYTES = 12 * MIB
ORIGIN_BODY = "v" * VALUE_BYTES

NGINX = """
daemon off;
{user}
{processes};
pid nginx.pid;
events {{ worker_connections 1024; }}
http {{
    access_log off;
    keepalive_requests 100000000;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    {http}
    server {{
        listen 127.0.0.1:{port} reuseport;
        location = /ready {{ return 200; }}
        location / {{ {location} }}
    }}
}}
"""
# A MiB of the zone holds about 8,000 keys.
NGINX_ZONE_MIB, NGINX_KEYS_PER_MIB = 8, 7_000
NGINX_CACHE_PATH = f"proxy_cache_path cache keys_zone=cache:{NGINX_ZONE_MIB}m inactive=30d;"
NGINX_CACHE_HTTP = """
    proxy_cache_path cache keys_zone=cache:{mib}m inactive=30d;
    upstream origin {{ server 127.0.0.1:{origin}; keepalive 64; }}
"""
NGINX_OPEN_FILES = "open_file_cache max=100;"
NGINX_FILES_MAX = 3_000
# Every file of a row stays open. `sendfile` makes a hit of 20 KB cheaper, and one of 1 KB dearer.
NGINX_API_HTTP = """
    open_file_cache max={files} inactive=1h;
    open_file_cache_valid 1h;
    keepalive_timeout 10m;
    server {{
        listen 127.0.0.1:{port} {ssl};
        location / {{ {location} }}
        location /large/ {{ sendfile on; {location} }}
    }}
"""
NGINX_TLS = "ssl; ssl_protocols TLSv1.3; ssl_certificate {cert}; ssl_certificate_key {key}"
# Like Holdfast's proxy, it has no stale window, and serves an expired response only if the origin fails.
NGINX_CACHE = """
    proxy_pass http://origin;
    proxy_http_version 1.1;
    proxy_set_header Connection "";
    proxy_cache cache;
    proxy_cache_valid 200 {ttl}s;
    proxy_cache_lock on;
    proxy_cache_use_stale error timeout http_500 http_502 http_503 http_504;
"""
# The origin's headers decide, and a read of an expired response waits for its revalidation.
NGINX_REVALIDATING = """
    proxy_pass http://origin;
    proxy_http_version 1.1;
    proxy_set_header Connection "";
    proxy_cache cache;
    proxy_cache_lock on;
    proxy_cache_revalidate on;
    keepalive_timeout 10m;
"""
NGINX_REVALIDATING_ZONE_MIB = 64
NGINX_HITS = f"open_file_cache max={NGINX_FILES_MAX} inactive=1h; open_file_cache_valid 1h;"
NGINX_PER_CALLER = 'proxy_cache_key "$request_uri $http_authorization";'
# The body must be in memory to be part of the key, and the key must fit in the first buffer.
NGINX_POST_READS = """
    proxy_cache_methods POST;
    proxy_cache_key "$request_uri $request_body";
    client_body_buffer_size 32k;
    proxy_buffer_size 32k;
    proxy_buffers 4 32k;
"""
NGINX_ORIGIN = """
    add_header ETag '"1"';
    if ($http_if_none_match) {{ return 304; }}
    return 200 {value};
"""
VCL = """
vcl 4.1;
backend origin {{ .host = "127.0.0.1"; .port = "{origin}"; }}
sub vcl_recv {{
    if (req.url == "/ready") {{ return (synth(200)); }}
    # Varnish would not cache a request with a token.
    unset req.http.Authorization;
    # No stale window: only a request that has met a failure may use the grace period.
    set req.grace = 0s;
    if (req.restarts > 0) {{ set req.grace = 30d; }}
}}
sub vcl_miss {{
    if (req.restarts > 0) {{ return (synth(503)); }}
}}
sub vcl_synth {{
    if (resp.status == 503 && req.restarts == 0) {{ return (restart); }}
}}
sub vcl_backend_fetch {{
    # That request has just called the origin.
    if (bereq.is_bgfetch) {{ return (abandon); }}
}}
sub vcl_backend_response {{
    if (beresp.status >= 500) {{ return (abandon); }}
    if (beresp.status == 200) {{
        set beresp.ttl = {ttl}s;
        set beresp.grace = 30d;
    }}
}}
"""
REVALIDATING_VCL = """
vcl 4.1;
backend origin {{ .host = "127.0.0.1"; .port = "{origin}"; }}
sub vcl_recv {{
    if (req.url == "/ready") {{ return (synth(200)); }}
    if (req.method == "GET" && req.http.Authorization) {{ return (hash); }}
}}
sub vcl_hash {{
    if (req.http.Authorization) {{ hash_data(req.http.Authorization); }}
}}
sub vcl_backend_response {{
    set beresp.grace = 0s;
    set beresp.keep = 1h;
}}
"""


def replicated_valkey(
    settings: Settings, max_bytes: int = 0, *, replicas: int = 2, launcher: Sequence[str] = (), rewrites: bool = True
) -> AbstractContextManager[Service]:
    """A primary and replicas that sync every write, and that evict beyond `max_bytes` of entries."""
    options: list[object] = ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", 0]
    options += ["--shutdown-timeout", 0, "--maxmemory", max_bytes and max_bytes + VALKEY_OVERHEAD_BYTES]
    options += [] if rewrites else ["--auto-aof-rewrite-percentage", 0]
    server = valkey.resp_program("server")
    return valkey.running(server, settings.directory, options, replicas=replicas, launcher=launcher)


def nginx_cache(
    settings: Settings, origin_port: int, ttl_seconds: int, *, keep_files_open: bool = False, keys: int = 0
) -> AbstractContextManager[Service]:
    """`keep_files_open` makes hits cheaper, but hides a refreshed file for a while."""
    http = NGINX_CACHE_HTTP.format(origin=origin_port, mib=NGINX_ZONE_MIB + keys // NGINX_KEYS_PER_MIB)
    http += NGINX_OPEN_FILES if keep_files_open else ""
    return _nginx(settings, "worker_processes auto", http, NGINX_CACHE.format(ttl=ttl_seconds))


def single_process_nginx(
    settings: Settings, origin_port: int, launcher: Sequence[str]
) -> AbstractContextManager[Service]:
    """A cache without worker processes, so that one process has all of its CPU time and instructions."""
    location = NGINX_CACHE.format(ttl=TTL_SECONDS)
    http = NGINX_CACHE_HTTP.format(origin=origin_port, mib=NGINX_ZONE_MIB) + NGINX_OPEN_FILES
    return _nginx(settings, "master_process off", http, location, launcher)


@contextmanager
def api_nginx(
    settings: Settings, origin_port: int, launcher: Sequence[str], credentials: Credentials | None
) -> Iterator[Service]:
    """Like `single_process_nginx`, for many URLs and optionally with TLS. It does not check the token."""
    allow_open_files(NGINX_FILES_MAX + 1_000)
    [port] = free_ports(1)
    http = NGINX_CACHE_HTTP.format(origin=origin_port, mib=NGINX_ZONE_MIB) + NGINX_API_HTTP.format(
        files=NGINX_FILES_MAX,
        port=port,
        ssl=NGINX_TLS.format(cert=credentials.cert, key=credentials.key) if credentials else "",
        location=NGINX_CACHE.format(ttl=TTL_SECONDS),
    )
    with _nginx(settings, "master_process off", http, "", launcher) as service:
        yield replace(service, port=port)


def revalidating_nginx(settings: Settings, origin_port: int, directives: str) -> AbstractContextManager[Service]:
    """Like `single_process_nginx`, but obeys the origin's headers. `directives` are added to its location."""
    allow_open_files(NGINX_FILES_MAX + 1_000)
    http = NGINX_CACHE_HTTP.format(origin=origin_port, mib=NGINX_REVALIDATING_ZONE_MIB)
    return _nginx(settings, "master_process off", http, NGINX_REVALIDATING + directives)


def nginx_origin(settings: Settings) -> AbstractContextManager[Service]:
    """Serves one value under every path, and responds to every conditional request with 304."""
    return _nginx(settings, "worker_processes 1", "", NGINX_ORIGIN.format(value=ORIGIN_BODY))


@contextmanager
def varnish(
    settings: Settings, origin_port: int, ttl_seconds: int, options: Sequence[str] = (), vcl: str = VCL
) -> Iterator[Service]:
    with scratch(settings.directory) as root:
        [port] = free_ports(1)
        (root / "cache.vcl").write_text(vcl.format(origin=origin_port, ttl=ttl_seconds))
        # Without `-j none`, root's varnishd changes to a user who cannot enter the scratch directory.
        command = [program("varnishd"), "-j", "none", "-F", "-T", "none", "-a", f"127.0.0.1:{port}"]
        command += ["-n", str(root / "work"), "-f", str(root / "cache.vcl"), "-s", "malloc,512m", "-l", "4m"]
        with spawn([*command, "-p", "timeout_idle=600", *options], root / "varnish.log") as server:
            server.wait_until_ready(lambda: is_ready(port))
            yield Service("Varnish", [server], port)


@contextmanager
def varnish_with_hitch(settings: Settings, origin_port: int, credentials: Credentials) -> Iterator[Service]:
    """Varnish has no TLS. Hitch, its project's terminator, passes connections to it over a Unix socket."""
    # The path of a socket must be short.
    with scratch(Path(tempfile.gettempdir())) as root:
        [port], backend, pem = free_ports(1), root / "varnish.sock", root / "hitch.pem"
        pem.write_text(credentials.key.read_text() + credentials.cert.read_text())
        command = [program("hitch"), f"--frontend=[127.0.0.1]:{port}", f"--backend={backend}", "--write-proxy-v2=on"]
        command += ["--workers=1", "--ocsp-dir=", *(["--user=root", "--group=root"] if os.geteuid() == 0 else [])]
        with (
            varnish(settings, origin_port, TTL_SECONDS, ["-a", f"{backend},PROXY"]) as cache,
            spawn([*command, pem], root / "hitch.log") as server,
        ):
            server.wait_until_ready(lambda: _is_listening(port))
            yield Service("Varnish with Hitch", [*cache.servers, server], port)


def is_ready(port: int) -> bool:
    # Connecting is not enough: Varnish listens while it still compiles its configuration.
    return request(port, "GET", "/ready")[0] == 200


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def _nginx(
    settings: Settings, processes: str, http: str, location: str, launcher: Sequence[str] = ()
) -> Iterator[Service]:
    with scratch(settings.directory) as root:
        [port] = free_ports(1)
        # Root's workers would run as `nobody`, who cannot enter the scratch directory.
        user = "user root;" if os.geteuid() == 0 else ""
        config = root / "nginx.conf"
        config.write_text(NGINX.format(user=user, processes=processes, http=http, port=port, location=location))
        command = [*launcher, program("nginx"), "-p", root, "-e", "stderr", "-c", config]
        with spawn(command, root / "nginx.log") as server:
            server.wait_until_ready(lambda: is_ready(port))
            yield Service("nginx", [server], port)
