"""Stock clients work with only their base URL changed, and keep working after the origin stops."""

import io
import json
import os
import subprocess
import sys
import tarfile
import time
import zipfile
from urllib.parse import parse_qs, urlsplit

import github
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

BRIEF = {"Cache-Control": "max-age=1"}


@pytest.fixture
def base_urls(start, own_api):
    """Yields one node's base URL, and another's once the origin has stopped and its responses are stale."""

    def phases():
        nodes = start({"url": own_api.url, "headers": {"authorization": "Bearer service-key"}}, nodes=3)
        yield f"http://127.0.0.1:{nodes[0].proxy_port}"
        own_api.close()
        time.sleep(2)
        yield f"http://127.0.0.1:{nodes[1].proxy_port}"
        assert nodes[1].metric("proxy_requests_total", "stale")

    return phases()


def run(directory, *command):
    directory.mkdir()
    (directory / "package.json").write_text("{}")
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "PIP_CONFIG_FILE": os.devnull}
    subprocess.run(command, cwd=directory, env=environment, check=True, timeout=60)


def test_pygithub_reads_every_page(own_api, base_urls):
    def page(request):
        number = int(parse_qs(urlsplit(request.target).query).get("page", ["1"])[0])
        link = {"Link": f'<{own_api.url}/user/repos?page={number + 1}>; rel="next"'} if number < 3 else {}
        items = [{"id": item} for item in range(75)][30 * (number - 1) : 30 * number]
        return 200, BRIEF | link | {"Vary": "Accept, Authorization, Cookie"}, json.dumps(items).encode()

    own_api.routes["/user/repos"] = page
    for url in base_urls:
        client = github.Github(base_url=url, auth=github.Auth.Token("service-key"))
        assert [repository.id for repository in client.get_user().get_repos()] == list(range(75))


def test_pyjwt_finds_its_key(own_api, base_urls):
    key = rsa.generate_private_key(65537, 2048)
    public = jwt.algorithms.RSAAlgorithm.to_jwk(key.public_key(), as_dict=True) | {"kid": "1"}
    own_api.routes["/.well-known/jwks.json"] = (200, BRIEF, json.dumps({"keys": [public]}).encode())
    token = jwt.encode({"sub": "a"}, key, "RS256", {"kid": "1"})
    for url in base_urls:
        found = jwt.PyJWKClient(f"{url}/.well-known/jwks.json").get_signing_key_from_jwt(token)
        assert jwt.decode(token, found, ["RS256"]) == {"sub": "a"}


def test_pip_downloads(own_api, base_urls, tmp_path):
    wheel, name = io.BytesIO(), "demo-1.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("demo-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: demo\nVersion: 1.0\n")
        archive.writestr("demo-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
    index = f'<!DOCTYPE html><a href="../../packages/{name}">{name}</a>'.encode()
    own_api.routes["/simple/demo/"] = (200, BRIEF | {"Content-Type": "text/html", "Vary": "Accept"}, index)
    own_api.routes[f"/packages/{name}"] = (200, BRIEF | {"Content-Type": "application/zip"}, wheel.getvalue())
    for number, url in enumerate(base_urls):
        pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
        run(tmp_path / str(number), *pip, "download", "--index-url", f"{url}/simple", "demo")
        assert (tmp_path / str(number) / name).read_bytes() == wheel.getvalue()


def test_npm_installs(own_api, base_urls, tmp_path):
    manifest, tarball, path = {"name": "@scope/demo", "version": "1.0.0"}, io.BytesIO(), "/@scope/demo/-/demo-1.0.0.tgz"
    (tmp_path / "manifest").write_text(json.dumps(manifest))
    with tarfile.open(fileobj=tarball, mode="w:gz") as archive:
        archive.add(tmp_path / "manifest", "package/package.json")
    # As in the public registry's documents. npm replaces this host with its configured registry.
    version = manifest | {"dist": {"tarball": f"https://registry.npmjs.org{path}"}}
    document = {"name": "@scope/demo", "dist-tags": {"latest": "1.0.0"}, "versions": {"1.0.0": version}}
    own_api.routes["/@scope%2fdemo"] = (200, BRIEF | {"Vary": "Accept"}, json.dumps(document).encode())
    own_api.routes[path] = (200, BRIEF | {"Content-Type": "application/octet-stream"}, tarball.getvalue())
    for number, url in enumerate(base_urls):
        # If npm did not, this keeps its request on the machine.
        local = ["--no-update-notifier", "--https-proxy", own_api.url, "--noproxy", "127.0.0.1"]
        run(tmp_path / str(number), "npm", "install", *local, "--registry", url, "@scope/demo")
        assert json.loads((tmp_path / str(number) / "node_modules/@scope/demo/package.json").read_text()) == manifest
