"""The chart's pods on a real node (scripts/cluster.sh), from the Dockerfile's images (scripts/images.sh), under the restricted policy.

The fault-tolerant ranks are real vLLM with a tiny model. Prefillers and decoders are a stand-in, because the chart's need GPUs.
"""

import collections
import contextlib
import json
import os
import re
import subprocess
import sys
import time

import pytest
from manifests import CHART, ROOT, built

pytestmark = pytest.mark.long

CLUSTER, PODS, VLLM = ROOT / "scripts/cluster.sh", ROOT / "deploy/tests/pods", ROOT / "build/images/vllm"
SMALL = {"resources": {"requests": {"cpu": "50m", "memory": "64Mi"}}}
ENGINES = {"replicas": 2, "resources": SMALL["resources"] | {"limits": {"nvidia.com/gpu": None}}}
OBJECTS = 2 * 1024 * 85 // 100  # of 1 MiB, in two stores of 1 GiB


def run(command, stdin=None):
    done = subprocess.run([CLUSTER, "run", *command.split()], input=stdin, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0 and "violate" not in done.stderr, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    built("images/serry-vllm.tar", "images.sh"), built("kubernetes/bin/kubelet", "kubernetes.sh"), built("helm/bin/helm", "helm.sh")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CLUSTER_DIR", str(tmp_path_factory.mktemp("k") / "c"))
        try:
            subprocess.run([CLUSTER, "up"], check=True, timeout=900)
            yield
        finally:
            subprocess.run([CLUSTER, "down"], check=True, timeout=300)


class Release:
    """One installation of the chart, in a namespace of the same name."""

    def __init__(self, name, folder):
        self.name, self.folder, self.began = name, folder, time.monotonic()
        self.values = {"image": "localhost/serry", "imagePullPolicy": "Never", "engine": {"volumes": [], "volumeMounts": []}}
        self.values["networkPolicy"] = {"enabled": True}  # this cluster's network plugin does not enforce it
        run(f"kubectl create namespace {name}")
        run(f"kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted pod-security.kubernetes.io/warn=restricted")
        self.mount("vllm", next(VLLM.resolve().glob("lib/*/site-packages")))

    def kubectl(self, command, stdin=None):
        return run(f"kubectl -n {self.name} {command}", stdin)

    def get(self, what):
        return json.loads(self.kubectl(f"get {what} -o json"))

    def volume(self, claim, path=None):
        """Makes a folder of the host the volume of a claim. The cluster has no provisioner."""
        if path is None:
            (path := self.folder / claim).mkdir()
            path.chmod(0o777)
        spec = {"capacity": {"storage": "9Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": str(path)}}
        self.create("PersistentVolume", f"{self.name}-{claim}", spec | {"claimRef": {"namespace": self.name, "name": claim}})

    def mount(self, name, path):
        """Shows a folder of the host to the engines, as /name."""
        self.volume(name, path)
        self.create("PersistentVolumeClaim", name, {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}})
        self.values["engine"]["volumes"].append({"name": name, "persistentVolumeClaim": {"claimName": name}})
        self.values["engine"]["volumeMounts"].append({"name": name, "mountPath": f"/{name}", "readOnly": True})

    def create(self, kind, name, spec, version="v1"):
        self.kubectl("create -f -", json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}))

    def apply(self, **values):
        for key, value in values.items():
            self.values[key] = self.values.get(key, {}) | value
        return run(f"helm -n {self.name} upgrade --install {self.name} {CHART} --values -", json.dumps(self.values))

    def pods(self, role):
        return [pod["metadata"]["name"] for pod in self.get(f"pods -l app.kubernetes.io/component={role}")["items"]]

    def kill(self, *names):
        """Kills all processes of some pods at once. Their replacements get new addresses, as after the loss of a node."""
        statuses = [self.get(f"pod {name}")["status"]["containerStatuses"][0] for name in names]
        tasks = dict(line.split()[:2] for line in run("ctr tasks list").splitlines())
        run("kill -9 " + " ".join(tasks[status["containerID"].removeprefix("containerd://")] for status in statuses))
        self.kubectl(f"delete pod {' '.join(names)} --force --grace-period=0")

    def wait(self, what, condition, seconds=900):
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline, f"timed out: {what}"
            time.sleep(2)
        print(f"{time.monotonic() - self.began:4.0f} s: {what}", flush=True)

    def settled(self):
        """Reports whether every workload has exactly its pods, ready and up to date, and every Job has succeeded."""
        wanted = pods = 0
        for item in self.get("deployments,statefulsets,jobs,pods")["items"]:
            kind, status = item["kind"], item["status"]
            if kind == "Job":
                done = status.get("succeeded")
            elif kind == "Pod":
                pods += status["phase"] != "Succeeded"
                ready = any(c["type"] == "Ready" and c["status"] == "True" for c in status.get("conditions", []))
                done = "deletionTimestamp" not in item["metadata"] and (ready or status["phase"] == "Succeeded")
            else:
                wanted += (replicas := item["spec"]["replicas"])
                done = (status.get("observedGeneration"), status.get("updatedReplicas")) == (item["metadata"]["generation"], replicas)
            if not done:
                return False
        return pods == wanted

    @contextlib.contextmanager
    def traffic(self, what, tokens=30, outage=False):
        """Sends requests during the body and until the release has settled. Yields a Counter, which then has the answers' texts."""
        address = self.get(f"service serry-{self.name}-proxy")["spec"]["clusterIP"]
        log, texts = self.folder / "outcomes", collections.Counter()

        def outcomes():
            return [json.loads(line) for line in log.read_text().split("\n")[:-1]]

        command = [CLUSTER, "run", sys.executable, PODS / "client.py", f"{address}:8000", str(tokens)]
        with log.open("w") as out, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=out):
            self.wait("requests are answered", outcomes)
            yield texts
            self.wait(what, self.settled)
            before = len(outcomes())
            self.wait("requests are answered again", lambda: any("text" in o for o in outcomes()[before:]))
        texts.update(o["text"] for o in outcomes() if "text" in o)
        errors = collections.Counter(o["error"] for o in outcomes() if "error" in o)
        print(f"        {texts.total()} answers, {errors.total()} errors", flush=True)
        assert outage or not errors


