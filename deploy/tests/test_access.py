"""Who reaches which pod, how the pods get the secret, and the settings that all roles take."""

import json
import pathlib
import shutil

import pytest
from manifests import (
    CHART,
    NAMES,
    POLICY,
    container,
    matches,
    notes,
    of_kind,
    pods,
    ports,
    refusal,
    render,
    secret_files,
    selects,
    variables,
)
from test_manifests import validate

ON = {"enabled": True}
RANDOM = 40123  # stands for the ports that transfers, stores and ranks choose
KEYS = {"secret": "old\nnew", "admin-token": "token"}
SHAPES = {
    "pairs": {},
    "multi-node": {"prefill": {"nodes": 2}, "decode": {"nodes": 2}},
    "no-store": {"store": {"enabled": False}},
    "fault-tolerant": {"faultTolerant": {"enabled": True, "nodes": 3}},
    "selector": {"existing": {"selector": "app=theirs"}},
    "router": {"existing": {"router": "http://theirs:8000"}},
}
ROLES = ["proxy", "master", "store", "prefill", "decode", "faultTolerant"]

shapes = pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)


def stranger(labels=None):
    return {"metadata": {"labels": labels or {}}}


def admits(deployment, target, port, source, namespace):
    """Decides as a network plugin does. The deployment is in the namespace team, and the source is a pod of any namespace."""

    def is_source(peer):
        if "ipBlock" in peer:
            return False
        home = stranger({"kubernetes.io/metadata.name": namespace})
        inside = selects(peer["namespaceSelector"], home) if "namespaceSelector" in peer else namespace == "team"
        return inside and selects(peer.get("podSelector", {}), source)

    def allows(rule):
        # A list that is empty or missing matches everything.
        has_port = not rule.get("ports") or {"port": port} in rule["ports"]
        return has_port and (not rule.get("from") or any(map(is_source, rule["from"])))

    policies = [o["spec"] for o in of_kind(deployment, "NetworkPolicy") if selects(o["spec"]["podSelector"], target)]
    assert all(policy["policyTypes"] == ["Ingress"] for policy in policies)
    return not policies or any(allows(rule) for policy in policies for rule in policy["ingress"])


def listeners(deployment):
    return {(role, port) for role, pod in pods(deployment).items() for port in [*ports(pod).values(), RANDOM]}


def reached(deployment, namespace, source=None):
    targets, source = pods(deployment), source or stranger()
    return {(role, port) for role, port in listeners(deployment) if admits(deployment, targets[role], port, source, namespace)}


@shapes
def test_who_reaches_what(shape):
    deployment = render(shape | {"networkPolicy": POLICY})
    for policy in of_kind(deployment, "NetworkPolicy"):
        validate(**policy)
    everything, roles = listeners(deployment), pods(deployment)
    for pod in roles.values():
        assert reached(deployment, "team", pod) == everything
        assert not reached(deployment, "elsewhere", pod)
        assert not reached(deployment, "team", stranger(pod["metadata"]["labels"] | {"app.kubernetes.io/instance": "other"}))
    assert not reached(deployment, "team")
    assert reached(deployment, "apps") == {("proxy", 8000)}
    assert reached(deployment, "monitoring") == {(role, ports(pod)["http"]) for role, pod in roles.items() if "http" in ports(pod)}
    assert reached(deployment, "training") == everything


@shapes
def test_without_lists_only_the_proxy_is_open(shape):
    for lists in {}, {"scrapers": [], "peers": [], "clients": None}:
        deployment = render(shape | {"networkPolicy": ON | lists})
        assert reached(deployment, "team") == reached(deployment, "elsewhere") == {("proxy", 8000)}
    deployment = render(shape | {"networkPolicy": ON | {"clients": []}})
    assert not reached(deployment, "team") and not reached(deployment, "elsewhere")


def test_strangers_reach_only_the_proxy_by_default():
    assert reached("default", "elsewhere") == {("proxy", 8000)} < listeners("default")


@pytest.mark.parametrize("shape", ["selector", "router"])
def test_existing_engines_are_not_cut_off(shape):
    deployment = render(SHAPES[shape] | {"networkPolicy": POLICY})
    theirs = stranger({"app": "theirs", "app.kubernetes.io/instance": "demo", "app.kubernetes.io/component": "decode"})
    assert len(of_kind(deployment, "NetworkPolicy")) == 1 and admits(deployment, theirs, 8000, stranger(), "elsewhere")


def test_pods_on_the_hosts_network_reach_the_master():
    """To a network plugin, they are strangers."""
    assert reached("everything", "elsewhere") == {("master", 50051)}


@pytest.mark.parametrize("name", ["vllm.yaml", "sglang.yaml"])
def test_the_recipes_open_only_their_proxy(name):
    assert {role for role, _ in reached(name, "team")} == {"proxy"}
    assert all(reached(name, "team", pod) == listeners(name) for pod in pods(name).values())


