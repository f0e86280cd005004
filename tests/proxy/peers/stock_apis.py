"""Five APIs, each with its origin, its stock client, and the settings of Holdfast and of nginx for it.

The origins send headers like those of the real services, except that every lifetime is LIFETIME_SECONDS: nginx would
ignore an `Age`. A `check` raises unless its client works. All caches share the origins, so a client writes under the
name of its cache.
"""

import base64
import enum
import gzip
import hashlib
import json
import os
import struct
import subprocess
import tempfile
from collections import Counter
from contextlib import closing, suppress
from email.utils import formatdate
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import boto3
import github
import gql
import graphql
import openai
from api import Api, call
from gql.transport.exceptions import TransportServerError
from gql.transport.requests import RequestsHTTPTransport
from harness.process import free_ports, spawn
from harness.seed import seeded_bytes

LIFETIME_SECONDS = 2
# Two callers' credentials, and a text that only that caller may see.
CALLERS = {os.urandom(16).hex(): os.urandom(16).hex() for _ in range(2)}
NGINX_STALE = "proxy_cache_use_stale error timeout http_500 http_502 http_503 http_504;"
# nginx cannot invalidate. For a read to reflect a write, it forwards every request, and reads its cache on an error.
NGINX_FORWARD = """
    location / { proxy_pass ORIGIN; proxy_cache_bypass 1; proxy_intercept_errors on; error_page 502 503 504 = @cache; }
    location @cache { proxy_pass ORIGIN; }
"""


class Phase(enum.Enum):
    COLD = "cold"
    EXPIRED = "expired"
    OUTAGE = "outage"
    RESTART = "restart"

    @property
    def is_up(self):
        return self in (Phase.COLD, Phase.EXPIRED)


class StockApi:
    """`upstream` has at most one setting, which `upstream_advice` names. In it, PROXY is the proxy's address."""

    upstream = {}
    upstream_advice = None
    proxy = {}
    secrets = {}
    nginx = None
    revision = 0

    @classmethod
    def advice(cls):
        """Returns the words that name each setting, in the order in which a user adds them."""
        words = [f"`{key}: {value}`" if key == "fallback" else f"`{key}" for key, value in cls.proxy.items()]
        return [cls.upstream_advice, *words] if cls.upstream_advice else words

    def keep_settings(self, count):
        self.upstream = self.upstream if count else {}
        self.proxy = dict(list(self.proxy.items())[: count - len(self.upstream)])

    def change(self):
        """Changes the data at the origin, if its responses use `revision`."""
        self.revision += 1

    def stop(self):
        self.server.process.kill()
        self.server.process.wait()


class ScriptedApi(StockApi):
    """An API whose origin runs in this process."""

    def __init__(self, stack):
        self.origin = stack.enter_context(closing(Api()))
        self.url = self.origin.url

    def stop(self):
        self.origin.close()


