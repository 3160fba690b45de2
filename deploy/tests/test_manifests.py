"""The chart and the RoleBasedGroups are valid, consistent, and ask for no more privileges than they need."""

import json
import re

import kubernetes_validate
import pytest
from manifests import NAMES, ROOT, container, helm, matches, objects, of_kind, pods, ports, render, selects

KUBERNETES = "1.30"  # the chart's oldest

# Fields of workloads.x-k8s.io/v1alpha2 and of monitoring.coreos.com/v1.
GROUP_FIELDS = {"roles", "roleTemplates"}
ROLE_FIELDS = {"name", "replicas", "labels", "annotations", "dependencies", "rolloutStrategy", "standalonePattern", "leaderWorkerPattern"}
ROLE_FIELDS |= {"customComponentsPattern", "servicePorts", "engineRuntimes", "scalingAdapter", "minReadySeconds", "podManagementPolicy"}
PATTERN_FIELDS = {"template", "templateRef"}
MONITOR_FIELDS = {"selector", "endpoints", "namespaceSelector", "jobLabel", "targetLabels"}
ENDPOINT_FIELDS = {"port", "path", "interval", "scheme", "scrapeTimeout", "tlsConfig"}

ROLES = {
    "no-store": {"prefill", "decode", "proxy"},
    "multi-node": {"prefill", "prefill-worker", "decode", "decode-worker", "proxy", "master", "store"},
    "fault-tolerant": {"moe", "proxy"},
    "selector": {"proxy"},
    "router": {"proxy"},
    "sglang.yaml": {"prefill", "decode", "router", "proxy", "master", "store"},
}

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
        elif o["kind"] == "LeaderWorkerSet":
            for template in ("leaderTemplate", "workerTemplate"):
                validate("Pod", **o["spec"]["leaderWorkerTemplate"][template])
            assert o["metadata"]["name"] not in [service["metadata"]["name"] for service in of_kind(name, "Service")]
        elif o["kind"] == "ServiceMonitor":
            assert o["spec"].keys() <= MONITOR_FIELDS and all(e.keys() <= ENDPOINT_FIELDS for e in o["spec"]["endpoints"])
        elif o["kind"] == "PrometheusRule":
            assert o["spec"].keys() == {"groups"}  # promtool checks them, in test_alerts.py
        else:
            validate(**o)


def test_a_wrong_field_is_noticed():
    with pytest.raises(kubernetes_validate.ValidationError, match="livenesProbe"):
        validate("Pod", spec={"containers": [{"name": "a", "livenesProbe": {}}]})


def finder(name):
    """Returns the role that lists the engines' pods."""
    return {"sglang.yaml": "router", "router": None}.get(name, "proxy")


@each
def test_references(name):
    roles = pods(name)
    assert roles.keys() == ROLES.get(name, {"prefill", "decode", "proxy", "master", "store"})
    servers = [pod for role, pod in roles.items() if not role.endswith("-worker")]
    named = {(o["kind"], o["metadata"]["name"]) for o in objects(name)}
    for service in of_kind(name, "Service"):
        (pod,) = (pod for pod in roles.values() if matches(service["spec"]["selector"], pod))
        assert {port["targetPort"] for port in service["spec"]["ports"]} <= ports(pod).keys()
    for monitor in of_kind(name, "ServiceMonitor"):
        assert sum(matches(monitor["spec"]["selector"]["matchLabels"], service) for service in of_kind(name, "Service")) == len(servers)
        scraped = {endpoint["port"] for endpoint in monitor["spec"]["endpoints"]}
        assert all(scraped & {port["name"] for port in service["spec"]["ports"]} for service in of_kind(name, "Service"))
    for budget in of_kind(name, "PodDisruptionBudget"):
        covered = {role for role, pod in roles.items() if selects(budget["spec"]["selector"], pod)}
        assert covered == {min(covered), f"{min(covered)}-worker"} & roles.keys()
    for pod in servers:
        assert all(container(pod)[f"{kind}Probe"]["httpGet"]["port"] in ports(pod) for kind in ("startup", "liveness", "readiness"))
    for pod in roles.values():
        assert all(("ConfigMap", v["configMap"]["name"]) in named for v in pod["spec"].get("volumes", []) if "configMap" in v)
    assert not finder(name) or ("ServiceAccount", roles[finder(name)]["spec"]["serviceAccountName"]) in named
    for secret in of_kind(name, "Secret"):
        used = [e["valueFrom"].get("secretKeyRef") for pod in roles.values() for e in container(pod)["env"] if "valueFrom" in e]
        used = [ref for ref in used if ref and ref != {"name": "engines", "key": "api-key"}]
        assert all(ref["name"] == secret["metadata"]["name"] and ref["key"] in secret["data"] for ref in used)


