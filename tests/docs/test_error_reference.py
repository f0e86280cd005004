"""Compares docs/errors.md with `holdfast errors`, and with the server's mapping to HTTP statuses."""

import json
import re
from http import HTTPStatus

from references import read, run, spans, table_rows

PAGE = read("docs/errors.md")
ROWS = [(reason, code, status) for names, code, status, _ in table_rows(PAGE, "Reason") for reason in spans(names)]


def http_statuses() -> dict[str, int]:
    """Returns the status of each reason that has its own, and of each gRPC code as Rust spells it."""
    function = read("node/http/src/problem.rs").split("fn status(")[1].split("\n}\n")[0]
    statuses = {}
    for patterns, status in re.findall(r"(?m)^ *(\w.*) => (?:return |\{\s*)?StatusCode::(\w+)", function):
        # Python has the status under an older name.
        number = 413 if status == "PAYLOAD_TOO_LARGE" else HTTPStatus[status].value
        statuses.update(dict.fromkeys(patterns.split(" | "), number))
    return statuses


def test_page_lists_every_reason_with_its_code() -> None:
    codes = {entry["reason"]: entry["code"] for entry in json.loads(run("holdfast", "errors", "-o", "json"))["reasons"]}
    of_clients = spans(PAGE.split("The client adds")[1].split("\n\n")[0])
    assert sorted([reason for reason, _, _ in ROWS] + of_clients) == sorted(codes)
    assert [(reason, code) for reason, code, _ in ROWS if code != f"`{codes[reason]}`"] == []


def test_page_gives_the_http_statuses_of_the_server() -> None:
    statuses = http_statuses()
    for reason, code, status in ROWS:
        of_code = statuses["Code::" + code.strip("`").title().replace("_", "")]
        assert int(status) == statuses.get(f"reason::{reason}", of_code), reason


def test_page_lists_every_detail() -> None:
    constants = read("proto/src/reason.rs").split("/// Metadata names.")[1].split("\n\n")[0]
    listed = {name for names, _ in table_rows(PAGE, "Name") for name in spans(names)}
    # `applied` has its own section.
    assert listed | {"applied"} == set(re.findall(r'= "(\w+)";', constants))