class GitHub(ScriptedApi):
    name = "github"
    title = "PyGithub, with two users' tokens"
    readme = {"raw": "# Demo", "html": "<h1>Demo</h1>"}
    nginx = """
        proxy_cache_key "$request_uri $http_authorization";
        proxy_ignore_headers Cache-Control;
        proxy_hide_header Link;
        add_header Link $proxied_link;
        location / { proxy_pass ORIGIN; }
    """
    nginx_maps = """
        map $upstream_http_link $proxied_link {
            "~^<ORIGIN(.*)<ORIGIN(.*)$" "<http://$http_host$1<http://$http_host$2";
        }
    """

    def __init__(self, stack, directory):
        super().__init__(stack)
        self.origin.routes = dict.fromkeys(["/user", "/user/repos", "/repos/a/b/readme"], self.respond)
        self.revalidations = 0

    def respond(self, request):
        if not (login := CALLERS.get(request.headers.get("Authorization", "").removeprefix("token "))):
            return 401, {}, b'{"message": "Bad credentials"}'
        target, document = urlsplit(request.target), {"login": login, "followers": self.revision}
        headers = {
            "Cache-Control": f"private, max-age={LIFETIME_SECONDS}, s-maxage={LIFETIME_SECONDS}",
            "Vary": "Accept, Authorization, Cookie, X-GitHub-OTP",
            "Date": formatdate(usegmt=True),
        }
        if target.path == "/user/repos":
            page = int(parse_qs(target.query).get("page", ["1"])[0])
            document = [{"name": f"{login}-{number}"} for number in range(45)][30 * (page - 1) : 30 * page]
            other, relations = (2, ("next", "last")) if page == 1 else (1, ("prev", "first"))
            headers["Link"] = ", ".join(f'<{self.url}/user/repos?page={other}>; rel="{it}"' for it in relations)
        body = json.dumps(document).encode()
        if target.path.endswith("/readme"):
            headers["Content-Type"] = f"{request.headers['Accept']}; charset=utf-8"
            body = self.readme[request.headers["Accept"].rpartition(".")[2]].encode()
        headers["ETag"] = f'W/"{hashlib.sha256(body).hexdigest()}"'
        if request.headers["If-None-Match"] == headers["ETag"]:
            self.revalidations += 1
            return 304, headers, b""
        return 200, headers, body

    def check(self, cache, phase):
        port, revalidations = cache.port(self), self.revalidations
        for token, login in CALLERS.items():
            with github.Github(base_url=f"http://127.0.0.1:{port}", auth=github.Auth.Token(token)) as client:
                user = client.get_user()
                assert (user.login, user.followers) == (login, self.revision)
                assert [it.name for it in user.get_repos()] == [f"{login}-{number}" for number in range(45)]
        assert phase != Phase.EXPIRED or self.revalidations > revalidations
        for stranger in ({}, {"Authorization": "token other"}):
            assert call(port, "/user", **stranger).status in ((401,) if phase.is_up else (401, 502, 503))


class GraphQl(ScriptedApi):
    name = "graphql"
    title = "gql, with a query and a mutation"
    proxy = {"graphql": ["/graphql"], "allow_writes": True}
    # `$request_body` is empty if the body is in a file, so all large requests would share a key.
    nginx = f"""
        proxy_cache_methods POST;
        client_body_buffer_size 256k;
        proxy_cache_key "$request_uri $request_body";
        proxy_no_cache $is_mutation $request_body_file;
        {NGINX_FORWARD}
    """
    nginx_maps = "map $request_body $is_mutation { ~mutation 1; }"
    schema = graphql.build_schema("type Query { stars(id: ID!): Int } type Mutation { addStar(id: ID!): Int }")

    def __init__(self, stack, directory):
        super().__init__(stack)
        self.origin.routes["/graphql"] = self.respond
        self.stars = Counter()

    def respond(self, request):
        root = {"stars": lambda _, id: self.stars[id], "addStar": lambda _, id: self.stars.update([id])}
        posted = json.loads(request.body)
        result = graphql.graphql_sync(self.schema, posted["query"], root, variable_values=posted["variables"])
        return 200, {}, json.dumps(result.formatted).encode()

    def check(self, cache, phase):
        client = gql.Client(transport=RequestsHTTPTransport(f"http://127.0.0.1:{cache.port(self)}/graphql"))
        query, mutation = "query ($id: ID!) { stars(id: $id) }", "mutation ($id: ID!) { addStar(id: $id) }"

        def execute(document):
            return client.execute(gql.GraphQLRequest(document, variable_values={"id": cache.name}))

        stars = self.stars[cache.name]
        assert execute(query) == {"stars": stars}
        if phase.is_up:
            for added in (1, 2):
                execute(mutation)
                assert execute(query) == {"stars": stars + added}
        else:
            with suppress(TransportServerError):
                execute(mutation)
                raise AssertionError("a mutation succeeded without the origin")
            assert execute(query) == {"stars": stars}


