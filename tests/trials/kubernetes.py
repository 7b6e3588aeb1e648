"""Takes the place of scheduler and kubelet for kubernetes.sh, and checks which pods the job controller replaces.

Each pod's program really runs, with the pod's arguments. Only paths, addresses, devices and the recipe are replaced.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
MANIFESTS = HERE.parents[1] / "deploy" / "kubernetes"
PATIENCE_SECONDS = 300
# Longer than the job controller waits before it replaces a pod after its first two failures.
QUIET_SECONDS = 30
COORDINATOR = "coordinator"
WORKERS = ["worker-0", "worker-1", "worker-2", "worker-3"]

Json = dict[str, Any]


def kubectl(*words: str, given: Json | None = None) -> str:
    text = None if given is None else json.dumps(given)
    return subprocess.run(["kubectl", *words], input=text, stdout=subprocess.PIPE, text=True, check=True).stdout


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        sys.exit(f"{what}: expected {expected}, found {found}")
    print(f"{what}: {found}", flush=True)


def place_of(pod: Json) -> str:
    """Returns what a pod and its replacements have in common."""
    index = pod["metadata"]["labels"].get("batch.kubernetes.io/job-completion-index")
    return COORDINATOR if index is None else f"worker-{index}"


class Node:
    """Runs all pods as processes."""

    def __init__(self, programs: Path, data: str, experiment: str) -> None:
        self.programs = programs
        self.environment = {
            **os.environ,
            "M2T_TOKENS": str(Path("tokens").resolve()),
            "M2T_CACHE": str(Path("cache").resolve()),
        }
        self.replaced = {
            "--experiment": experiment,
            "--data": data,
            "--output": "output",
            "--state": "state",
            "--coordinator": "127.0.0.1:7117",
            "--devices": "cpu:1",
            "--set": "world=4",
        }
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.signalled: set[str] = set()
        # The names of the pods, and the exit codes, of each place.
        self.pods: dict[str, list[str]] = {}
        self.codes: dict[str, list[int]] = {}

    def reconcile(self) -> None:
        for pod in json.loads(kubectl("get", "pods", "-o", "json"))["items"]:
            name = pod["metadata"]["name"]
            is_deleted = "deletionTimestamp" in pod["metadata"]
            # A worker's pod waits for the secret with its token.
            may_start = place_of(pod) == COORDINATOR or Path("state/security/worker.token").exists()
            if "nodeName" not in pod["spec"] and not is_deleted and may_start:
                self.start(pod)
            elif name in self.running and (code := self.running[name].poll()) is not None:
                self.report_exit(pod, code)
            elif name in self.running and is_deleted and name not in self.signalled:
                self.signalled.add(name)
                self.running[name].terminate()

    def start(self, pod: Json) -> None:
        name = pod["metadata"]["name"]
        binding = {
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"name": name},
            "target": {"kind": "Node", "name": "try"},
        }
        kubectl("create", "-f", "-", given=binding)
        container = pod["spec"]["containers"][0]
        command = [str(self.programs / container["command"][0])]
        for argument in container["args"]:
            option = argument.partition("=")[0]
            own = f"{option}={self.replaced[option]}" if option in self.replaced else argument
            command.append(own.replace("$(INDEX)", place_of(pod).removeprefix("worker-")))
        with Path(f"{name}.log").open("wb") as log:
            self.running[name] = subprocess.Popen(command, stdout=log, stderr=log, env=self.environment)
        self.pods.setdefault(place_of(pod), []).append(name)
        self.report(pod, "Running", {"running": {}})

    def report_exit(self, pod: Json, code: int) -> None:
        name = pod["metadata"]["name"]
        del self.running[name]
        self.codes.setdefault(place_of(pod), []).append(code)
        self.report(
            pod, "Failed" if code else "Succeeded", {"terminated": {"exitCode": code if code >= 0 else 128 - code}}
        )
        if name in self.signalled:
            kubectl("delete", "pod", name, "--force", "--grace-period=0", "--wait=false", "--ignore-not-found")

    @staticmethod
    def report(pod: Json, phase: str, state: Json) -> None:
        container = {
            "name": pod["spec"]["containers"][0]["name"],
            "image": "m2t",
            "imageID": "",
            "ready": False,
            "restartCount": 0,
        }
        status = {"status": {"phase": phase, "containerStatuses": [{**container, "state": state}]}}
        kubectl(
            "patch", "pod", pod["metadata"]["name"], "--subresource=status", "--type=merge", "-p", json.dumps(status)
        )

    def until(self, what: str, holds: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not holds():
            if time.monotonic() > deadline:
                sys.exit(f"never saw {what}; pods {self.pods}, exit codes {self.codes}")
            self.reconcile()
            time.sleep(1)

    def stay_quiet(self) -> None:
        end = time.monotonic() + QUIET_SECONDS
        self.until("the end of the wait", lambda: time.monotonic() > end)

    def m2t(self, *words: str) -> str:
        command = [str(self.programs / "m2t"), *words]
        return subprocess.run(command, capture_output=True, text=True, env=self.environment, check=False).stdout

    def trains_on(self, n_machines: int) -> bool:
        status = json.loads(self.m2t("status", "--json") or "{}")
        training = [machine for machine in status.get("machines", []) if machine["activity"] == "training"]
        return len(training) == n_machines and status["progress"]["images_per_second"] > 0

    def counts(self) -> list[int]:
        """Returns how many pods each place has had."""
        return [len(self.pods.get(place, [])) for place in [COORDINATOR, *WORKERS]]


def evict(name: str) -> None:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    kubectl("create", "--raw", f"/api/v1/namespaces/m2t/pods/{name}/eviction", "-f", "-", given=eviction)


def delete(name: str) -> None:
    kubectl("delete", "pod", name, "--wait=false")


def has_failed(job: str) -> bool:
    conditions = json.loads(kubectl("get", "job", job, "-o", "json"))["status"].get("conditions", [])
    return any(condition["type"] == "Failed" for condition in conditions)


def disrupt(node: Node, place: str, how: Callable[[str], None]) -> None:
    expected = node.counts()
    expected[[COORDINATOR, *WORKERS].index(place)] += 1
    n_pods = len(node.pods[place])
    how(node.pods[place][-1])
    node.until(f"a new pod for {place}", lambda: len(node.pods[place]) > n_pods)
    node.until("training on all machines", lambda: node.trains_on(len(WORKERS)))
    expect(f"{how.__name__} {place}: exit code and pods", (node.codes[place][-1], node.counts()), (5, expected))


def main() -> None:
    programs, data = Path(sys.argv[1]), sys.argv[2]
    print(kubectl("apply", "--warnings-as-errors", "-k", str(MANIFESTS)), end="")
    node = Node(programs, data, str(HERE / "recipe.toml"))
    node.until("training on all machines", lambda: node.trains_on(len(WORKERS)))
    print(kubectl("apply", "--warnings-as-errors", "--dry-run=server", "-f", str(MANIFESTS / "fill-data.yaml")), end="")
    disrupt(node, COORDINATOR, evict)
    disrupt(node, COORDINATOR, delete)
    disrupt(node, "worker-0", evict)
    disrupt(node, "worker-1", delete)
    counts = node.counts()

    node.m2t("drain", "m2t-worker-2")
    node.until("the drain", lambda: "worker-2" in node.codes and node.trains_on(len(WORKERS) - 1))
    node.m2t("stop")
    node.until("the end of both Jobs", lambda: has_failed("m2t-coordinator") and has_failed("m2t-worker"))
    node.stay_quiet()
    last_codes = {codes[-1] for codes in node.codes.values()}
    expect("m2t drain, then m2t stop: exit codes and pods", (last_codes, node.counts()), ({4}, counts))

    kubectl("delete", "job", "m2t-coordinator", "m2t-worker", "--cascade=foreground")
    Path("state/security/worker.token").unlink()
    kubectl("apply", "-k", str(MANIFESTS))
    node = Node(programs, data, "no-such-recipe")
    node.until("the end of the coordinator's Job", lambda: has_failed("m2t-coordinator"))
    node.stay_quiet()
    expect("a refused recipe: exit code and pods", (node.codes, node.counts()), ({COORDINATOR: [2]}, [1, 0, 0, 0, 0]))


if __name__ == "__main__":
    main()
