"""An application pod that calls the REST API with curl, and never retries.

It sends the release's token, if there is one, except over TLS. It reads the token only once, so every scenario fails if
the token changes.
"""

import base64
import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise

from .namespace import Namespace, until

POD = "caller"
SERVICE = "http://holdfast:7400"
TOKEN_SECRET = "holdfast-token"

# Writes a new key and reads an old one, each on a new connection, until /scratch/stop exists.
TRAFFIC = """
    auth=$2
    call() { curl --silent --max-time 30 --header "$auth" --output /scratch/body --write-out '%{http_code}' "$@"; }
    log() { case $3 in 2*) echo "$1 $2 $3" ;; *) echo "$1 $2 $3 $(cat /scratch/body)" ;; esac; }
    n=0
    until [ -e /scratch/stop ]; do
        log PUT traffic/$n "$(call --request PUT --data traffic/$n "$1/v1/kv/traffic/$n")"
        log GET steady "$(call "$1/v1/kv/steady")"
        n=$((n + 1))
        sleep 0.2
    done
"""

# Reads on one kept-alive connection. Logs the status, the connections opened, and the `Connection` header.
POOLED = """
    curl --silent --max-time 30 --rate 10/s --header "$2" "$1/v1/kv/steady#[1-99999]" >/dev/null 2>/scratch/pooled \\
        --write-out '%{stderr}%{http_code} %{num_connects} %header{connection}\\n' &
    echo $!
"""