class OpenAi(ScriptedApi):
    name = "openai"
    title = "OpenAI SDK's embeddings, with two callers' keys"
    proxy = {"post_reads": ["/v1/embeddings"], "fallback": "all"}
    nginx = """
        proxy_cache_methods POST;
        client_body_buffer_size 256k;
        proxy_cache_key "$request_uri $http_authorization $request_body";
        proxy_no_cache $request_body_file;
        proxy_ignore_headers Set-Cookie;
        proxy_hide_header Set-Cookie;
        location = /v1/embeddings { proxy_pass ORIGIN; }
    """
    nginx_maps = ""

    def __init__(self, stack, directory):
        super().__init__(stack)
        self.origin.routes["/v1/embeddings"] = self.respond

    @staticmethod
    def embedding(key, text):
        return [byte / 256 for byte in hashlib.shake_128(f"{key} {text}".encode()).digest(1536)]

    def respond(self, request):
        if (key := request.headers.get("Authorization", "").removeprefix("Bearer ")) not in CALLERS:
            return 401, {}, b'{"error": {"code": "invalid_api_key"}}'
        posted = json.loads(request.body)
        packed = base64.b64encode(struct.pack("<1536f", *self.embedding(key, posted["input"]))).decode()
        data = [{"object": "embedding", "index": 0, "embedding": packed}]
        # The SDK has a cookie jar, which refuses this cookie from a host outside its domain.
        cookie = f"__cf_bm={os.urandom(16).hex()}; path=/; domain=.api.openai.com; HttpOnly; Secure; SameSite=None"
        headers = {"Set-Cookie": cookie, "OpenAI-Organization": CALLERS[key], "CF-Cache-Status": "DYNAMIC"}
        return 200, headers, json.dumps({"object": "list", "data": data, "model": posted["model"]}).encode()

    def check(self, cache, phase):
        for key in CALLERS:
            with openai.OpenAI(base_url=f"http://127.0.0.1:{cache.port(self)}/v1", api_key=key) as client:
                for text in ("one", "two"):
                    response = client.embeddings.create(model="text-embedding-3-small", input=text)
                    assert response.data[0].embedding == self.embedding(key, text)


