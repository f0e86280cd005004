"""Mocks of hosted APIs, each with its stock client and Holdfast's settings for it. See `stock_apis`."""

import base64
import hashlib
import json
import os
from contextlib import closing
from urllib.parse import parse_qsl, urlsplit

import programs
from api import Api
from programs import in_new_process
from stock_apis import CALLERS, LIFETIME_SECONDS, GitHub, ScriptedApi


class Octokit(GitHub):
    name = "octokit"
    title = "Octokit, with two users' tokens"
    nginx = None

    def check(self, cache, phase):
        assert programs.octokit_users(cache.url(self), CALLERS) == [
            [login, self.revision, [f"{login}-{number}" for number in range(45)], *self.readme.values()]
            for login in CALLERS.values()
        ]


class GitLab(ScriptedApi):
    name = "gitlab"
    title = "python-gitlab, with two users' tokens"

    def __init__(self, stack, directory):
        super().__init__(stack)
        self.origin.routes = {f"/api/v4/{path}": self.respond for path in ("user", "projects", "projects/group%2Fapp")}

    def projects(self, user):
        return [f"{user}-{number}" for number in range(25 + self.revision)]

    def respond(self, request):
        if not (user := CALLERS.get(request.headers["Private-Token"])):
            return 401, {"Cache-Control": "no-cache"}, b'{"message": "401 Unauthorized"}'
        # `Vary` does not list the token.
        headers = {"Cache-Control": "max-age=0, private, must-revalidate", "Vary": "Origin"}
        headers["X-Request-Id"] = os.urandom(13).hex()
        target = urlsplit(request.target)
        if target.path == "/api/v4/user":
            document = {"id": 1, "username": user}
        elif target.path == "/api/v4/projects":
            page = int(dict(parse_qsl(target.query)).get("page", 1))
            document = [{"name": name} for name in self.projects(user)[20 * (page - 1) : 20 * page]]
            other, relation = (2, "next") if page == 1 else (1, "prev")
            headers["Link"] = f'<{self.url}/api/v4/projects?page={other}&per_page=20>; rel="{relation}"'
            headers |= {"X-Page": page, "X-Per-Page": 20, "X-Total-Pages": 2}
        else:
            document = {"id": 1, "star_count": self.revision}
        body = json.dumps(document).encode()
        headers["ETag"] = f'W/"{hashlib.sha256(body).hexdigest()[:32]}"'
        return (304, headers, b"") if request.headers["If-None-Match"] == headers["ETag"] else (200, headers, body)

    def check(self, cache, phase):
        expected = [[user, self.projects(user), self.revision] for user in CALLERS.values()]
        assert in_new_process(programs.gitlab_users, cache.url(self), list(CALLERS)) == expected


class Stripe(ScriptedApi):
    name = "stripe"
    title = "stripe-python, with one key and two accounts"
    proxy = {"fallback": "all"}
    key = next(iter(CALLERS))
    balances = {"acct_a": 100, "acct_b": 200}

    def __init__(self, stack, directory):
        super().__init__(stack)
        self.origin.routes = dict.fromkeys(["/v1/balance", "/v1/customers"], self.respond)

    def account(self, name):
        return [self.balances[name] + self.revision, [f"cus_{name}_{number}" for number in range(15)]]

    def respond(self, request):
        # The SDK reports each `Request-Id` in a header of its next request. `Vary` does not list the account.
        headers = {"Cache-Control": "no-cache, no-store", "Request-Id": f"req_{os.urandom(7).hex()}", "Vary": "Origin"}
        if request.headers["Authorization"] != f"Bearer {self.key}":
            return 401, headers, b'{"error": {"type": "invalid_request_error"}}'
        amount, customers = self.account(request.headers["Stripe-Account"])
        target = urlsplit(request.target)
        if target.path == "/v1/balance":
            document = {"object": "balance", "available": [{"amount": amount, "currency": "usd"}]}
        else:
            if last := dict(parse_qsl(target.query)).get("starting_after"):
                customers = customers[customers.index(last) + 1 :]
            page = [{"object": "customer", "id": customer} for customer in customers[:10]]
            document = {"object": "list", "url": target.path, "data": page, "has_more": len(customers) > 10}
        return 200, headers, json.dumps(document).encode()

    def check(self, cache, phase):
        accounts = in_new_process(programs.stripe_accounts, cache.url(self), self.key, list(self.balances))
        assert accounts == [self.account(name) for name in self.balances]


class OAuth(ScriptedApi):
    """The issuer of the tokens is another server, which stays up."""

    name = "oauth"
    title = "requests-oauthlib, with a new token for each read"
    proxy = {"replace_credentials": True}
    upstream_advice = "auth.oauth2"

    def __init__(self, stack, directory):
        super().__init__(stack)
        self.origin.routes["/catalog"] = self.respond
        issuer = stack.enter_context(closing(Api()))
        issuer.routes["/token"] = self.issue
        self.token_url = f"{issuer.url}/token"
        self.tokens = set()
        (directory / "secret").write_text("secret")
        self.secrets = {"oauth": {"file": str(directory / "secret")}}
        client = {"token_url": self.token_url, "client_id": "app", "client_secret": "${secret:oauth}"}
        self.upstream = {"auth": {"oauth2": client}}

    def issue(self, request):
        if request.headers["Authorization"] != f"Basic {base64.b64encode(b'app:secret').decode()}":
            return 401, {}, b'{"error": "invalid_client"}'
        self.tokens.add(token := os.urandom(16).hex())
        document = {"access_token": token, "token_type": "Bearer", "expires_in": 3600}
        return 200, {"Cache-Control": "no-store"}, json.dumps(document).encode()

    def respond(self, request):
        if request.headers.get("Authorization", "").removeprefix("Bearer ") not in self.tokens:
            return 401, {"WWW-Authenticate": 'Bearer error="invalid_token"'}, b"{}"
        headers = {"Cache-Control": f"max-age={LIFETIME_SECONDS}", "Vary": "Authorization"}
        return 200, headers, json.dumps({"revision": self.revision}).encode()

    def check(self, cache, phase):
        catalogs = in_new_process(programs.oauth_catalog, cache.url(self), self.token_url)
        assert catalogs == [{"revision": self.revision}] * 10, catalogs
