"""The cost of a proxy hit, against nginx and a REST hit of a value from the same origin."""

from contextlib import ExitStack
from functools import partial

from harness import holdfast
from harness.process import Service, request

from .. import loads, peers
from ..comparison import Comparison, Target
from ..rounds import alternate, charged, ratios
from ..settings import HOLDFAST, TTL_SECONDS, Settings

REST = "Holdfast, REST"


def run(settings: Settings, report: Comparison) -> None:
    with ExitStack() as stack:
        # The origin stops once the values are cached, so a miss fails the run.
        with peers.nginx_origin(settings) as origin:
            config = {
                "upstreams": {"origin": {"http": {"url": f"http://127.0.0.1:{origin.port}"}}},
                "proxies": {"api": {"upstream": "origin"}},
                "policy_defaults": {"ttl": f"{TTL_SECONDS}s"},
                "policies": [{"match": "key/*", "upstream": "origin"}],
            }
            cluster = stack.enter_context(holdfast.running(settings.directory, settings.builds[0], config))
            node = next(node for node in cluster.servers if node is not cluster.leader)
            targets = {HOLDFAST: (node.proxy_port, "/items/1"), REST: (node.client_port, "/v1/kv/key/1")}
            services: dict[str, Service] = dict.fromkeys(targets, cluster)
            if settings.has_peers:
                nginx = stack.enter_context(peers.nginx_cache(settings, origin.port, TTL_SECONDS, keep_files_open=True))
                services[nginx.name], targets[nginx.name] = nginx, (nginx.port, "/items/1")
            for port, path in targets.values():
                request(port, "GET", path)
        sides = {
            name: charged(services[name], partial(loads.wrk, *at, settings.seconds)) for name, at in targets.items()
        }
        results = alternate("Proxy hit", sides, settings.rounds)
    report.compare("Proxy hit", results, "nginx", Target(0.95))
    cpu = ratios(results[HOLDFAST].values("cpu_us"), results[REST].values("cpu_us"))
    report.target("CPU per proxy hit, against a REST hit", cpu, Target(1.15, is_upper=True))
    report.loads_section(
        "Proxy hits", "A follower serves one response of nginx through the proxy, and its body by REST."
    )
