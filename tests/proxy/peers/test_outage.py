"""Stock clients survive their API's outage and a restart of the cache. Prints the comparison with nginx."""

import time
import traceback
from contextlib import suppress

import pytest
from caches import Cluster, Nginx, PlacedCluster
from harness.process import restart
from harness.report import table
from hosted_apis import GitLab, OAuth, Octokit, Stripe
from real_apis import Consul, Git, Npm, Vault
from stock_apis import CALLERS, LIFETIME_SECONDS, S3, Apt, GitHub, GraphQl, OpenAi, Phase

APIS = [GitHub, Octokit, GitLab, Apt, Stripe, Vault, Consul, Npm, Git, GraphQl, OpenAi, S3, OAuth]
# Of a response that states no lifetime.
DEFAULT_TTL_SECONDS = 60
LISTING = "hvac's `list_secrets`"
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
    if failures is None:
        return "Not run"
    usual = {(): "Yes", tuple(Phase): "No", (Phase.OUTAGE, Phase.RESTART): "Until the outage"}
    return usual.get(tuple(failures), f"Fails: {', '.join(phase.value for phase in failures)}")


@pytest.mark.timeout(900)
def test_stock_clients_survive_an_outage_and_a_restart(stack, tmp_path_factory, capsys):
    directory = tmp_path_factory.mktemp
    apis = [kind(stack, directory(kind.name)) for kind in APIS]
    compared = [api for api in apis if api.nginx]
    caches = []
    for kind in (Cluster, PlacedCluster):
        caches.append(kind(stack, directory(kind.name), apis))
        caches[-1].wait_until_ready()
    follower, placed = caches
    caches.append(nginx := Nginx(stack, directory("nginx"), compared))
    checks = {api.title: api.check for api in apis} | {LISTING: apis[APIS.index(Vault)].check_listing}
    checks |= {ENCRYPTED: check_disk, UNSIGNED: apis[APIS.index(S3)].check_unsigned}
    failures = {(title, cache): {} for title in checks for cache in (follower, placed)}
    failures |= {(title, nginx): {} for title in (*(api.title for api in compared), ENCRYPTED, UNSIGNED)}

    for phase in Phase:
        if phase == Phase.OUTAGE:
            for api in apis:
                api.stop()
            time.sleep(DEFAULT_TTL_SECONDS + 1)
        if phase == Phase.EXPIRED:
            for api in apis:
                api.change()
            # nginx counts whole seconds.
            time.sleep(LIFETIME_SECONDS + 1)
        for cache in caches:
            if phase == Phase.RESTART:
                cache.servers = restart(cache.servers, stack)
            cache.wait_until_ready()
            for title, check in checks.items():
                try:
                    if (title, cache) in failures:
                        check(cache, phase)
                except Exception as error:
                    failures[title, cache][phase] = error

    rows = {title: [cell(failures.get((title, cache))) for cache in caches] for title in checks}
    counts = {api.title: str(len(api.upstream) + len(api.proxy)) for api in apis}
    heading = ["", "Holdfast's settings", *(cache.title for cache in caches)]
    with capsys.disabled():
        print("\n" + table(heading, ([title, counts.get(title, ""), *rows[title]] for title in rows)))
    for (title, cache), errors in failures.items():
        for phase, error in errors.items():
            print(f"{title}; {cache.name}; {phase.value}:", *traceback.format_exception(error))
    # Without `auth`, Holdfast signs for a caller that sends no credential.
    expected = {title: ["No" if title == UNSIGNED else "Yes"] * 2 for title in checks}
    assert {title: cells[:2] for title, cells in rows.items()} == expected
    assert not any(Phase.COLD in failures[api.title, nginx] for api in compared), "nginx is misconfigured"
    # The counters start at the restart.
    assert placed.node.metric("reads_routed_total")
    for cluster in (follower, placed):
        assert cluster.node.metric("proxy_requests_total", 'outcome="stale"')
        assert not cluster.node.metric("proxy_requests_total", 'outcome="hit"'), "a response was still fresh"
