"""A Helm release of Holdfast, operated as docs/kubernetes.md describes."""

import json
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .namespace import TIMEOUT_SECONDS, Namespace, until

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy/helm/holdfast"
NAME = "holdfast"
NODES = "app.kubernetes.io/name=holdfast,statefulset.kubernetes.io/pod-name"
CLUSTER_IP = "--output=jsonpath={.spec.clusterIP}"
# Several releases must fit on one small machine.
SMALL = {"requests": {"cpu": "10m", "memory": "64Mi"}, "limits": {"memory": "1Gi"}}


def image_values(image: str) -> dict[str, str]:
    """Splits REGISTRY/REPOSITORY:TAG into the chart's values."""
    registry, _, rest = image.partition("/")
    repository, _, tag = rest.rpartition(":")
    if not repository or "@" in image:
        raise ValueError(f"the image `{image}` must have the form REGISTRY/REPOSITORY:TAG")
    return {"registry": registry, "repository": repository, "tag": tag}


@dataclass(frozen=True)
class Release:
    namespace: Namespace
    image: str

    def defaults(self) -> dict[str, object]:
        """Returns the values that the chart needs on this cluster."""
        defaults: dict[str, object] = {"image": image_values(self.image), "resources": SMALL}
        if ":" in self.namespace.kubectl("get", "service", "kubernetes", "--namespace=default", CLUSTER_IP):
            defaults["service"] = {"ipFamilies": ["IPv6"]}
        return defaults

    def install(self, chart: Path = CHART, **values: object) -> None:
        """Installs the release and waits until its pods are ready."""
        self._helm("install", chart, self.defaults() | values)
        self.wait_for_rollout()

    def upgrade(self, *options: str, **values: object) -> None:
        """Changes `values` and keeps the others. Waits for the hooks, but not for the pods."""
        self._helm("upgrade", CHART, values, "--reuse-values", *options)

    def upgrade_to(self, **values: object) -> None:
        """Replaces all values, as `helm upgrade` does without --reuse-values."""
        self._helm("upgrade", CHART, self.defaults() | values)

    def rollback(self, revision: int) -> None:
        """Waits for the hook, but not for the pods."""
        self.namespace.helm("rollback", NAME, str(revision), f"--timeout={TIMEOUT_SECONDS}s")

    def template(self, *options: str) -> str:
        """Renders the release's values without access to the cluster."""
        values = self.namespace.helm("get", "values", NAME, "--output=json")
        return self.render(values, "--no-hooks", *options)

    def render(self, values: str, *options: str) -> str:
        """Renders as Argo CD does, which tells Helm the cluster's version and kinds, but none of its objects."""
        version = json.loads(self.namespace.kubectl("version", "--output=json"))["serverVersion"]["gitVersion"]
        cluster = [f"--kube-version={version}", "--api-versions=v1/Secret"]
        return self.namespace.helm("template", NAME, str(CHART), "--values=-", *cluster, *options, stdin=values)

    def forget_refused_rollback(self) -> None:
        self.namespace.kubectl("delete", "secret", f"--selector=owner=helm,name={NAME},status=pending-rollback")

    def set_update_strategy(self, **strategy: object) -> None:
        """Patches the voters' StatefulSet. Helm leaves the field alone unless the values set it."""
        patch = json.dumps({"spec": {"updateStrategy": strategy}})
        self.namespace.kubectl("patch", "statefulset", NAME, f"--patch={patch}")

    def wait_until_available(self, pods: int) -> None:
        condition = f"--for=jsonpath={{.status.availableReplicas}}={pods}"
        self.namespace.kubectl("wait", condition, f"--timeout={TIMEOUT_SECONDS}s", f"statefulset/{NAME}")

    def wait_for_rollout(self) -> None:
        def is_complete(workload: Any) -> bool:
            status = workload["status"]
            counts = {status.get(count, 0) for count in ("replicas", "updatedReplicas", "readyReplicas")}
            is_observed = status.get("observedGeneration") == workload["metadata"]["generation"]
            return is_observed and counts == {workload["spec"]["replicas"]}

        until("all pods are updated and ready", lambda: all(map(is_complete, self._list("statefulsets"))))

    def wait_for_members(self, voters: int, learners: int = 0, via: str = "holdfast-0") -> None:
        """Waits until the cluster has exactly these members, and all are healthy."""

        def has_members() -> bool:
            status = self.status(via)
            shapes = {(len(shard["voters"]), len(shard["learners"])) for shard in status["per_shard"]}
            return shapes == {(voters, learners)} and all(node["healthy"] for node in status["nodes"])

        until(f"{voters} voters and {learners} learners are healthy", has_members)

    def wait_for_placement(self, voters: int, replicas: int) -> dict[str, int]:
        """Waits until the shards are balanced over this many healthy voters. Returns the data shards per node."""

        def is_placed() -> bool:
            status = self.status()
            first, *others = status["per_shard"]
            shapes = {(len(shard["voters"]), len(shard["learners"]), shard["move"] is None) for shard in others}
            health = [node["healthy"] for node in status["nodes"]]
            is_whole = len(first["voters"]) == voters and health == [True] * voters
            return is_whole and shapes == {(replicas, 0, True)} and status["placement"]["is_balanced"]

        until("placement is enabled", lambda: "placement" in self.status())
        until(f"the shards are balanced over {voters} voters", is_placed)
        return dict(Counter(name for shard in self.status()["per_shard"][1:] for name in shard["voters"]))

    def wait_for_job(self, name: str, outcome: str = "Complete") -> str:
        """Waits until the job ends with `outcome`, and returns its log."""
        found, log = self.job_result(name)
        assert found == outcome, log
        return log

    def job_result(self, name: str) -> tuple[str, str]:
        """Waits until the job ends. Returns `Complete` or `Failed`, and its log."""

        def conditions() -> set[str]:
            found = self.namespace.get("job", name)["status"].get("conditions", [])
            return {condition["type"] for condition in found} & {"Complete", "Failed"}

        until(f"the job {name} ends", conditions)
        [outcome] = conditions()
        return outcome, self.namespace.kubectl("logs", f"--selector=job-name={name}", "--tail=-1")

    def wait_until_stopped(self) -> None:
        until("all nodes are gone", lambda: not self.pod_ids())

    def test(self) -> None:
        self.namespace.helm("test", NAME, f"--timeout={TIMEOUT_SECONDS}s")

    def holdfast(self, *arguments: str, via: str = "holdfast-0") -> str:
        return self.namespace.kubectl("exec", via, "--", "holdfast", "--timeout=30s", *arguments)

    def shell_in(self, pod: str, image: str, script: str, *, wait: bool = True) -> None:
        """Runs a script in an ephemeral container that sees the node as process 1, with its files in /proc/1/root."""
        options = [f"--image={image}", "--target=holdfastd", "--container=shell", "--profile=restricted"]
        self.namespace.kubectl("debug", pod, *options, "--", "sh", "-c", script)
        # The kubelet updates a pod's volumes when the pod changes, and otherwise only once a minute.
        self.namespace.kubectl("annotate", "pod", pod, "holdfast/shell=started")
        if wait:
            ended = "--for=jsonpath={.status.ephemeralContainerStatuses[0].state.terminated.exitCode}=0"
            self.namespace.kubectl("wait", ended, f"--timeout={TIMEOUT_SECONDS}s", f"pod/{pod}")

    def status(self, via: str = "holdfast-0") -> Any:
        return json.loads(self.holdfast("cluster", "status", "--output=json", via=via))

    def member_ids(self) -> dict[str, object]:
        return {node["name"]: node["id"] for node in self.status()["nodes"]}

    def pod_ids(self) -> dict[str, str]:
        """Returns the UID of each node's pod, which changes when the pod is replaced."""
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in self._list("pods", f"--selector={NODES}")}

    def delete_pods(self, *pods: str) -> None:
        """Waits until they are gone. kubectl's own wait can hang on a successor that has the same name."""
        ids = {uid for name, uid in self.pod_ids().items() if name in pods}
        self.namespace.kubectl("delete", "pod", "--wait=false", *pods)
        until("the deleted pods are gone", lambda: ids.isdisjoint(self.pod_ids().values()))

    def lose_volumes(self, *pods: str) -> None:
        """Deletes the pods and their claims, and waits until new pods run on empty volumes."""
        self.namespace.kubectl("delete", "pvc", "--wait=false", *(f"data-{pod}" for pod in pods))
        self.delete_pods(*pods)
        for pod in pods:
            self.wait_until_running(pod)

    def wait_until_running(self, pod: str) -> None:
        until(f"{pod} runs", lambda: self.namespace.get("pod", pod)["status"]["phase"] == "Running")

    def _list(self, *arguments: str) -> Any:
        return self.namespace.get(*arguments)["items"]

    def _helm(self, verb: str, chart: Path, values: dict[str, object], *options: str) -> None:
        timeout = f"--timeout={TIMEOUT_SECONDS}s"
        self.namespace.helm(verb, NAME, str(chart), "--values=-", timeout, *options, stdin=json.dumps(values))
