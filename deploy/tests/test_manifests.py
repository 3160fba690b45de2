"""The chart and the RoleBasedGroups are valid, consistent, and ask for no more privileges than they need."""

import json
import re

import kubernetes_validate
import pytest
from manifests import NAMES, ROOT, container, helm, matches, objects, of_kind, pods, ports, render

KUBERNETES = "1.30"  # the chart's oldest

# Fields of workloads.x-k8s.io/v1alpha2 and of monitoring.coreos.com/v1.
GROUP_FIELDS = {"roles", "roleTemplates"}
ROLE_FIELDS = {"name", "replicas", "labels", "annotations", "dependencies", "rolloutStrategy", "standalonePattern", "leaderWorkerPattern"}
ROLE_FIELDS |= {"customComponentsPattern", "servicePorts", "engineRuntimes", "scalingAdapter", "minReadySeconds", "podManagementPolicy"}
PATTERN_FIELDS = {"template", "templateRef"}
MONITOR_FIELDS = {"selector", "endpoints", "namespaceSelector", "jobLabel", "targetLabels"}
ENDPOINT_FIELDS = {"port", "path", "interval", "scheme", "scrapeTimeout"}

each = pytest.mark.parametrize("name", NAMES)


def validate(kind, **fields):
    kubernetes_validate.validate({"apiVersion": "v1", "kind": kind} | fields, KUBERNETES, strict=True)


def validate_group(spec):
    assert spec.keys() <= GROUP_FIELDS
    for role in spec["roles"]:
        assert {"name", "replicas"} <= role.keys() <= ROLE_FIELDS and role["standalonePattern"].keys() <= PATTERN_FIELDS
        assert set(role.get("dependencies", [])) <= {other["name"] for other in spec["roles"]}
        validate("Pod", **role["standalonePattern"]["template"])
        validate("Service", spec={"ports": role.get("servicePorts", [])})


@each
def test_fields(name):
    for o in objects(name):
        if o["kind"] == "RoleBasedGroup":
            assert o["apiVersion"] == "workloads.x-k8s.io/v1alpha2"
            validate_group(o["spec"])
        elif o["kind"] == "ServiceMonitor":
            assert o["spec"].keys() <= MONITOR_FIELDS and all(e.keys() <= ENDPOINT_FIELDS for e in o["spec"]["endpoints"])
        else:
            validate(**o)


def test_a_wrong_field_is_noticed():
    with pytest.raises(kubernetes_validate.ValidationError, match="livenesProbe"):
        validate("Pod", spec={"containers": [{"name": "a", "livenesProbe": {}}]})


@each
def test_references(name):
    roles = pods(name)
    assert roles.keys() == {"prefill", "decode", "proxy"} | (set() if name == "no-store" else {"master", "store"})
    named = {(o["kind"], o["metadata"]["name"]) for o in objects(name)}
    for service in of_kind(name, "Service"):
        (pod,) = (pod for pod in roles.values() if matches(service["spec"]["selector"], pod))
        assert {port["targetPort"] for port in service["spec"]["ports"]} <= ports(pod).keys()
    for monitor in of_kind(name, "ServiceMonitor"):
        assert sum(matches(monitor["spec"]["selector"]["matchLabels"], service) for service in of_kind(name, "Service")) == len(roles)
    for pod in roles.values():
        assert all(container(pod)[f"{kind}Probe"]["httpGet"]["port"] in ports(pod) for kind in ("startup", "liveness", "readiness"))
        assert all(("ConfigMap", v["configMap"]["name"]) in named for v in pod["spec"].get("volumes", []) if "configMap" in v)
    assert ("ServiceAccount", roles["proxy"]["spec"]["serviceAccountName"]) in named
    for secret in of_kind(name, "Secret"):
        used = [e["valueFrom"].get("secretKeyRef") for pod in roles.values() for e in container(pod)["env"] if "valueFrom" in e]
        assert all(ref["name"] == secret["metadata"]["name"] and ref["key"] in secret["data"] for ref in used if ref)


@each
def test_least_privilege(name):
    for role, pod in pods(name).items():
        security, limits = container(pod)["securityContext"], container(pod)["resources"].get("limits", {})
        rdma = name not in ("default", "no-store") and role in ("prefill", "decode", "store")
        assert security["capabilities"] == {"drop": ["ALL"]} | ({"add": ["IPC_LOCK"]} if rdma else {})
        assert any(resource.startswith("rdma/") for resource in limits) == rdma
        assert not security["allowPrivilegeEscalation"] and "privileged" not in security and "hostPath" not in json.dumps(pod)
        assert pod["spec"].get("hostNetwork", False) == (rdma and name == "everything")
        assert pod["spec"].get("automountServiceAccountToken", True) == (role == "proxy")


def test_values():
    assert helm("lint", "--strict").returncode == 0
    for values, word in [
        ({"prefil": {}}, "prefil"),
        ({"store": {"memoryGiB": "16Gi"}}, "memoryGiB"),
        ({"proxy": {"tbt": "fast"}}, "tbt"),
        ({"proxy": {"tbt": 100}}, "tbt"),
        ({"prefill": {"resources": {"limts": {"cpu": 1}}}}, "limts"),
        ({"engine": {"env": [{"nme": "A"}]}}, "name"),
        ({"master": {"storage": "1GB"}}, "storage"),
        ({"rdma": {"hostNetwork": True}}, "enabled"),
    ]:
        done = helm("template", "demo", values=values)
        assert done.returncode != 0 and word in done.stderr
    prefill = container(pods("everything")["prefill"])
    assert prefill["args"][0] == "a: b # 'c'" and prefill["env"][-1]["value"] == "{{ b }}"
    assert container(pods("everything")["proxy"])["args"][-1] == "3000000"
    for release in ("serry", "123", "a.b", "x" * 53):
        assert all(re.fullmatch(r"[a-z][-a-z0-9]{,50}[a-z0-9]", o["metadata"]["name"]) for o in render({}, release))


def test_dockerfile_refers_to_what_exists():
    text = (ROOT / "deploy/Dockerfile").read_text()
    stages = re.findall(r"^FROM \S+ AS (\w+)", text, re.M)
    assert set(re.findall(r"--(?:from=|target )(\w+)", text)) == {"engine", "wheels", "command"} <= set(stages) and stages[-1] == "serry"
    assert [(ROOT / path).is_dir() for path in re.findall(r" \./(\S+)", text)] == [True] * 3
    assert re.search(r"^go (\d+\.\d+)", (ROOT / "go.mod").read_text(), re.M)[1] == re.search(r"golang:([\d.]+)", text)[1]