@dataclass
class Caller:
    namespace: Namespace
    image: str
    _token: str = field(default="", init=False)

    def start(self) -> None:
        container = {
            "name": POD,
            "image": self.image,
            "command": ["sleep", "86400"],
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        }
        spec = {
            "containers": [container],
            "volumes": [{"name": "scratch", "emptyDir": {}}],
            "securityContext": {"runAsNonRoot": True, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
            "automountServiceAccountToken": False,
            "terminationGracePeriodSeconds": 0,
        }
        self.namespace.create("Pod", POD, spec=spec)
        until("the caller runs", lambda: self.namespace.get("pod", POD)["status"]["phase"] == "Running")

    def shell(self, script: str, *arguments: str) -> str:
        # Data goes in arguments: on a busy node, `kubectl exec --stdin` can deliver no input and still succeed.
        return self.namespace.kubectl("exec", POD, "--", "sh", "-c", script, "sh", *arguments)

    def use_operator(self, namespace: Namespace) -> list[str]:
        """Copies the operator's certificate into the pod. Returns curl's options, starting with those for the CA."""
        prefix = f"/scratch/{namespace.name}"
        for file, content in namespace.get("secret", "operator")["data"].items():
            self.shell('printf %s "$2" >"$1"', f"{prefix}.{file}", base64.b64decode(content).decode())
        return ["--cacert", f"{prefix}.ca.crt", "--cert", f"{prefix}.tls.crt", "--key", f"{prefix}.tls.key"]

    def authorization(self) -> str:
        """Returns the header with the token. Without a value, curl does not send it."""
        if not self._token:
            output = "--output=go-template={{.data.token | base64decode}}"
            self._token = self.namespace.kubectl("get", "secret", TOKEN_SECRET, "--ignore-not-found", output)
        return f"Authorization: Bearer {self._token}" if self._token else "Authorization:"

    def curl(self, url: str, *options: str, anonymous: bool = False) -> tuple[int, str]:
        """Returns the response's status and body. Raises `CommandError` if there is no response."""
        fixed = ["--silent", "--show-error", "--max-time", "30", "--write-out", "%{http_code}"]
        if url.startswith("http://") and not anonymous:
            fixed += ["--header", self.authorization()]
        output = self.namespace.kubectl("exec", POD, "--", "curl", url, *options, *fixed)
        return int(output[-3:]), output[:-3]

    def wait_for_service(self, service: str = SERVICE, *options: str) -> None:
        """Waits for DNS and kube-proxy, which follow the pods with a delay, and for a leader."""
        leader = ["--header", "Holdfast-Consistency: linearizable", *options]
        until(f"{service} answers", lambda: self.curl(f"{service}/v1/kv/absent", *leader)[0] == 404)

    def put(self, key: str, value: str, service: str = SERVICE, *options: str) -> None:
        self.wait_for_service(service, *options)
        status, body = self.curl(f"{service}/v1/kv/{key}", "--request", "PUT", "--data", value, *options)
        assert status in range(200, 300), body

    def get(self, key: str, service: str = SERVICE) -> str | None:
        self.wait_for_service(service)
        status, body = self.curl(f"{service}/v1/kv/{key}", "--header", "Holdfast-Consistency: linearizable")
        assert status in (200, 404), body
        return body if status == 200 else None

    @contextmanager
    def traffic(self, *, expected_error: str | None = None) -> Iterator[None]:
        """Calls the Service throughout the block, then asserts that no write was lost and no request failed.

        A response that contains `expected_error` does not count as a failure.
        """
        self.put("steady", "value")
        in_background = '(sh -c "$1" sh "$2" "$3" >/scratch/log; : >/scratch/done) >/dev/null 2>&1 &'
        self.shell(in_background, TRAFFIC, SERVICE, self.authorization())
        self._wait_for_requests(20)
        yield
        self._wait_for_requests(len(self._requests()) + 20)
        self.shell(": >/scratch/stop; until [ -e /scratch/done ]; do sleep 1; done")

        requests = self._requests()
        failed = [" ".join(request) for request in requests if not request[2].startswith("2")]
        print(f"{len(failed)} of {len(requests)} requests failed")
        unexpected = [line for line in failed if expected_error is None or expected_error not in line]
        assert not unexpected, "\n".join(unexpected[:20])
        written = {key for method, key, status, *_ in requests if method == "PUT" and status.startswith("2")}
        assert len(written) >= 20
        assert written - self._keys("traffic/") == set(), "acknowledged writes were lost"

    @contextmanager
    def pooled_traffic(self) -> Iterator[None]:
        """Reads on a kept-alive connection throughout a block that restarts all nodes.

        curl repeats a request that meets a closed connection, which other clients do not. So this also asserts that a
        response announced the end of each connection.
        """

        def responses() -> list[list[str]]:
            return [line.split(" ") for line in self.shell("cat /scratch/pooled").split("\n")[:-1]]

        self.put("steady", "value")
        pid = self.shell(POOLED, SERVICE, self.authorization()).strip()
        until("the pooled connection is in use", lambda: len(responses()) >= 20)
        yield
        self.shell('kill "$1"', pid)

        log = responses()
        assert {status for status, _, _ in log} == {"200"}
        endings = [header for (_, _, header), (_, connects, _) in pairwise(log) if connects != "0"]
        print(f"{len(log)} requests used {len(endings) + 1} connections")
        assert set(endings) == {"close"}
        assert len(endings) < len(log) / 10, "connections were not reused"

    def _requests(self) -> list[list[str]]:
        return [line.split(" ", 3) for line in self.shell("cat /scratch/log").splitlines()]

    def _wait_for_requests(self, count: int) -> None:
        until(f"the caller has made {count} requests", lambda: len(self._requests()) >= count)

    def _keys(self, prefix: str) -> set[str]:
        keys: set[str] = set()
        url = f"{SERVICE}/v1/kv?prefix={prefix}&keys_only=true&limit=1000"
        cursor = ""
        while True:
            status, body = self.curl(url + cursor, "--header", "Holdfast-Consistency: linearizable")
            assert status == 200, body
            page = json.loads(body)
            keys.update(entry["key"] for entry in page["entries"])
            if not page.get("next_cursor"):
                return keys
            cursor = f"&cursor={page['next_cursor']}"
