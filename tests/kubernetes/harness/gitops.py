"""Stands in for Argo CD and Flux, whose controllers the suite's cluster cannot install.

A sync renders the chart without the cluster, runs the hooks that Argo CD takes for `PreSync`, applies the rest, and
deletes what an earlier sync applied unless its annotations stop both tools.
"""

import json
from dataclasses import dataclass, field
from typing import Any

from .release import Release


class SyncRefusedError(Exception):
    """A hook failed, so nothing was applied. The message is its name and its log."""


@dataclass
class Application:
    release: Release
    _applied: set[str] = field(default_factory=set)

    def sync(self, **values: object) -> None:
        """Syncs a commit that has only these values. Waits for the hooks, but not for the pods."""
        namespace = self.release.namespace
        objects = self._render(self.release.defaults() | values)
        hooks = [item for item in objects if _events(item) & {"pre-install", "pre-upgrade"}]
        for hook in sorted(hooks, key=lambda hook: int(_annotations(hook)["helm.sh/hook-weight"])):
            self._run(hook)

        wanted = {_reference(item): item for item in objects if not _events(item)}
        manifests = {"apiVersion": "v1", "kind": "List", "items": list(wanted.values())}
        namespace.kubectl("apply", "--filename=-", stdin=json.dumps(manifests))
        for reference in self._applied - wanted.keys():
            if not _is_protected(namespace.get(reference)):
                namespace.kubectl("delete", reference, "--wait=false")
                self._applied.remove(reference)
        self._applied |= wanted.keys()

    def _render(self, values: dict[str, object]) -> list[Any]:
        namespace = self.release.namespace
        text = self.release.render(json.dumps(values))
        convert = ["create", "--dry-run=client", "--filename=-", '--output=jsonpath={@}{"\\n"}']
        return [json.loads(line) for line in namespace.kubectl(*convert, stdin=text).splitlines()]

    def _run(self, hook: Any) -> None:
        namespace, name = self.release.namespace, hook["metadata"]["name"]
        namespace.kubectl("delete", _reference(hook), "--ignore-not-found", "--cascade=foreground")
        namespace.kubectl("create", "--filename=-", stdin=json.dumps(hook))
        if hook["kind"] == "Job":
            outcome, log = self.release.job_result(name)
            if outcome != "Complete":
                raise SyncRefusedError(f"{name}: {log}")


def _reference(item: Any) -> str:
    return f"{item['kind']}/{item['metadata']['name']}"


def _annotations(item: Any) -> dict[str, str]:
    return dict(item["metadata"].get("annotations", {}))


def _events(item: Any) -> set[str]:
    return set(_annotations(item).get("helm.sh/hook", "").split(",")) - {""}


def _is_protected(item: Any) -> bool:
    annotations = _annotations(item)
    argo_options = annotations.get("argocd.argoproj.io/sync-options", "").split(",")
    return "Prune=false" in argo_options and annotations.get("kustomize.toolkit.fluxcd.io/prune") == "disabled"
