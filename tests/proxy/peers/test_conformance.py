"""Runs the http-cache-tests suite against Holdfast, nginx and Varnish. NODE_PACKAGES names its `node_modules`."""

import json
import os
import subprocess
from pathlib import Path

from api import call
from compare.peers import NGINX
from harness.process import free_ports, spawn

SUITE = Path(os.environ["NODE_PACKAGES"], "http-cache-tests")
# Nothing is served stale or fetched without a request, and nothing is fresh unless the origin says so.
STRICT = {"ttl": "1ms", "min_refresh_interval": "1ms", "ttl_jitter": 0, "refresh": "never", "soft_timeout": "4s"}
STRICT |= dict.fromkeys(["stale_while_revalidate", "stale_if_error", "negative_ttl", "error_ttl"], "0s")
# The runner numbers its requests in this header, so each would have its own key.
PROXY = {"ignore_headers": ["req-num"]}
# The suite's server has no setting for its address.
SERVE = """
import net from "net";
const listen = net.Server.prototype.listen;
net.Server.prototype.listen = function (port) { return listen.call(this, port, "127.0.0.1"); };
await import(process.env.NODE_PACKAGES + "/http-cache-tests/server/server.mjs");
"""
LIST = "import suites from './tests/index.mjs'; console.log(JSON.stringify(suites.flatMap((suite) => suite.tests)))"


def node(*arguments, **variables):
    return json.loads(subprocess.check_output(["node", *arguments], cwd=SUITE, env=os.environ | variables))


def required_failures(port, tests, required):
    """As on the suite's results page, a test also fails if one that it depends on does."""
    results = node("--no-warnings", "cli.mjs", npm_config_base=f"http://127.0.0.1:{port}", npm_package_config_id="")

    def passes(name):
        return results.get(name) is True and all(map(passes, tests[name].get("depends_on", [])))

    return {
        name: "a dependency failed" if results[name] is True else results[name] for name in required if not passes(name)
    }


def test_holdfast_passes_as_many_required_tests_as_the_better_peer(start, stack, tmp_path, monkeypatch, capsys):
    origin, nginx, varnish = free_ports(3)
    for name, value in {"protocol": "http", "port": origin, "pidfile": tmp_path / "pid"}.items():
        monkeypatch.setenv(f"npm_config_{name}", str(value))
    # Both peers have the settings with which the suite publishes their results.
    location = f"proxy_pass http://127.0.0.1:{origin}; proxy_cache cache; proxy_cache_revalidate on;"
    http, user = "proxy_cache_path cache keys_zone=cache:8m;", "user root;" if os.geteuid() == 0 else ""
    config = NGINX.format(user=user, processes="worker_processes 1", http=http, port=nginx, location=location)
    (tmp_path / "nginx.conf").write_text(config)
    commands = {
        origin: ["node", "--input-type=module", "-e", SERVE],
        nginx: ["nginx", "-p", tmp_path, "-e", "stderr", "-c", tmp_path / "nginx.conf"],
        varnish: [
            "varnishd",
            "-j",
            "none",
            "-F",
            "-T",
            "none",
            "-a",
            f"127.0.0.1:{varnish}",
            "-b",
            f"127.0.0.1:{origin}",
        ],
    }
    commands[varnish] += ["-n", tmp_path / "varnish", "-pdefault_ttl=0", "-pdefault_grace=0", "-pdefault_keep=3600"]
    for port, command in commands.items():
        server = stack.enter_context(spawn(command, tmp_path / f"{command[0]}.log"))
        server.wait_until_ready(lambda port=port: call(port, "/state/none").status == 404)
    follower, *_ = start({"url": f"http://127.0.0.1:{origin}"}, nodes=3, proxy=PROXY, policy_defaults=STRICT)

    tests = {test["id"]: test for test in node("--input-type=module", "-e", LIST)}
    required = [
        name for name, it in tests.items() if it.get("kind", "required") == "required" and not it.get("browser_only")
    ]
    ports = {"Holdfast": follower.proxy_port, "nginx": nginx, "Varnish": varnish}
    failures = {name: required_failures(port, tests, required) for name, port in ports.items()}
    passed = {name: len(required) - len(failed) for name, failed in failures.items()}
    with capsys.disabled():
        print(f"\nPassed, of {len(required)} required tests: {passed}. Holdfast fails:")
        for name, why in failures["Holdfast"].items():
            print(f"  {name}: {why}")
    assert min(passed.values()) > len(required) / 3, "a server is misconfigured"
    assert passed["Holdfast"] == max(passed.values())