@pytest.mark.parametrize("key", ["clients", "scrapers", "peers"])
def test_a_mistaken_peer_is_refused(key):
    """Kubernetes could read each of these as everyone."""
    mistakes = [{}, None, {"podselector": {}}, {"namespaceSelector": None}, {"namespaceSelector": {"name": "a"}}]
    for peer in [*mistakes, {"podSelector": {"matchLabels": {}}}, {"podSelector": {"matchExpressions": []}}]:
        assert key in refusal({"networkPolicy": ON | {key: [peer]}})


def test_a_peers_labels_become_strings():
    peers = [{"podSelector": {"matchLabels": {"trainer": True, "run": 7}}}, {"ipBlock": {"cidr": "192.0.2.0/24"}}]
    deployment = render({"networkPolicy": ON | {"peers": peers}})
    assert reached(deployment, "team", stranger({"trainer": "true", "run": "7"})) == listeners(deployment)
    assert all(peers[1] in policy["spec"]["ingress"][0]["from"] for policy in of_kind(deployment, "NetworkPolicy"))


def test_the_notes():
    def warnings(**values):
        text = notes(values)
        return {words for words in ("NetworkPolicy is off", "rdma.hostNetwork", "admits no scraper") if words in text}

    host, monitor = {"enabled": True, "hostNetwork": True}, {"serviceMonitor": True}
    assert not warnings() and of_kind(render({}), "NetworkPolicy")
    for values in {}, {"rdma": host, "monitoring": monitor}, SHAPES["router"]:
        assert warnings(**values | {"networkPolicy": {"enabled": False}}) == {"NetworkPolicy is off"}
    assert warnings(networkPolicy=ON, rdma=host) == {"rdma.hostNetwork"}
    assert warnings(networkPolicy=ON, monitoring=monitor) == {"admits no scraper"}
    assert not warnings(networkPolicy=POLICY, monitoring=monitor, rdma=ON)
    assert not warnings(networkPolicy=ON, rdma=host, **SHAPES["fault-tolerant"])  # the ranks use no RDMA
    assert "Warning" not in notes(SHAPES["selector"] | {"networkPolicy": ON})
    assert "serry drill http://127.0.0.1:8000 --routes chat,completions\n" in notes(SHAPES["router"])
    assert "serry drill http://127.0.0.1:8000\n" in notes({})


@pytest.mark.parametrize("name", NAMES)
def test_the_secret_is_a_variable_and_a_file(name):
    for role, pod in pods(name).items():
        env = variables(pod)
        if role in ("proxy", "router"):
            assert not {"SERRY_SECRET", "SERRY_SECRET_FILE"} & env.keys()
            continue
        source = env["SERRY_SECRET"]["secretKeyRef"]
        assert source["key"] == "secret"
        assert secret_files(pod, {source["name"]: KEYS}.get) == {env["SERRY_SECRET_FILE"]: KEYS["secret"]}
        (volume,) = (volume for volume in pod["spec"]["volumes"] if "secret" in volume)
        assert volume["secret"]["defaultMode"] == 0o444 and "subPath" not in json.dumps(pod)
        paths = [pathlib.PurePath(mount["mountPath"]) for mount in container(pod)["volumeMounts"]]
        assert sum(a.is_relative_to(b) for a in paths for b in paths) == len(paths), "a mount lies within another"


def test_a_users_own_secret_keeps_its_meaning():
    def with_file(values):
        found = pods(render(values))
        own = {role for role, pod in found.items() if variables(pod).get("SERRY_SECRET") == "mine"}
        files = {role for role, pod in found.items() if "SERRY_SECRET_FILE" in variables(pod)}
        assert own == found.keys() - files - {"proxy"}
        return files

    mine = {"env": [{"name": "SERRY_SECRET", "value": "mine"}]}
    assert with_file({"engine": mine} | SHAPES["multi-node"]) == {"master", "store"}
    assert with_file({"decode": mine, "store": mine}) == {"master", "prefill"}
    assert not with_file({"engine": mine} | SHAPES["fault-tolerant"])
    master = pods(render({"master": {"env": [{"name": "SERRY_SECRET_FILE", "value": "/vault/secret"}]}}))["master"]
    assert variables(master)["SERRY_SECRET_FILE"] == "/vault/secret"
    assert "reserved" in refusal({"store": {"volumes": [{"name": "serry-chart-secret"}]}})
    assert "reserved" in refusal({"engine": {"volumeMounts": [{"name": "a", "mountPath": "/serry-chart-secret/a"}]}})


@shapes
def test_one_value_encrypts_all_roles(shape):
    assert "SERRY_ENCRYPT" not in json.dumps(render(shape))
    deployment = render(shape | {"encrypt": True})
    assert all(variables(pod).get("SERRY_ENCRYPT") == (None if role == "proxy" else "on") for role, pod in pods(deployment).items())
    (secret,) = of_kind(deployment, "Secret")
    assert len(secret["data"]["secret"]) * 3 // 4 >= 32 + 2  # base64, with its padding


def settings(mark, user):
    return {
        "podLabels": {"owner": mark, "cost-center": 12000000, "spot": True, "answer": "no"},
        "env": [{"name": "OWNER", "value": mark}],
        "volumes": [{"name": "extra", "configMap": {"name": mark}}],
        "volumeMounts": [{"name": "extra", "mountPath": "/extra", "subPath": mark}],
        "securityContext": {"runAsUser": user},
    }