class S3(StockApi):
    name = "s3"
    title = "boto3, signing, against SeaweedFS"
    upstream = {"auth": {"aws": {"region": "us-east-1", "access_key_id": "id", "secret_access_key": "${secret:s3}"}}}
    upstream_advice = "auth.aws"
    proxy = {"allow_writes": True}
    # The signature covers the method, `Host` and `Range`. It differs in each request, so it cannot be in the key.
    nginx = f"""
        proxy_set_header Host $http_host;
        proxy_set_header Range $http_range;
        proxy_cache_convert_head off;
        proxy_cache_key "$request_method $request_uri $http_range";
        {NGINX_FORWARD}
    """
    nginx_maps = ""

    def __init__(self, stack, directory):
        identity = {"name": "test", "credentials": [{"accessKey": "id", "secretKey": "key"}], "actions": ["Admin"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        (directory / "key").write_text("key")
        self.secrets = {"s3": {"file": str(directory / "key")}}
        names = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
        ports = free_ports(len(names))
        command = ["weed", "-logtostderr", "server", f"-dir={directory}", "-ip=127.0.0.1", "-master.telemetry=false"]
        command += ["-master.volumeSizeLimitMB=16", "-s3", f"-s3.config={directory / 's3.json'}", "-s3.port.iceberg=0"]
        command += ["-volume.max=32", *(f"{name}={port}" for name, port in zip(names, ports, strict=True))]
        self.server = stack.enter_context(spawn(command, directory / "weed.log", is_graceful=False))
        self.server.wait_until_ready(lambda: call(ports[0], "/bucket/a").status == 403)
        self.url, self.session, self.objects = f"http://127.0.0.1:{ports[0]}", boto3.Session("id", "key"), {}
        direct = self.session.client("s3", "us-east-1", endpoint_url=self.url)
        direct.create_bucket(Bucket="bucket")
        # The first upload waits for a volume.
        direct.put_object(Bucket="bucket", Key="first", Body=bytes(100_000))

    def check(self, cache, phase):
        client = self.session.client("s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{cache.port(self)}")
        assert client.get_object(Bucket="bucket", Key="first")["Body"].read() == bytes(100_000)
        name = {"Bucket": "bucket", "Key": cache.name}
        for _ in range(2):
            if phase.is_up:
                # Each version differs from the one before.
                self.objects[cache.name] = seeded_bytes(100_000, self.objects.get(cache.name, cache.name))
                client.put_object(**name, Body=self.objects[cache.name])
            assert client.get_object(**name)["Body"].read() == self.objects[cache.name]
        assert client.get_object(**name, Range="bytes=5-9")["Body"].read() == self.objects[cache.name][5:10]
        assert client.head_object(**name)["ContentLength"] == 100_000
        listed = client.list_objects_v2(Bucket="bucket", Prefix=cache.name)["Contents"]
        assert [it["Key"] for it in listed] == [cache.name]

    def check_unsigned(self, cache, phase):
        assert call(cache.port(self), f"/bucket/{cache.name}").status in (403, 502, 503)


class Apt(ScriptedApi):
    name = "apt"
    title = "apt, with a flat repository and a 2 MB package"
    nginx = "location / { proxy_pass ORIGIN/; }"
    nginx_maps = ""
    control = "Package: demo\nVersion: 1.0\nArchitecture: all\nMaintainer: Test <test@example.com>\nDescription: Demo\n"
    file = "demo_1.0_all.deb"
    label = os.urandom(16).hex()

    def __init__(self, stack, directory):
        super().__init__(stack)
        self.directory = directory
        (directory / "demo/DEBIAN").mkdir(0o755, parents=True)
        (directory / "demo/DEBIAN/control").write_text(self.control)
        (directory / "demo/data").write_bytes(seeded_bytes(2_000_000))
        subprocess.check_output(["dpkg-deb", "-Znone", "--root-owner-group", "-b", "demo", self.file], cwd=directory)
        self.package = (directory / self.file).read_bytes()
        index = f"{self.control}Filename: ./{self.file}\nSize: {len(self.package)}\n"
        index = f"{index}SHA256: {hashlib.sha256(self.package).hexdigest()}\n".encode()
        files, date = {"Packages": index, "Packages.gz": gzip.compress(index)}, formatdate(usegmt=True)
        sums = "".join(f" {hashlib.sha256(body).hexdigest()} {len(body)} {name}\n" for name, body in files.items())
        files |= {"Release": f"Label: {self.label}\nDate: {date}\nSHA256:\n{sums}".encode(), self.file: self.package}
        headers = {"Cache-Control": f"public, max-age={LIFETIME_SECONDS}", "Last-Modified": date}
        headers["Content-Type"] = "application/octet-stream"
        self.origin.routes = {f"/{name}": (200, headers, body) for name, body in files.items()}

    def check(self, cache, phase):
        """Runs apt in a new root, so that it has no lists, and none of the machine's configuration."""
        root = Path(tempfile.mkdtemp(dir=self.directory))
        for name in ("etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/lib/apt/lists", "var/cache/apt/archives"):
            (root / name).mkdir(parents=True)
        (root / "status").touch()
        (root / "apt.conf").write_text(f'Dir "{root}"; Dir::State::status "{root}/status";\n')
        (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] http://127.0.0.1:{cache.port(self)} ./\n")
        environment = {"PATH": os.environ["PATH"], "APT_CONFIG": str(root / "apt.conf")}
        for arguments in (["update", "--error-on=any"], ["download", "demo"]):
            ended = subprocess.run(["apt-get", *arguments], cwd=root, env=environment, capture_output=True, timeout=60)
            assert ended.returncode == 0, ended.stderr.decode()
        assert (root / self.file).read_bytes() == self.package
        assert self.origin.seen("/InRelease")