@each
def test_least_privilege(name):
    for role, pod in pods(name).items():
        security, limits = container(pod)["securityContext"], container(pod)["resources"].get("limits", {})
        rdma = name not in ("default", "no-store", "secure") and role.removesuffix("-worker") in ("prefill", "decode", "store")
        assert security["capabilities"] == {"drop": ["ALL"]} | ({"add": ["IPC_LOCK"]} if rdma else {})
        assert any(resource.startswith("rdma/") for resource in limits) == rdma
        assert not security["allowPrivilegeEscalation"] and "privileged" not in security and "hostPath" not in json.dumps(pod)
        assert pod["spec"].get("hostNetwork", False) == (rdma and name == "everything")
        assert pod["spec"].get("automountServiceAccountToken", True) == (role == finder(name))


@each
def test_requests_get_their_time_before_a_pod_is_killed(name):
    for role, pod in pods(name).items():
        spec = container(pod)
        draining = [int(seconds) for seconds in re.findall(r"--(?:shutdown-timeout|grace)=(\d+)", " ".join(spec["args"]))]
        if spec["command"][:2] in (["vllm", "serve"], ["serry", "proxy"]) and not role.endswith("-worker"):
            assert draining == [1800 if role == "proxy" else 300]
            assert spec["lifecycle"]["preStop"]["sleep"]["seconds"] + draining[0] < pod["spec"]["terminationGracePeriodSeconds"]


@pytest.mark.parametrize(
    ("drain", "args", "grace"),
    [
        (None, ["--timeout=1h30m"], 5400),
        (None, ["--timeout", "1.5s", "--stall-timeout=1h"], 2),
        (120, ["--timeout=1h"], 120),
        (120, ["--grace", "2h", "--timeout=3h"], 7200),
        (None, ["--grace", 0], 0),
    ],
)
def test_the_proxys_grace_follows_its_settings(drain, args, grace):
    found = render({"drainSeconds": drain, "proxy": {"args": args}})
    (pod,) = (o["spec"]["template"] for o in found if o["kind"] == "Deployment" and o["metadata"]["name"].endswith("proxy"))
    assert f"--grace={grace}s" in container(pod)["args"]
    assert pod["spec"]["terminationGracePeriodSeconds"] == grace + 60


def test_liveness_probes_spare_a_paused_sglang():
    """vLLM's /health needs no token, so the other manifests need no header."""
    for role in "prefill", "decode":
        probe = container(pods("sglang.yaml")[role])["livenessProbe"]["httpGet"]
        assert probe["httpHeaders"] == [{"name": "X-Serry-Report", "value": "1"}]


def test_streams_move_when_a_pod_is_deleted():
    assert all("--move-unlisted" in container(pods(name)["proxy"])["args"] for name in NAMES if name != "sglang.yaml")
    assert "--move-unlisted" in json.dumps(render({"proxy": {"moveStreams": None}}))  # as after --reuse-values
    assert "--move-unlisted" not in json.dumps(render({"proxy": {"moveStreams": False}}))


def transfer_config(pod):
    (argument,) = (argument for argument in container(pod)["args"] if argument.startswith("--kv-transfer-config="))
    return json.loads(argument.partition("=")[2])


