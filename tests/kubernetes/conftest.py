"""Gives each scenario its own namespace on the cluster that the environment names."""

import os
import secrets
from collections.abc import Callable, Generator, Iterator

import pytest
from harness.caller import Caller
from harness.namespace import Namespace, until
from harness.release import Release

# The suite never uses the current context, which may be a production cluster.
REQUIRED = ("HOLDFAST_KUBE_CONTEXT", "HOLDFAST_IMAGE")
CURL_IMAGE = "docker.io/curlimages/curl:8.11.1"
NAMESPACES = pytest.StashKey[list[Namespace]]()


def pytest_configure() -> None:
    if missing := [name for name in REQUIRED if not os.environ.get(name)]:
        raise pytest.UsageError(
            f"set {' and '.join(missing)}, or run `make suite NAME=kubernetes`; see docs/dev/suites.md"
        )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.get_closest_marker("long") is None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and report.when != "teardown":
        for namespace in item.stash.get(NAMESPACES, []):
            report.sections.append((f"Namespace {namespace.name}", namespace.describe()))
    return report


@pytest.fixture
def new_release(request: pytest.FixtureRequest) -> Iterator[Callable[[], Release]]:
    """Returns a factory of uninstalled releases, each in a namespace that enforces Pod Security `restricted`."""
    namespaces = request.node.stash.setdefault(NAMESPACES, [])

    def create() -> Release:
        namespace = Namespace(os.environ["HOLDFAST_KUBE_CONTEXT"], f"holdfast-test-{secrets.token_hex(4)}")
        namespace.kubectl("create", "namespace", namespace.name)
        namespaces.append(namespace)
        namespace.kubectl("label", "namespace", namespace.name, "pod-security.kubernetes.io/enforce=restricted")
        until("the namespace accepts pods", lambda: namespace.get("serviceaccount", "default"))
        return Release(namespace, os.environ["HOLDFAST_IMAGE"])

    yield create
    for namespace in namespaces:
        namespace.kubectl("delete", "namespace", namespace.name, "--wait=false")


@pytest.fixture
def release(new_release: Callable[[], Release]) -> Release:
    return new_release()


@pytest.fixture
def caller(release: Release) -> Caller:
    caller = Caller(release.namespace, os.environ.get("HOLDFAST_CURL_IMAGE") or CURL_IMAGE)
    caller.start()
    return caller
