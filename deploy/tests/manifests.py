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

VALUES = {
    "default": {},
    "everything": {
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


def helm(*args, values=None):
    command = [built("helm/bin/helm", "helm.sh"), *args, CHART, "--values", "-"]
    return subprocess.run(command, input=json.dumps(values or {}), capture_output=True, text=True, timeout=120)


def render(values, release="demo"):
    done = helm("template", release, "--namespace", "team", values=values)
    assert done.returncode == 0, done.stderr
    return [o for o in yaml.safe_load_all(done.stdout) if o]


@functools.cache
def objects(name):
    return render(VALUES[name]) if name in VALUES else list(yaml.safe_load_all((ROOT / "deploy/rbg" / name).read_text()))


def of_kind(name, *kinds):
    return [o for o in objects(name) if o["kind"] in kinds]


def pods(name):
    """Returns the pod templates by role. Each has one container, which is named after the role."""
    templates = [o["spec"]["template"] for o in of_kind(name, "Deployment", "StatefulSet")]
    templates += [role["standalonePattern"]["template"] for o in of_kind(name, "RoleBasedGroup") for role in o["spec"]["roles"]]
    for group in (o["spec"]["leaderWorkerTemplate"] for o in of_kind(name, "LeaderWorkerSet")):
        templates += [group["leaderTemplate"], group["workerTemplate"]]
    return {container(t)["name"]: t for t in templates}


def container(pod):
    (only,) = pod["spec"]["containers"]
    return only


def ports(pod):
    return {port["name"]: port["containerPort"] for port in container(pod).get("ports", [])}


def matches(selector, labelled):
    return selector.items() <= labelled["metadata"]["labels"].items()
