"""Programs that use a stock SDK with its defaults.

Each run is a new process with a new home directory, so it inherits no session, token or cache. A program imports its
own SDK, because importing them all takes seconds.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

OCTOKIT = """
import { Octokit } from "@octokit/rest";
const [baseUrl, ...tokens] = process.argv.slice(1);
const users = [];
for (const auth of tokens) {
  const { rest, paginate } = new Octokit({ baseUrl, auth });
  const { login, followers } = (await rest.users.getAuthenticated()).data;
  const repositories = await paginate(rest.repos.listForAuthenticatedUser);
  const readme = async (format) => (await rest.repos.getReadme({ owner: "a", repo: "b", mediaType: { format } })).data;
  users.push([login, followers, repositories.map(({ name }) => name), await readme("raw"), await readme("html")]);
}
console.log(JSON.stringify(users));
"""


def run(*command, cwd=None):
    """Returns the output of a command that has none of the machine's settings, or raises its error output."""
    with tempfile.TemporaryDirectory() as home:
        environment = {"PATH": os.environ["PATH"], "HOME": home, "GIT_CONFIG_NOSYSTEM": "1"}
        environment |= {"npm_config_globalconfig": f"{home}/npmrc", "npm_config_update_notifier": "false"}
        ended = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=150)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def in_new_process(program, *arguments):
    return json.loads(run(sys.executable, "-B", __file__, program.__name__, json.dumps(arguments)))


def octokit_users(url, tokens):
    return json.loads(run("node", "--input-type=module", "-e", OCTOKIT, url, *tokens, cwd=os.environ["NODE_PACKAGES"]))


def gitlab_users(url, tokens):
    import gitlab

    def read(client):
        client.auth()
        projects = [project.name for project in client.projects.list(get_all=True)]
        return client.user.username, projects, client.projects.get("group/app").star_count

    return [read(gitlab.Gitlab(url, private_token=token)) for token in tokens]


def stripe_accounts(url, key, accounts):
    import stripe

    client = stripe.StripeClient(key, base_addresses={"api": url}).v1

    def read(options):
        customers = [customer.id for customer in client.customers.list(options=options).auto_paging_iter()]
        return client.balance.retrieve(options=options).available[0].amount, customers

    return [read({"stripe_account": account}) for account in accounts]


def oauth_catalog(url, token_url):
    from oauthlib.oauth2 import BackendApplicationClient
    from requests_oauthlib import OAuth2Session

    # The servers have no TLS.
    os.environ["OAUTHLIB_INSECURE_TRANSPORT"] = "1"
    session, catalogs = OAuth2Session(client=BackendApplicationClient("app")), []
    for _ in range(10):
        session.fetch_token(token_url, client_secret="secret")
        catalogs.append(session.get(f"{url}/catalog").json())
    return catalogs


def vault_secrets(url, tokens):
    import hvac

    def read(client):
        assert client.is_authenticated()
        shared = client.secrets.kv.read_secret_version("app/database")["data"]["data"]
        return shared, client.read("cubbyhole/own")["data"]

    return [read(hvac.Client(url, token)) for token in tokens]


def vault_listing(url, token):
    import hvac

    return hvac.Client(url, token).secrets.kv.list_secrets("app")["data"]["keys"]


def consul_store(url):
    import consul

    return consul.Consul(port=urlsplit(url).port).kv


def consul_value(url, key):
    return int(consul_store(url).get(key)[1]["Value"])


def consul_increments(url, origin_url, key):
    """Adds 1 five times by check-and-set, and returns the attempts of each. A rival adds 1 at the origin halfway."""

    def increment(store):
        for attempt in range(1, 5):
            entry = store.get(key)[1] or {"Value": 0, "ModifyIndex": 0}
            if store.put(key, str(int(entry["Value"]) + 1), cas=entry["ModifyIndex"]):
                assert int(store.get(key)[1]["Value"]) == int(entry["Value"]) + 1
                return attempt
        raise AssertionError("check-and-set keeps reading an old index")

    proxied, rival = consul_store(url), consul_store(origin_url)
    return [increment(store) for store in (proxied, proxied, rival, proxied, proxied)]


def consul_watch(url, origin_url, key, wait):
    """Watches a key that changes at the origin after 6 s, which outlasts a fetch. Returns the value of each poll."""
    proxied, origin = consul_store(url), consul_store(origin_url)
    origin.put(key, "old")
    index, values = proxied.get(key)[0], []

    def change():
        time.sleep(6)
        origin.put(key, "new")

    with ThreadPoolExecutor() as pool:
        pool.submit(change)
        while "new" not in values and len(values) < 20:
            index, entry = proxied.get(key, index=index, wait=wait)
            values.append(entry["Value"].decode())
    return values


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](*json.loads(sys.argv[2]))))
