"""Starts the cluster, runs a command in its namespaces, and removes the cluster."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from . import images, namespaces, settings
from .namespaces import SandboxError
from .node import Node

IMAGES = {
    "HOLDFAST_IMAGE": "sandbox.test/holdfast:current",
    "HOLDFAST_EARLIER_IMAGE": "sandbox.test/holdfast:earlier",
    "HOLDFAST_CURL_IMAGE": "sandbox.test/curl:1",
    "HOLDFAST_KUBECTL_IMAGE": "sandbox.test/kubectl:1",
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="sandbox", description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="where .ci/suites/kubernetes installed them")
    parser.add_argument("--current", type=Path, required=True, help="directory with holdfast and holdfastd")
    parser.add_argument("--earlier", type=Path, required=True, help="the same for the latest release")
    parser.add_argument("--family", choices=["ipv4", "ipv6"], default="ipv4", help="address family of the cluster")
    parser.add_argument("command", nargs="+", help="gets KUBECONFIG, HOLDFAST_KUBE_CONTEXT and the image names")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("mapping a range of user IDs needs root")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    os.umask(0o022)

    with tempfile.TemporaryDirectory(prefix="holdfast-kubernetes-") as name:
        root = Path(name)
        # Only the caller and the namespace's root can enter.
        os.chown(root, 0, namespaces.FIRST_ID)
        root.chmod(0o750)
        state, programs, scratch = root / "state", root / "programs", root / "tmp"
        for directory in (state, programs, scratch):
            directory.mkdir()
        archives = _build_images(root, arguments.programs, arguments.current, arguments.earlier)
        with namespaces.create(arguments.programs.resolve(), programs) as created:
            node = Node(created, state, programs, settings.IPV6 if arguments.family == "ipv6" else settings.IPV4)
            print(f"Starting Kubernetes. Its logs are in {state}/logs while it runs.", flush=True)
            node.start(archives)
            environment = os.environ | IMAGES
            environment |= {
                "KUBECONFIG": str(state / "kubeconfig"),
                "HOLDFAST_KUBE_CONTEXT": settings.CONTEXT,
                "KUBECACHEDIR": str(scratch / "kube"),
                "TMPDIR": str(scratch),
            }
            status = subprocess.run(node.as_caller(*arguments.command), env=environment, check=False).returncode
            node.check()
            return status


def _build_images(directory: Path, programs: Path, current: Path, earlier: Path) -> list[Path]:
    shell_tools = [programs / "bin/curl", programs / "debian/bin/busybox"]
    contents = {
        settings.PAUSE_IMAGE: ([programs / "debian/usr/bin/catatonit"], ["catatonit", "-P"]),
        IMAGES["HOLDFAST_IMAGE"]: ([current / "holdfastd", current / "holdfast"], ["holdfastd"]),
        IMAGES["HOLDFAST_EARLIER_IMAGE"]: ([earlier / "holdfastd", earlier / "holdfast"], ["holdfastd"]),
        IMAGES["HOLDFAST_CURL_IMAGE"]: (shell_tools, ["sh"]),
        # kubectl needs the dynamic loader, which ldd lists only for curl.
        IMAGES["HOLDFAST_KUBECTL_IMAGE"]: ([Path(shutil.which("kubectl") or "kubectl"), *shell_tools], ["sh"]),
    }
    archives = []
    for index, (name, (files, command)) in enumerate(contents.items()):
        archives.append(directory / f"image-{index}.tar")
        images.build(archives[-1], name, files, command)
    return archives


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (SandboxError, FileNotFoundError) as error:
        sys.exit(f"sandbox: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