@pytest.mark.parametrize("name", ["everything", "vllm.yaml"])
def test_decoders_keep_their_blocks_in_the_prefillers_store(name):
    prefill, decode = pods(name)["prefill"], pods(name)["decode"]
    direct = {"kv_connector": "MooncakeConnector", "kv_role": "kv_consumer"}
    store = {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_consumer", "kv_connector_extra_config": {"save_decode_cache": True}}
    assert transfer_config(decode)["kv_connector_extra_config"] == {"connectors": [direct, store]}
    assert transfer_config(decode)["kv_load_failure_policy"] == "recompute"
    assert "cache_prefix" not in json.dumps(transfer_config(prefill))  # the plugin would not set its own
    assert "--disable-log-stats" not in container(decode)["args"]
    for field in "env", "volumeMounts":
        assert container(decode)[field] == container(prefill)[field]
    assert decode["spec"]["volumes"] == prefill["spec"]["volumes"]


def test_decoders_use_no_store_unless_asked():
    assert transfer_config(pods("default")["decode"]) == {"kv_connector": "MooncakeConnector", "kv_role": "kv_consumer"}
    assert "MooncakeStoreConnector" not in json.dumps(render({"store": {"enabled": False, "decodeCache": True}}))


def test_a_store_has_drained_before_the_next_one_stops():
    for values, grace, surge in ({}, 94, 1), ({"memoryGiB": 200}, 830, 1), ({"graceSeconds": 10, "maxSurge": 0}, 10, 0):
        (store,) = (o["spec"] for o in render({"store": values}) if o["kind"] == "Deployment" and o["metadata"]["name"].endswith("store"))
        assert store["strategy"]["rollingUpdate"] == {"maxSurge": surge, "maxUnavailable": 1 - surge}
        assert f"--grace={grace}s" in container(store["template"])["args"]
        assert grace <= store["minReadySeconds"] < store["progressDeadlineSeconds"]
        assert grace < store["template"]["spec"]["terminationGracePeriodSeconds"]


def test_a_stores_memory_limit_follows_its_sizes():
    def limit(**values):
        found = render({"store": values})
        (store,) = (o for o in found if "template" in o.get("spec", {}) and o["metadata"]["name"].endswith("store"))
        return container(store["spec"]["template"])["resources"]["limits"]["memory"]

    # The terms are the values, the process, the page tables, the records, and the disk's checksums.
    assert limit(memoryGiB=256) == f"{262144 + 1024 + 512 + 1066}Mi"
    assert limit(memoryGiB=1024) == f"{1048576 + 1024 + 2048 + 4266}Mi"
    assert limit(memoryGiB=256, bytesPerToken=12288) == f"{262144 + 1024 + 512 + 4266}Mi"
    assert limit(memoryGiB=256, diskGiB=2000) == f"{262144 + 1024 + 512 + 11483 + 125}Mi"
    assert limit(resources={"limits": {"memory": "20Gi"}}) == "20Gi"


def test_a_store_keeps_its_disk():
    (store,) = (o["spec"] for o in of_kind("everything", "StatefulSet") if o["metadata"]["name"].endswith("store"))
    (claim,) = store["volumeClaimTemplates"]
    (mount,) = (mount for mount in container(store["template"])["volumeMounts"] if not mount.get("readOnly"))
    assert claim["metadata"]["name"] == mount["name"] and claim["spec"]["storageClassName"] == "fast"
    assert f"--disk={mount['mountPath']}/disk" in container(store["template"])["args"]


def test_operators_settings_reach_the_pods():
    store = pods("everything")["store"]
    assert store["spec"]["priorityClassName"] == "cache"
    assert container(store)["resources"] == {"requests": {"cpu": 2}, "limits": {"memory": "17511Mi", "rdma/hca_shared_devices_a": 1}}
    users = {role: container(pod)["securityContext"]["runAsUser"] for role, pod in pods("secure").items()}
    assert users == {"prefill": 1000, "decode": 1000, "proxy": 65532, "master": 65532, "store": 65532}


def decoder(values):
    return next(o for o in of_kind(render(values), "Deployment") if o["metadata"]["name"].endswith("decode"))["spec"]["template"]


def test_variables_are_strings():
    given = [{"name": "A", "value": 2000000}, {"name": "B", "value": False}, {"name": "C", "value": "2"}]
    pod = decoder({"decode": {"env": given}})
    assert [e["value"] for e in container(pod)["env"] if len(e["name"]) == 1] == ["2000000", "false", "2"]


def test_engines_run_without_root_unless_their_settings_need_it():
    def engine(**values):
        pod = decoder({"engine": values})
        security, homes = container(pod)["securityContext"], [e["value"] for e in container(pod)["env"] if e["name"] == "HOME"]
        return security.get("runAsUser"), security.get("runAsNonRoot"), pod["spec"].get("securityContext", {}).get("fsGroup"), homes

    assert engine() == (65532, True, 65532, ["/tmp"])
    assert engine(env=[{"name": "HOME", "value": "/cache"}]) == (65532, True, 65532, ["/cache"])
    assert engine(securityContext={"runAsUser": 0}) == (0, None, None, [])
    assert engine(volumeMounts=[{"name": "models", "mountPath": "/root"}]) == (None, None, None, [])


def test_only_a_change_of_the_ranks_makes_a_new_group():
    def names(release="demo", **values):
        values["faultTolerant"] = {"enabled": True, "nodes": 3} | values.get("faultTolerant", {})
        found = {o["kind"]: o["metadata"]["name"] for o in render(values, release)}
        return found["StatefulSet"], found["Job"]

    group, job = names()
    assert names(proxy={"replicas": 2}, image="other") == (group, job)
    for change in {"faultTolerant": {"image": "other"}}, {"faultTolerant": {"nodes": 4}}, {"engine": {"model": "other"}}:
        assert not {group, job} & set(names(**change))
    same_group, other_job = names(faultTolerant={"maxSurge": 0})
    assert same_group == group and other_job != job
    longest_group, longest_job = names("r" * 53)
    assert len(longest_group) <= 52 and len(longest_job) <= 63  # Kubernetes makes labels of both, and adds 11 characters to the first


def test_budgets():
    def budgets(found):
        return {o["metadata"]["name"].removeprefix("serry-demo-") for o in found if o["kind"] == "PodDisruptionBudget"}

    assert budgets(objects("default")) == {"prefill", "store"}
    assert budgets(objects("secure")) == {"prefill", "store", "proxy"}
    assert budgets(objects("fault-tolerant")) == {"moe"}
    assert not budgets(render({"disruptionBudgets": False}))


@pytest.mark.parametrize("name", ["vllm.yaml", "sglang.yaml"])
def test_no_role_depends_on_one_pod(name):
    budgets = [budget["spec"]["selector"] for budget in of_kind(name, "PodDisruptionBudget")]
    for role in of_kind(name, "RoleBasedGroup")[0]["spec"]["roles"][1:]:  # the engines serve without the master
        assert role["replicas"] > role["rolloutStrategy"]["rollingUpdate"]["maxUnavailable"]
        assert any(selects(budget, role["standalonePattern"]["template"]) for budget in budgets)
        assert role["name"] == "store" or "dependencies" not in role


@each
def test_replicas_avoid_each_others_nodes(name):
    for pod in (pod for role, pod in pods(name).items() if role != "master"):
        (term,) = pod["spec"]["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
        assert selects(term["podAffinityTerm"]["labelSelector"], pod)


def test_only_proxies():
    def proxy(**values):
        (found,) = (o["spec"] for o in render(values) if o["kind"] == "Deployment" and "proxy" in o["metadata"]["name"])
        return found["replicas"], [a for a in container(found["template"])["args"] if re.search("selector|router", a)]

    assert proxy()[0] == 1
    assert proxy(existing={"router": "http://a"}) == (2, ["--router=http://a"])
    assert proxy(existing={"selector": "a=b,c"}, proxy={"replicas": 1}) == (1, ["--instance-selector=a=b,c"])
    assert proxy(existing={"selector": "d", "prefillSelector": "p"})[1] == ["--decode-selector=d", "--prefill-selector=p"]


def test_the_prefillers_statistics():
    assert "--disable-log-stats" not in container(pods("default")["prefill"])["args"]
    assert "--disable-log-stats" in json.dumps(render({"prefill": {"statistics": False}}))


def test_ranks_get_a_quota_of_cpus():
    for resources, limit in ({}, "6"), ({"requests": {"cpu": "16"}}, "16"), ({"limits": {"cpu": "8"}}, "8"):
        (ranks,) = (o for o in render({"faultTolerant": {"enabled": True, "resources": resources}}) if o["kind"] == "StatefulSet")
        assert container(ranks["spec"]["template"])["resources"]["limits"] == {"cpu": limit, "memory": "24Gi"}


def test_values():
    assert helm("lint", "--strict").returncode == 0
    for values, word in [
        ({"prefil": {}}, "prefil"),
        ({"existing": {"router": "http://a", "selector": "a=b"}}, "not both"),
        ({"existing": {"selector": "app: vllm"}}, "selector"),
        ({"existing": {"prefillSelector": "a=b"}}, "existing.selector"),
        ({"existing": {"selector": "a=b"}, "faultTolerant": {"enabled": True}}, "exclude"),
        ({"store": {"memoryGiB": "16Gi"}}, "memoryGiB"),
        ({"store": {"decodeCache": "yes"}}, "decodeCache"),
        ({"proxy": {"tbt": "fast"}}, "tbt"),
        ({"proxy": {"tbt": 100}}, "tbt"),
        ({"prefill": {"resources": {"limts": {"cpu": 1}}}}, "limts"),
        ({"engine": {"env": [{"nme": "A"}]}}, "name"),
        ({"engine": {"securityContext": {"runAsuser": 0}}}, "runAsuser"),
        ({"master": {"storage": "1GB"}}, "storage"),
        ({"rdma": {"hostNetwork": True}}, "enabled"),
        ({"faultTolerant": {"enabled": True, "ranks": 1}}, "expertReplicas"),
        ({"faultTolerant": {"enabled": True, "ranks": 1, "expertReplicas": 1}}, "at least 2"),
        ({"engine": {"volumeMounts": [{"name": "a"}]}}, "mountPath"),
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
    assert set(re.findall(r"--(?:from=|target )(\w+)", text)) == {"plugins", "engine", "wheels", "command", "adapter"} <= set(stages)
    assert stages[-1] == "serry"
    assert [(ROOT / path).is_dir() for path in re.findall(r" \./(\S+)", text)] == [True] * 6
    assert [(ROOT / path).is_file() for path in re.findall(r"^COPY (deploy/\S+)", text, re.M)] == [True]
    assert re.search(r"^go (\d+\.\d+)", (ROOT / "go.mod").read_text(), re.M)[1] == re.search(r"golang:([\d.]+)", text)[1]
