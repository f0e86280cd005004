"""Meilisearch, with its Python client."""

import meilisearch
from guide_cluster import Setting
from meilisearch.errors import MeilisearchApiError

from .base import RealServer

MASTER_KEY = "the-master-key-of-the-tests"
BOOKS = [{"id": 1, "title": "Emma"}, {"id": 2, "title": "Persuasion"}, {"id": 3, "title": "Middlemarch"}]


def titles(documents):
    return [dict(document)["title"] for document in documents]


def attempt(call, *arguments):
    try:
        call(*arguments)
    except MeilisearchApiError as error:
        return error.code
    return "ok"


class Meilisearch(RealServer):
    name = "meilisearch"
    ready_path = "/health"
    outage_settings = [
        Setting("`post_reads`", proxy={"post_reads": ["/indexes/*/search"]}),
        Setting("api/multi-search", proxy={"post_reads": ["/indexes/*/search", "/multi-search"]}),
    ]
    expected = {
        "polled tasks": ["succeeded"] * 5,
        "index before, during and after its life": ["index_not_found", "ok", "index_not_found"],
        "indexes before and after a delete": [["books"], []],
        "documents before and after a delete": [["Emma", "Persuasion", "Middlemarch"], ["Persuasion", "Middlemarch"]],
        "search before and after a delete": [["Emma"], []],
        "setting before and after a change": [[], ["title"]],
        "key before and after its revocation": ["ok", "invalid_api_key"],
    }
    stored = {
        "indexes": ["books"],
        "document": "Persuasion",
        "count": 3,
        "multi-search": ["Persuasion"],
        "searches": [["Emma"], ["Middlemarch"]],
    }

    def command(self):
        command = ["meilisearch", "--no-analytics", f"--master-key={MASTER_KEY}", f"--http-addr=127.0.0.1:{self.port}"]
        return [*command, f"--db-path={self.directory / 'data'}", f"--dump-dir={self.directory / 'dumps'}"]

    def exercise(self, url):
        client, tasks = meilisearch.Client(url, MASTER_KEY), []
        index = client.index("books")

        def finish(task):
            tasks.append(client.wait_for_task(task.task_uid, timeout_in_ms=20_000).status)

        def around(change, *reads):
            before = [read() for read in reads]
            change()
            return [[old, read()] for old, read in zip(before, reads, strict=True)]

        def exists():
            return attempt(client.get_index, "books")

        before_life = exists()
        finish(client.create_index("books"))
        finish(index.add_documents(BOOKS))
        documents, search = around(
            lambda: finish(index.delete_document(1)),
            lambda: titles(index.get_documents().results),
            lambda: titles(index.search("emma")["hits"]),
        )
        [setting] = around(lambda: finish(index.update_sortable_attributes(["title"])), index.get_sortable_attributes)
        rights = {"actions": ["documents.get"], "indexes": ["books"], "expiresAt": None}
        key = client.create_key({"description": "guest"} | rights)
        guest = meilisearch.Client(url, key.key).index("books")
        [revocation] = around(lambda: client.delete_key(key.uid), lambda: attempt(guest.get_document, 2))
        life, indexes = around(
            lambda: finish(index.delete()), exists, lambda: [found.uid for found in client.get_indexes()["results"]]
        )
        return {
            "polled tasks": tasks,
            "index before, during and after its life": [before_life, *life],
            "indexes before and after a delete": indexes,
            "documents before and after a delete": documents,
            "search before and after a delete": search,
            "setting before and after a change": setting,
            "key before and after its revocation": revocation,
        }

    def populate(self, url):
        client = meilisearch.Client(url, MASTER_KEY)
        client.wait_for_task(client.index("books").add_documents(BOOKS).task_uid, timeout_in_ms=20_000)

    def read(self, url):
        client = meilisearch.Client(url, MASTER_KEY)
        index = client.get_index("books")
        [result] = client.multi_search([{"indexUid": "books", "q": "persuasion"}])["results"]
        return {
            "indexes": [found.uid for found in client.get_indexes()["results"]],
            "document": index.get_document(2).title,
            "count": index.get_stats().number_of_documents,
            "multi-search": titles(result["hits"]),
            "searches": [titles(index.search(word)["hits"]) for word in ("emma", "middlemarch")],
        }
