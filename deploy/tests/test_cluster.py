"""The chart on a real Kubernetes control plane: etcd, the API server and the controller manager.

There is no kubelet. The test sets the pods' status, answers for the engines, and starts the proxy as its pod describes it. It runs
this file again in namespaces of its own, where pods have loopback addresses and volumes are mounted below /run.
"""

import base64
import contextlib
import http.client
import http.server
import json
import os
import pathlib
import secrets
import signal
import ssl
import subprocess
import sys
import threading
import time

import pytest
from manifests import CHART, VALUES, built, container, secret_files
from test_commands import SERRY

UNSHARE = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
ACCOUNT = pathlib.Path("/run/secrets/kubernetes.io/serviceaccount")
CLIENT_KEY, ENGINE_KEY = "client-key", "engine-key"


@pytest.mark.long
def test_a_real_control_plane(tmp_path):
    folders = [built("kubernetes/bin/kube-apiserver", "kubernetes.sh").parent, built("helm/bin/helm", "helm.sh").parent]
    if subprocess.run([*UNSHARE, "true"]).returncode != 0:
        (pytest.fail if os.environ.get("STRICT") == "1" else pytest.skip)("this host does not allow user namespaces")
    env = {
        "PATH": os.pathsep.join([*map(str, folders), os.environ["PATH"], "/usr/sbin", "/sbin"]),
        "PYTHONPATH": os.pathsep.join(sys.path),
        "HOME": str(tmp_path),
        "KUBECONFIG": str(tmp_path / "config"),
    }
    done = subprocess.run([*UNSHARE, sys.executable, "-Bu", __file__], cwd=tmp_path, env=env, timeout=900)
    assert done.returncode == 0, f"the servers' logs are in {tmp_path}"


def run(command, stdin=None):
    done = subprocess.run(command.split(), input=stdin, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and "Warning" not in done.stderr, f"{command}: {done.stderr}"
    return done.stdout


def start(name, command, env=None):
    """Starts a server, which ends with the namespace."""
    with open(f"{name}.log", "w") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, env=env)


def wait(what, condition):
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.5)
    print("ok:", what)


def get(what):
    return json.loads(run(f"kubectl get {what} -o json"))


def pods(role):
    return get(f"pods -l app.kubernetes.io/component={role}")["items"]


def helm(command, values):
    return run(f"helm {command} chart -n llm --values -", json.dumps(values))