@pytest.fixture
def release(cluster, tmp_path, request):
    release = Release(re.findall(r"(?:test_|\[)([a-z]+)", request.node.name)[-1], tmp_path)
    yield release
    logs = f"kubectl -n {release.name} get pods,events; kubectl -n {release.name} logs -l app.kubernetes.io/name --prefix --tail 40"
    (tmp_path / "pods.log").write_bytes(subprocess.run([CLUSTER, "run", "sh", "-c", logs], capture_output=True, timeout=120).stdout)
    run(f"helm -n {release.name} uninstall {release.name} --ignore-not-found")
    release.wait("nothing of the release is left", lambda: not release.get("deployments,statefulsets,jobs")["items"], 120)
    release.kubectl("delete pods --all --grace-period=1")


def install_pairs(release, **store):
    """Installs prefillers, decoders and a pool that is 85% full. Returns a function that counts the pool's objects."""
    release.mount("tests", PODS)
    release.volume(f"state-serry-{release.name}-master-0")
    engine = {"image": "localhost/serry-vllm", "env": [{"name": "PATH", "value": "/tests:/venv/bin:/usr/bin"}]}
    store |= {"memoryGiB": 1, "resources": {"requests": {"memory": "64Mi"}}}
    release.apply(engine=engine, prefill=ENGINES, decode=ENGINES, proxy=SMALL, master=SMALL, store=store)
    release.wait("the chart is installed", release.settled)

    def objects(command="count"):
        return int(release.kubectl(f"exec deployment/serry-{release.name}-prefill -- python3 /tests/objects.py {command} {OBJECTS}"))

    objects("put")
    assert objects() == OBJECTS
    return objects


def test_pairs_and_their_store(release):
    objects = install_pairs(release)
    expected = {"fghijklmnopqrstuvwxyzabcdefghi"}
    read = "import os; print(open(os.environ['SERRY_SECRET_FILE']).read() == os.environ['SERRY_SECRET'])"
    assert release.kubectl("exec -i deployment/serry-pairs-prefill -- python3 -", read) == "True\n"

    with release.traffic("a decoder, a prefiller and the master were killed") as texts:
        for role in "decode", "prefill", "master":
            release.kill(release.pods(role)[0])
    assert texts.keys() == expected and objects() == OBJECTS

    with release.traffic("an upgrade has replaced every pod") as texts:
        roles = ["proxy", "prefill", "decode", "store", "master"]
        old = {pod["metadata"]["uid"] for pod in release.get("pods")["items"]}
        release.apply(**{role: {"podAnnotations": {"release": "next"}} for role in roles})
    assert not old & {pod["metadata"]["uid"] for pod in release.get("pods")["items"]}
    print(f"        the store has kept {(kept := objects())} of {OBJECTS} objects")
    assert texts.keys() == expected and kept >= 0.99 * OBJECTS

    with release.traffic("all decoders and stores were killed", outage=True) as texts:
        release.kill(*release.pods("decode"), *release.pods("store"))
    assert texts.keys() == expected
    objects("put")
    assert objects() == OBJECTS


