"""The deployments that the tests examine, each as a list of Kubernetes objects."""

import functools
import json
import os
import pathlib
import subprocess

import pytest
import yaml

ROOT = pathlib.Path(__file__).parents[2]
CHART = ROOT / "deploy/helm/serry"


def namespace(name):
    """Returns a NetworkPolicy's peer for all pods of a namespace."""
    return {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}}


POLICY = {"enabled": True, "scrapers": [namespace("monitoring")], "peers": [namespace("training")], "clients": [namespace("apps")]}

VALUES = {
    "default": {},
    "everything": {
        "networkPolicy": POLICY,
        "encrypt": True,
        "existingSecret": "mine",
        "rdma": {"enabled": True, "hostNetwork": True},
        "monitoring": {"serviceMonitor": True, "dashboard": True, "alerts": True, "labels": {"release": "prometheus"}},
        "proxy": {"ttft": "30s", "tbt": "100ms", "args": ["--cache-tokens", 3000000]},
        "engine": {"model": "a: b # 'c'", "args": ["--max-model-len", 4096], "env": [{"name": "A", "value": "{{ b }}"}]},
        "master": {"storageClassName": "fast"},
        "store": {"diskGiB": 1, "storageClassName": "fast", "priorityClassName": "cache", "resources": {"requests": {"cpu": 2}}}
        | {"decodeCache": True},
    },
    "no-store": {"store": {"enabled": False}, "monitoring": {"serviceMonitor": True}},
    "secure": {
        "networkPolicy": POLICY,
        "proxy": {
            "replicas": 2,
            "tlsSecret": "certificate",
            "apiKeysSecret": "clients",
            "env": [{"name": "OTEL_SERVICE_NAME", "value": "llm"}],
            "podAnnotations": {"sidecar.istio.io/inject": False},
            "serviceAnnotations": {"idle-timeout": 3600},
        },
        "engine": {
            "keySecret": "engines",
            "securityContext": {"runAsNonRoot": True, "runAsUser": 1000},
            "volumes": [{"name": "models", "persistentVolumeClaim": {"claimName": "models"}}],
            "volumeMounts": [{"name": "models", "mountPath": "/models"}],
        },
        "decode": {"maxSurge": 1, "affinity": {"podAffinity": {}}},
        "monitoring": {"serviceMonitor": True},
    },
    "multi-node": {"prefill": {"nodes": 2}, "decode": {"nodes": 2}, "rdma": {"enabled": True}, "monitoring": {"serviceMonitor": True}},
    "selector": {"existing": {"selector": "app in (a, b)"}, "monitoring": {"serviceMonitor": True, "alerts": True}},
    "router": {"existing": {"router": "http://theirs:8000"}},
    "fault-tolerant": {"faultTolerant": {"enabled": True, "nodes": 3, "ranks": 2}, "monitoring": {"serviceMonitor": True}},
}
NAMES = [*VALUES, "vllm.yaml", "sglang.yaml"]


def built(path, script):
    """Returns a file that a script installs under build/."""
    path = ROOT / "build" / path
    if not path.exists():
        (pytest.fail if os.environ.get("STRICT") == "1" else pytest.skip)(f"{path} is missing: run scripts/{script}")
    return path


def helm(*args, values=None, chart=CHART):
    command = [built("helm/bin/helm", "helm.sh"), *args, chart, "--values", "-"]
    return subprocess.run(command, input=json.dumps(values or {}), capture_output=True, text=True, timeout=120)


def render(values, release="demo", chart=CHART):
    done = helm("template", release, "--namespace", "team", values=values, chart=chart)
    assert done.returncode == 0, done.stderr
    return [o for o in yaml.safe_load_all(done.stdout) if o]


def notes(values, chart=CHART):
    done = helm("install", "demo", "--dry-run=client", values=values, chart=chart)
    assert done.returncode == 0, done.stderr
    return done.stdout.partition("\nNOTES:\n")[2]


def refusal(values):
    done = helm("template", "demo", values=values)
    assert done.returncode != 0
    return done.stderr


@functools.cache
def objects(name):
    return render(VALUES[name]) if name in VALUES else list(yaml.safe_load_all((ROOT / "deploy/rbg" / name).read_text()))


def of_kind(deployment, *kinds):
    """deployment is one of NAMES, or a list of objects."""
    return [o for o in (objects(deployment) if isinstance(deployment, str) else deployment) if o["kind"] in kinds]


def pods(deployment):
    """Returns the pod templates by role. Each has one container, which is named after the role."""
    templates = [o["spec"]["template"] for o in of_kind(deployment, "Deployment", "StatefulSet")]
    templates += [role["standalonePattern"]["template"] for o in of_kind(deployment, "RoleBasedGroup") for role in o["spec"]["roles"]]
    for group in (o["spec"]["leaderWorkerTemplate"] for o in of_kind(deployment, "LeaderWorkerSet")):
        templates += [group["leaderTemplate"], group["workerTemplate"]]
    return {container(t)["name"]: t for t in templates}


def container(pod):
    (only,) = pod["spec"]["containers"]
    return only


def ports(pod):
    return {port["name"]: port["containerPort"] for port in container(pod).get("ports", [])}


def matches(selector, labelled):
    return selector.items() <= labelled["metadata"]["labels"].items()


def selects(selector, labelled):
    def holds(expression):
        return (labelled["metadata"]["labels"].get(expression["key"]) in expression["values"]) == wanted[expression["operator"]]

    wanted = {"In": True, "NotIn": False}
    return matches(selector.get("matchLabels", {}), labelled) and all(map(holds, selector.get("matchExpressions", ())))


def variables(pod):
    """Returns each variable's value, or its source."""
    found = {e["name"]: e.get("valueFrom", e.get("value")) for e in container(pod)["env"]}
    assert len(found) == len(container(pod)["env"]), "server-side apply refuses duplicates"
    return found


def secret_files(pod, read):
    """Returns the files that a kubelet would mount from Secrets, by path. read returns the keys and values of a Secret."""
    sources, files = {v["name"]: v["secret"] for v in pod["spec"].get("volumes", []) if "secret" in v}, {}
    for mount in container(pod).get("volumeMounts", []):
        if source := sources.get(mount["name"]):
            data = read(source["secretName"])
            for item in source.get("items", [{"key": key, "path": key} for key in data]):
                files[f"{mount['mountPath']}/{item['path']}"] = data[item["key"]]
    return files