def start_control_plane():
    """Returns the API server's process."""
    token, etcd, address = secrets.token_hex(16), "http://127.0.0.1:2379", "https://127.0.0.1:6443"
    run("openssl genrsa -out accounts.key 2048")
    pathlib.Path("tokens").write_text(f"{token},admin,admin,system:masters\n")
    config = {
        "current-context": "c",
        "clusters": [{"name": "c", "cluster": {"server": address, "certificate-authority": "apiserver.crt"}}],
        "users": [{"name": "c", "user": {"token": token}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c", "namespace": "llm"}}],
    }
    pathlib.Path("config").touch(0o600)
    pathlib.Path("config").write_text(json.dumps({"apiVersion": "v1", "kind": "Config"} | config))
    etcd_flags = f"--unsafe-no-fsync --listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls=http://127.0.0.1:2380"
    start("etcd", ["etcd", *etcd_flags.split()])
    api_flags = f"""--etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
        --cert-dir=. --token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24
        --service-account-issuer={address} --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""
    api = start("api", ["kube-apiserver", *api_flags.split()])
    wait("the API server is ready", lambda: subprocess.run(["kubectl", "get", "--raw", "/readyz"], capture_output=True).returncode == 0)
    controllers = "--controllers=deployment,replicaset,statefulset,serviceaccount,disruption"
    start("controllers", ["kube-controller-manager", "--kubeconfig=config", "--secure-port=0", "--leader-elect=false", controllers])
    run("kubectl create namespace llm")
    return api


class Engine(http.server.BaseHTTPRequestHandler):
    prompted = set()  # the addresses that have seen a client's prompt

    def do_GET(self):
        if b'"Hi"' in self.rfile.read(int(self.headers.get("Content-Length", 0))):
            self.prompted.add(self.server.server_address[0])
        allowed = not self.path.startswith("/v1") or self.headers["Authorization"] == f"Bearer {ENGINE_KEY}"
        self.send_response(200 if allowed else 401)
        self.end_headers()
        self.wfile.write(b'{"0": {"engine_id": "e"}}' if self.path == "/query" else b'{"choices": [], "tokens": [1]}')

    do_POST = do_GET

    def log_message(self, *_):
        pass


def set_status(pod, ip, ports=(), ready=True):
    for port in ports:
        threading.Thread(target=http.server.ThreadingHTTPServer((ip, port), Engine).serve_forever, daemon=True).start()
    status = {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "conditions": [{"type": "Ready", "status": str(ready)}]}
    run(f"kubectl patch pod {pod} --subresource=status --type=merge --patch-file=/dev/stdin", json.dumps({"status": status}))


def secret(name):
    return {key: base64.b64decode(value).decode() for key, value in get(f"secret {name}")["data"].items()}


class Proxy:
    """Does a kubelet's work for a pod of the proxy: its service account, its volumes, its variables and its command."""

    def __init__(self, pod):
        spec, self.account = container(pod), pod["spec"]["serviceAccountName"]
        ACCOUNT.mkdir(parents=True)
        (ACCOUNT / "ca.crt").write_text(pathlib.Path("apiserver.crt").read_text())
        (ACCOUNT / "namespace").write_text("llm")
        self.renew_token()
        for path, text in secret_files(pod, secret).items():
            assert (file := pathlib.Path(path)).is_relative_to("/run")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        self.env = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "6443"}
        for variable in spec["env"]:
            source = variable.get("valueFrom", {}).get("secretKeyRef")
            self.env[variable["name"]] = secret(source["name"])[source["key"]] if source else variable["value"]
        self.probes = [spec[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")]
        start("proxy", [SERRY, *spec["command"][1:], *spec["args"]], self.env)

    def renew_token(self):
        (ACCOUNT / "token").write_text(run(f"kubectl create token {self.account}"))

    def call(self, path, key=None, body=None):
        connection = http.client.HTTPSConnection("127.0.0.1", 8000, timeout=60, context=ssl.create_default_context(cafile="tls.crt"))
        with contextlib.closing(connection), contextlib.suppress(ConnectionRefusedError):
            connection.request("POST" if body else "GET", path, body, {"Authorization": f"Bearer {key}"} if key else {})
            answer = connection.getresponse()
            return answer.status, answer.read()
        return 0, b"[]"

    def complete(self, key=CLIENT_KEY):
        return self.call("/v1/completions", key, b'{"model": "m", "prompt": "Hi"}')[0]

    def instances(self):
        return json.loads(self.call("/instances", self.env["SERRY_ADMIN_TOKEN"])[1])

    def unready(self):
        return [i["url"] for i in self.instances() if i.get("unready")]

    def wait_for(self, what, *instances):
        def ready():
            return {i["url"] for i in self.instances() if i["ready"]}

        wait(what, lambda: ready() == {f"http://{instance}" for instance in instances})


def check_the_server_accepts_all_values():
    need_operators = ("ServiceMonitor", "PrometheusRule", "LeaderWorkerSet")
    for values in VALUES.values():
        documents = helm("template llm", values).split("\n---\n")
        known = [d for d in documents if not any(f"kind: {kind}" in d for kind in need_operators)]
        run("kubectl apply --server-side --dry-run=server --validate=strict -f -", "\n---\n".join(known))
    print("ok: all sets of values pass strict validation")


def install(values):
    subject = "-subj /CN=proxy -addext subjectAltName=IP:127.0.0.1"
    run(f"openssl req -x509 -newkey rsa:2048 -nodes {subject} -keyout tls.key -out tls.crt")
    run("kubectl create secret tls certificate --cert=tls.crt --key=tls.key")
    run(f"kubectl create secret generic clients --from-literal=api-keys={CLIENT_KEY}")
    run(f"kubectl create secret generic engines --from-literal=api-key={ENGINE_KEY}")
    helm("install llm", values)
    wait("the controllers create 8 pods", lambda: len(get("pods")["items"]) == 8)
    assert len(get("networkpolicies")["items"]) == 5


def check_discovery(api):
    proxy = Proxy(pods("proxy")[0])
    (a, b), (d,) = ([pod["metadata"]["name"] for pod in pods(role)] for role in ("prefill", "decode"))
    set_status(a, "127.0.1.1", (8010, 8998))
    set_status(b, "127.0.1.2", (8010, 8998))
    set_status(d, "127.0.1.3", (8020,))
    first, second, decoder = "127.0.1.1:8010", "127.0.1.2:8010", "127.0.1.3:8020"
    proxy.wait_for("the proxy finds the pods with the chart's Role", first, second, decoder)
    assert all(probe["scheme"] == "HTTPS" and proxy.call(probe["path"])[0] == 200 for probe in proxy.probes)
    assert [proxy.complete(key) for key in (CLIENT_KEY, ENGINE_KEY, None)] == [200, 401, 401]

    set_status(b, "127.0.1.2", ready=False)
    wait("a pod that is not ready stays listed", lambda: proxy.unready() == [f"http://{second}"])
    Engine.prompted.clear()
    assert [proxy.complete() for _ in range(10)] == [200] * 10
    assert Engine.prompted == {"127.0.1.1", "127.0.1.3"}, f"requests went to {Engine.prompted}"
    set_status(b, "127.0.1.2")
    wait("it is ready again", lambda: not proxy.unready())
    proxy.wait_for("it returns", first, second, decoder)
    run(f"kubectl label pod {b} --overwrite app.kubernetes.io/component=quarantine")
    proxy.wait_for("a relabelled pod is left out", first, decoder)

    api.send_signal(signal.SIGSTOP)
    wait("the proxy notices that the API server hangs", lambda: "deadline exceeded" in pathlib.Path("proxy.log").read_text())
    assert proxy.complete() == 200
    api.send_signal(signal.SIGCONT)

    run(f"kubectl delete serviceaccount {proxy.account}")
    wait("the old token expires", lambda: "401 Unauthorized" in pathlib.Path("proxy.log").read_text())
    run(f"kubectl create serviceaccount {proxy.account}")
    proxy.renew_token()
    run(f'kubectl patch pod {a} -p {{"metadata":{{"finalizers":["serry.test/hold"]}}}}')
    run(f"kubectl delete pod {a} --wait=false")
    proxy.wait_for("with the new token, a pod that is being deleted is left out", decoder)

    labels = {f"app.kubernetes.io/{key}": value for key, value in [("name", "serry"), ("instance", "llm"), ("component", "decode")]}
    sidecar = {"name": "mesh", "image": "mesh", "ports": [{"name": "http-envoy-prom", "containerPort": 15090}]}
    engine = {"name": "vllm", "image": "vllm", "ports": [{"name": "container-port", "containerPort": 8020}]}
    meshed = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "meshed", "labels": labels}}
    run("kubectl apply -f -", json.dumps(meshed | {"spec": {"containers": [sidecar, engine]}}))
    set_status("meshed", "127.0.1.4", (8020,))
    proxy.wait_for("an engine behind a sidecar is found", decoder, "127.0.1.4:8020")
    run("kubectl delete pod meshed")
    run(f'kubectl patch pod {a} -p {{"metadata":{{"finalizers":null}}}}')


def check_disruption_budget():
    names = [pod["metadata"]["name"] for pod in pods("proxy")]
    for i, name in enumerate(names):
        set_status(name, f"127.0.2.{i + 1}")

    def evict(name):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
        return run(f"kubectl create --raw /api/v1/namespaces/llm/pods/{name}/eviction -f -", eviction)

    wait("the budget allows one disruption", lambda: get("pdb serry-llm-proxy")["status"]["disruptionsAllowed"] == 1)
    evict(names[0])
    with pytest.raises(AssertionError, match="disruption budget"):
        evict(names[1])


def check_upgrades(values):
    def images(role):
        return sorted(container(pod)["image"] for pod in pods(role))

    wait("the prefillers are replaced", lambda: len(pods("prefill")) == 2)
    for i, pod in enumerate(pods("prefill")):
        set_status(pod["metadata"]["name"], f"127.0.3.{i + 1}")
    wait("they are available", lambda: get("deployment serry-llm-prefill")["status"].get("availableReplicas") == 2)
    rotating = f"{secret('serry-llm-keys')['secret']}\n{secrets.token_hex(32)}"
    run("kubectl patch secret serry-llm-keys --patch-file=/dev/stdin", json.dumps({"stringData": {"secret": rotating}}))
    keys, old = secret("serry-llm-keys"), images("prefill")[0]
    helm("upgrade llm", values | {"engine": values["engine"] | {"image": "new"}})
    wait("an upgrade stops an old prefiller first, so it needs no spare GPU", lambda: images("prefill") == ["new", old])
    wait("with maxSurge it keeps the old decoder", lambda: images("decode") == ["new", old])
    assert get("deployment serry-llm-prefill")["spec"]["progressDeadlineSeconds"] > 1800 + 360

    helm("upgrade llm", {"faultTolerant": {"enabled": True, "nodes": 3}})
    wait("the fault-tolerant pods start together", lambda: len(pods("moe")) == 3)
    assert {pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"] for pod in pods("moe")} == {"0", "1", "2"}
    first = pods("moe")[0]
    assert first["spec"]["hostname"] == first["metadata"]["labels"]["serry-group"] + "-0"
    assert f"--rdzv=$(GROUP)-0.{first['spec']['subdomain']}:29500" in container(first)["args"]
    assert get(f"service {first['spec']['subdomain']}")["spec"]["publishNotReadyAddresses"]
    assert secret("serry-llm-keys") == keys and list(secret_files(first, secret).values()) == [rotating]
    print("ok: upgrades keep a Secret that is being rotated")


def main():
    run("ip link set lo up")
    run("mount -t tmpfs none /run")
    pathlib.Path("chart").symlink_to(CHART)
    api = start_control_plane()
    check_the_server_accepts_all_values()
    values = VALUES["secure"] | {"monitoring": {}}
    install(values)
    check_discovery(api)
    check_disruption_budget()
    check_upgrades(values)


if __name__ == "__main__":
    main()