@pytest.mark.parametrize("shape", ["pairs", "multi-node", "fault-tolerant"])
def test_all_roles_take_the_same_settings(shape):
    """Those of engine reach only the engines, and give way to a role's."""
    users = {role: 1000680000 + i for i, role in enumerate(ROLES)}
    values = {role: settings(role, users[role]) | SHAPES[shape].get(role, {}) for role in ROLES} | {"engine": settings("engine", 1)}
    values["engine"]["podLabels"]["engine"] = "vllm"
    values["engine"]["env"].append({"name": "ENGINE", "value": "vllm"})
    values["engine"]["securityContext"]["runAsGroup"] = 2
    deployment = render(values)
    for role, pod in pods(deployment).items():
        validate("Pod", **pod)
        key, engine = role.removesuffix("-worker").replace("moe", "faultTolerant"), role not in ("proxy", "master", "store")
        security, env = container(pod)["securityContext"], variables(pod)
        assert matches({"owner": key, "cost-center": "12000000", "spot": "true", "answer": "no"}, pod) and env["OWNER"] == key
        assert [v for v in pod["spec"]["volumes"] if v["name"] == "extra"] == values[key]["volumes"]
        assert [m for m in container(pod)["volumeMounts"] if m["name"] == "extra"] == values[key]["volumeMounts"]
        assert security["runAsUser"] == users[key] and security["runAsNonRoot"] and not security["allowPrivilegeEscalation"]
        assert ["engine" in pod["metadata"]["labels"], "ENGINE" in env, "runAsGroup" in security] == [engine] * 3
        assert pod["spec"].get("securityContext", {}).get("fsGroup") == (users[key] if role in ("master", "store") else None)
    for workload in of_kind(deployment, "Deployment", "StatefulSet"):
        assert selects(workload["spec"]["selector"], workload["spec"]["template"])
        assert "owner" not in workload["spec"]["selector"]["matchLabels"]


def test_the_handover_gets_the_ranks_labels_and_user_but_no_privileges():
    def handover(security):
        ranks = ON | {"podLabels": {"owner": "us", "sidecar.istio.io/inject": True}, "securityContext": security}
        (job,) = of_kind(render({"faultTolerant": ranks}), "Job")
        labels, found = job["spec"]["template"]["metadata"]["labels"], container(job["spec"]["template"])["securityContext"]
        assert labels["owner"] == "us" and "sidecar.istio.io/inject" not in labels and "privileged" not in found
        return found["runAsUser"]

    assert handover({"runAsUser": 1000, "privileged": True}) == 1000
    assert handover({"runAsUser": 0}) == 65532


def test_labels_cannot_break_the_selectors():
    for role, label in zip([*ROLES, "engine"], ["name", "instance", "component"] * 3, strict=False):
        values = {role: {"podLabels": {f"app.kubernetes.io/{label}": "mine"}} | (ON if role == "faultTolerant" else {})}
        assert f"app.kubernetes.io/{label}" in refusal(values)
    assert "serry-group" in refusal({"faultTolerant": ON | {"podLabels": {"serry-group": "mine"}}})
    assert "podLabels" in refusal({"master": {"podLabels": {"owner": "two words"}}})
    assert "runAsuser" in refusal({"store": {"securityContext": {"runAsuser": 1}}})


@shapes
def test_the_cluster_can_assign_the_user(shape):
    deployment = render(shape | {"assignedUser": True})
    for pod in [*pods(deployment).values(), *(job["spec"]["template"] for job in of_kind(deployment, "Job"))]:
        assert container(pod)["securityContext"]["runAsNonRoot"]
        assert "runAsUser" not in container(pod)["securityContext"] and "securityContext" not in pod["spec"]
        if container(pod)["command"][0] in ("vllm", "serry-vllm"):
            assert variables(pod)["HOME"] == "/tmp"


@pytest.fixture(scope="module")
def reused(tmp_path_factory):
    """The chart as helm upgrade --reuse-values sees it: the defaults are those of the installed release."""
    chart = shutil.copytree(CHART, tmp_path_factory.mktemp("reused") / "serry")
    shutil.copy(pathlib.Path(__file__).with_name("earlier-values.yaml"), chart / "values.yaml")
    return chart


@shapes
def test_an_earlier_releases_values(reused, shape):
    def without_secrets(deployment):
        return [o for o in deployment if o["kind"] != "Secret"]

    for more in {}, {"networkPolicy": ON, "encrypt": True, "monitoring": {"serviceMonitor": True, "alerts": True}}:
        kept = {"drainSeconds": 300}  # the earlier defaults, which Helm hands over like values that the user has set
        kept["networkPolicy"] = (shape | more).get("networkPolicy", {"enabled": False})
        assert without_secrets(render(shape | more, chart=reused)) == without_secrets(render(shape | more | kept))
        assert notes(shape | more, chart=reused) == notes(shape | more | kept)