@pytest.mark.parametrize("existing", [{"selector": "app=theirs"}, {"router": "http://theirs:8000"}], ids=["selector", "router"])
def test_proxies_before_running_engines(release, existing):
    """The engines are mocks on the image with only the plugins. Their Service is the router, and they get a second to stop."""
    release.mount("tests", ROOT / "bindings/engines/tests/inside")
    security = {"runAsNonRoot": True, "runAsUser": 1000, "allowPrivilegeEscalation": False}
    security |= {"capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}}
    mounts, labels = release.values["engine"], {"app": "theirs"}
    engine = {"name": "engine", "image": "localhost/vllm-plugins", "imagePullPolicy": "Never", "securityContext": security}
    engine |= {"command": "python3 /tests/mock_engine.py 0.0.0.0 8000 a".split(), "volumeMounts": mounts["volumeMounts"]}
    engine |= {"ports": [{"containerPort": 8000}], "readinessProbe": {"tcpSocket": {"port": 8000}, "periodSeconds": 1}}
    pod = {"containers": [engine], "volumes": mounts["volumes"], "terminationGracePeriodSeconds": 1}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    release.create("Deployment", "theirs", spec | {"minReadySeconds": 5}, "apps/v1")
    release.create("Service", "theirs", {"selector": labels, "ports": [{"port": 8000}]})
    assert "Warning" not in release.apply(existing=existing, proxy=SMALL)
    release.wait("the chart is installed", release.settled)
    ours = re.findall(r"(?m)^serry\S*", release.kubectl("exec deployment/theirs -- python3 -m pip list"))
    assert [name.replace("_", "-") for name in ours] == ["serry", "serry-sglang", "serry-vllm"]
    drill = "serry drill http://127.0.0.1:8000 --routes chat,completions"  # the mocks do not answer the other routes as engines do
    assert "2 of 2" in release.kubectl(f"exec deployment/serry-{release.name}-proxy -- {drill}")

    def evict(name):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
        release.kubectl(f"create --raw /api/v1/namespaces/{release.name}/pods/{name}/eviction -f -", eviction)

    with release.traffic("a proxy and an engine were evicted, and an upgrade has replaced every pod", 100) as texts:
        evict(release.pods("proxy")[0])
        evict(release.get("pods -l app=theirs")["items"][0]["metadata"]["name"])
        release.wait("the evicted pods are replaced", release.settled)
        old = set(release.pods("proxy"))
        release.apply(proxy={"podAnnotations": {"release": "next"}})
        release.kubectl("rollout restart deployment theirs")
    assert texts.keys() == {"".join(f"{i} " for i in range(100))} and len(set(release.pods("proxy")) - old) == 2
    assert "proxy has no second replica" in release.apply(proxy={"replicas": 1})
    release.kubectl("delete deployment theirs")


def test_disks_keep_the_pool_through_a_rollout(release):
    for i in range(2):
        release.volume(f"disk-serry-disks-store-{i}")
    objects = install_pairs(release, diskGiB=2)
    release.kubectl("rollout restart statefulset serry-disks-store")
    release.wait("the stores are replaced", release.settled)
    print(f"        the store has kept {(kept := objects())} of {OBJECTS} objects")
    assert kept >= 0.99 * OBJECTS


def test_ranks_through_kills_and_upgrades(release):
    model = release.folder / "model"
    command = [VLLM / "bin/python", ROOT / "examples/vllm/make_model.py", model, "--architecture", "qwen3_moe"]
    subprocess.run(command, check=True, timeout=600, env={k: v for k, v in os.environ.items() if k != "PYTHONDONTWRITEBYTECODE"})
    subprocess.run(["chmod", "-R", "a+rX", model], check=True)
    release.mount("model", model)
    flags = "--served-model-name=m --dtype=bfloat16 --max-model-len=2048 --kv-cache-memory-bytes=100000000 --enforce-eager".split()
    resources = {"requests": {"cpu": "50m", "memory": "64Mi"}, "limits": {"cpu": "1", "memory": "6Gi"}}
    ranks = {"enabled": True, "image": "localhost/serry-vllm", "nodes": 3, "ranks": 1, "resources": resources}
    env = [{"name": "TORCH_COMPILE_DISABLE", "value": "1"}]  # vLLM would compile its sampler, and the image has no compiler
    release.apply(engine={"model": "/model", "args": flags, "env": env}, proxy=SMALL, faultTolerant=ranks)
    release.wait("the chart is installed", release.settled)
    first = release.pods("moe")

    with release.traffic("one pod was killed") as texts:
        release.kill(first[0])
    assert len(expected := texts.keys()) == 1
    assert re.search(r'"stream continued".*"plugin":true', release.kubectl("logs deployment/serry-ranks-proxy"))

    with release.traffic("two of three pods were killed", outage=True) as texts:
        release.kill(*first[1:])
    assert texts.keys() == expected

    with release.traffic("the pods were restarted one by one") as texts:
        release.kubectl("rollout restart statefulsets")
    assert texts.keys() == expected

    with release.traffic("an upgrade that could not start was rolled back") as texts:
        release.apply(faultTolerant={"nodeSelector": {"no": "such-node"}})
        release.wait("the new group waits beside the old one", lambda: len(release.pods("moe")) == 6)
        run("helm -n ranks rollback ranks")
    assert texts.keys() == expected and release.pods("moe") == first

    with release.traffic("a new group has taken over") as texts:
        release.apply(faultTolerant={"nodeSelector": {}, "args": ["--max-num-seqs=8"]})
    assert texts.keys() == expected and not set(release.pods("moe")) & set(first)

    release.apply(faultTolerant={"maxSurge": 0, "nodeSelector": {"kubernetes.io/os": "linux"}, "args": ["--no-such-flag"]})
    release.wait(
        "without a surge, the old group does not wait for the new one", lambda: len(release.get("statefulsets")["items"]) == 1, 120
    )
