"""Django REST framework. It has no client of its own, and its manual uses requests."""

import sys
from pathlib import Path
from urllib.parse import urlsplit

import requests
from guide_cluster import HOST

from .base import RealServer

NAMES = ["admin", "guest", "ada", "bob", "cyd"]


def send(method, url, user="admin", **fields):
    headers = {"Authorization": f"Token token-of-{user}"}
    return requests.request(method, url, headers=headers, json=fields or None, timeout=30)


def fetch(method, url, **fields):
    response = send(method, url, **fields)
    response.raise_for_status()
    return response.json()


def list_users(url):
    """Follows the absolute links in the bodies, from the API's root to the last page."""
    users, link = [], fetch("GET", f"{url}/")["users"]
    while link:
        page = fetch("GET", link)
        users += page["results"]
        link = page["next"]
    return users


def names(users):
    return [user["username"] for user in users]


class DjangoRest(RealServer):
    name = "django"
    outage_settings = [HOST]
    expected = {
        "every page": NAMES,
        "invalid user": [400, ["username"]],
        "redirect to the trailing slash": [[301], "guest"],
        "page before and after a rename": [["ada", "bob"], ["ada", "rob"]],
        "page after a delete": ["rob", "cyd"],
        "user before and after its delete": [200, 404],
        "token before, while and after its user is disabled": [200, 401, 200],
    }
    stored = {"every page": NAMES, "linked user": "cyd"}

    def command(self):
        site = Path(__file__).with_name("django_site.py")
        return [sys.executable, "-B", "-I", site, self.directory, self.port, urlsplit(self.public_url).scheme]

    def exercise(self, url):
        users = f"{url}/users"
        ada, bob, _ = (fetch("POST", f"{users}/", username=name)["id"] for name in NAMES[2:])
        seen = {"every page": names(list_users(url))}
        invalid = send("POST", f"{users}/", username="ada")
        seen["invalid user"] = [invalid.status_code, list(invalid.json())]
        redirected = send("GET", f"{users}/2")
        hops = [hop.status_code for hop in redirected.history]
        seen["redirect to the trailing slash"] = [hops, redirected.json()["username"]]

        def second_page():
            return names(fetch("GET", f"{users}/?page=2")["results"])

        before = second_page()
        fetch("PATCH", f"{users}/{bob}/", username="rob")
        seen["page before and after a rename"] = [before, second_page()]
        before = send("GET", f"{users}/{ada}/").status_code
        send("DELETE", f"{users}/{ada}/").raise_for_status()
        seen["page after a delete"] = second_page()
        seen["user before and after its delete"] = [before, send("GET", f"{users}/{ada}/").status_code]

        statuses = []
        for is_active in (True, False, True):
            # The change goes to the origin, as one in Django's admin site would.
            fetch("PATCH", f"{self.url}/users/2/", is_active=is_active)
            statuses.append(send("GET", f"{users}/", user="guest").status_code)
        return seen | {"token before, while and after its user is disabled": statuses}

    def populate(self, url):
        for name in NAMES[2:]:
            fetch("POST", f"{url}/users/", username=name)

    def read(self, url):
        users = list_users(url)
        return {"every page": names(users), "linked user": fetch("GET", users[-1]["url"])["username"]}
