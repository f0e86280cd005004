"""Stock clients survive their API's outage and a restart of the cache. Prints the manual's comparison with nginx."""

import time
import traceback
from contextlib import suppress

from caches import Cluster, Nginx, PlacedCluster
from harness.process import restart
from harness.report import table
from stock_apis import CALLERS, LIFETIME_SECONDS, S3, Apt, GitHub, GraphQl, OpenAi, Phase

ENCRYPTED = "Callers' credentials and responses are unreadable on disk"
UNSIGNED = "An unsigned S3 read is refused"


def check_disk(cache, phase):
    texts, found = [Apt.label, *CALLERS, *CALLERS.values()], set()
    for path in cache.directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            content = b"" if path.name == "ballast" else path.read_bytes()
            found.update(text for text in texts if text.encode() in content)
    assert found <= {Apt.label}
    # apt's Release file is public, and shows that the search finds what is stored. A restart may compress it.
    assert found or phase != Phase.OUTAGE


def cell(failures):
    usual = {(): "Yes", tuple(Phase): "No", (Phase.OUTAGE, Phase.RESTART): "Until the outage"}
    return usual.get(tuple(failures), f"Fails: {', '.join(phase.value for phase in failures)}")


def test_stock_clients_survive_an_outage_and_a_restart(stack, tmp_path_factory, monkeypatch, capsys):
    directory = tmp_path_factory.mktemp
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(directory("aws") / "config"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    apis = [kind(stack, directory(kind.name)) for kind in (GitHub, GraphQl, OpenAi, S3, Apt)]
    s3, caches = apis[3], []
    for kind in (Cluster, PlacedCluster):
        caches.append(kind(stack, directory(kind.name), apis, s3.secrets))
        caches[-1].wait_until_ready()
    follower, placed = caches
    caches.append(nginx := Nginx(stack, directory("nginx"), apis))
    checks = {api.title: api.check for api in apis} | {ENCRYPTED: check_disk, UNSIGNED: s3.check_unsigned}
    failures = {(title, cache): {} for title in checks for cache in caches}

    for phase in Phase:
        if phase == Phase.OUTAGE:
            for api in apis:
                api.stop()
        if phase in (Phase.EXPIRED, Phase.OUTAGE):
            # nginx counts whole seconds.
            time.sleep(LIFETIME_SECONDS + 1)
        for cache in caches:
            if phase == Phase.RESTART:
                cache.servers = restart(cache.servers, stack)
            cache.wait_until_ready()
            for title, check in checks.items():
                try:
                    check(cache, phase)
                except Exception as error:
                    failures[title, cache][phase] = error

    rows = {title: [cell(failures[title, cache]) for cache in caches] for title in checks}
    with capsys.disabled():
        print("\n" + table(["", *(cache.title for cache in caches)], ([title, *rows[title]] for title in rows)))
    for (title, cache), errors in failures.items():
        for phase, error in errors.items():
            print(f"{title}; {cache.name}; {phase.value}:", *traceback.format_exception(error))
    # Without `auth`, Holdfast signs for a caller that sends no credential.
    expected = {title: ["No" if title == UNSIGNED else "Yes"] * 2 for title in checks}
    assert {title: cells[:2] for title, cells in rows.items()} == expected
    assert not any(Phase.COLD in failures[api.title, nginx] for api in apis), "nginx is misconfigured"
    # The counters start at the restart.
    assert placed.node.metric("reads_routed_total")
    for cluster in (follower, placed):
        assert cluster.node.metric("proxy_requests_total", 'outcome="stale"')
        assert not cluster.node.metric("proxy_requests_total", 'outcome="hit"'), "a response was still fresh"
