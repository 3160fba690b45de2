"""The containers' command lines work on this host. Only addresses, ports and mounted paths are replaced."""

import contextlib
import http.server
import importlib.util
import json
import os
import pathlib
import re
import ssl
import subprocess
import sys
import threading
import time
import urllib.parse
import urllib.request

import pytest
from installs import PRIVATE
from loopback import free_port
from manifests import CHART, NAMES, built, container, matches, of_kind, pods, ports, render, secret_files, variables
from serry_vllm._watch import World

SERRY = pathlib.Path(importlib.util.find_spec("serry").origin).with_name("serry")
KEYS = {"secret": "a-secret-that-is-long-enough-for-encryption", "admin-token": "a-token"}
EXPIRY = "serry_certificate_expiry_timestamp_seconds"


def fetch(url, body=None, tls=None):
    """Returns the body of a successful answer, or None."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    with contextlib.suppress(OSError), opener.open(url, body, timeout=30) as answer:
        return answer.read().decode()
    return None


class Cluster(http.server.ThreadingHTTPServer):
    """The Kubernetes API with a deployment's pods, and the engines of those pods."""

    def __init__(self, templates):
        super().__init__(("127.0.0.1", 0), Handler)
        self.templates, self.transfers = templates, []

    def listing(self, selector):
        wanted = dict(term.split("=") for term in selector.split(","))
        status = {"podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]}
        served = [[name for name in ports(pod) if not name.startswith("kv-")] for pod in self.templates if matches(wanted, pod)]
        specs = [{"containers": [{"ports": [{"name": name, "containerPort": self.server_port} for name in names]}]} for names in served]
        return {"kind": "PodList", "items": [{"spec": spec, "status": status} for spec in specs]}


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        selector = urllib.parse.parse_qs(urllib.parse.urlparse(self.path).query).get("labelSelector")
        self.answer(self.server.listing(selector[0]) if selector else {"0": {"engine_id": "e"}})

    def do_POST(self):
        self.server.transfers.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))).get("kv_transfer_params"))
        self.answer({"choices": []})

    def answer(self, value):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *_):
        pass


class Host(contextlib.ExitStack):
    """Runs the containers of one deployment that have serry's image. Each has a folder that stands for its root."""

    def __init__(self, name, folder, certificate=None):
        """certificate has the files of the Secret of that name. All other Secrets have KEYS."""
        super().__init__()
        self.folder, self.processes, self.certificate = folder, {}, certificate
        self.tls = certificate and ssl.create_default_context(cadata=certificate["tls.crt"])
        self.pods = {role: pod for role, pod in pods(name).items() if container(pod)["command"][0] == "serry"}
        self.ports = {str(port): free_port() for pod in self.pods.values() for port in ports(pod).values()}
        self.services = [o["metadata"]["name"] for o in of_kind(name, "Service")]
        for group in of_kind(name, "RoleBasedGroup"):
            self.services += [f"s-{group['metadata']['name']}-{role['name']}" for role in group["spec"]["roles"]]
        self.cluster = self.enter_context(Cluster(list(pods(name).values())))
        threading.Thread(target=self.cluster.serve_forever, daemon=True).start()
        self.callback(self.cluster.shutdown)

    def local(self, argument, spec):
        if argument.startswith("--router="):
            assert urllib.parse.urlparse(argument.partition("=")[2]).hostname in ["theirs", *self.services]
            return f"--router=http://127.0.0.1:{self.cluster.server_port}"
        for host in ["0.0.0.0", "$(POD_IP)", *self.services]:
            argument = re.sub(rf"={re.escape(host)}(?=:|$)", "=127.0.0.1", argument)
        assert not re.search(r"^--master=(?!127)|0\.0\.0\.0", argument), "the master is not one of the Services"
        for mount in spec.get("volumeMounts", []):
            argument = re.sub(rf"(^|=)(?={re.escape(mount['mountPath'])}(/|$))", rf"\g<1>{self.folder / spec['name']}", argument)
        return re.sub(r"(?:(?<=:)|(?<=port=))\d+$", lambda port: str(self.ports[port[0]]), argument)

    def value(self, source, spec):
        if isinstance(source, str):
            return self.local(source, spec)
        return KEYS[source["secretKeyRef"]["key"]] if "secretKeyRef" in source else "127.0.0.1"

    def start(self, role):
        spec = container(self.pods[role])
        command = [SERRY, *spec["command"][1:], *(self.local(argument, spec) for argument in spec["args"])]
        if role == "proxy":
            command.append(f"--kube-api=http://127.0.0.1:{self.cluster.server_port}")
        for path, text in secret_files(self.pods[role], lambda name: self.certificate if name == "certificate" else KEYS).items():
            (file := self.folder / role / path.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        env = {name: self.value(source, spec) for name, source in variables(self.pods[role]).items()}
        process = self.processes[role] = self.enter_context(subprocess.Popen(command, env=env, cwd=self.folder))
        self.callback(process.kill)
        deadline = time.monotonic() + 60
        for kind in ("startup", "liveness", "readiness"):
            while fetch(self.url(role, spec[f"{kind}Probe"]["httpGet"]["path"]), tls=self.tls) is None:
                assert process.poll() is None and time.monotonic() < deadline, command
                time.sleep(0.05)

    def url(self, role, path):
        scheme = container(self.pods[role])["livenessProbe"]["httpGet"].get("scheme", "HTTP").lower()
        return f"{scheme}://127.0.0.1:{self.ports[str(ports(self.pods[role])['http'])]}{path}"


# test_cluster.py runs the proxy of "secure", which needs Secrets. The containers of "multi-node" are those of "default".
# test_pods.py runs that of "selector".
@pytest.mark.parametrize("name", [name for name in NAMES if name not in ("secure", "multi-node", "selector")])
def test_our_containers(name, tmp_path):
    with Host(name, tmp_path) as host:
        roles = [role for role in ("master", "store", "proxy") if role in host.pods]
        for role in roles:
            host.start(role)
        if "proxy" in roles:
            assert fetch(host.url("proxy", "/v1/completions"), b'{"prompt": "a"}')
            pairs = name not in ("fault-tolerant", "router", "sglang.yaml")
            assert any(transfer and transfer["do_remote_prefill"] for transfer in host.cluster.transfers) == pairs
        metrics = "".join(fetch(host.url(role, "/metrics")) for role in roles)
        if "store" in roles:
            assert ('tier="disk"' in "".join(re.findall(r"(?m)^serry_store_capacity_bytes.*", metrics))) == (name == "everything")
            assert re.search(r"^serry_store_capacity_bytes\S* 1.7179869184e\+10$", metrics, re.M)
        if len(roles) == 3:
            check_dashboard(metrics)
        for role in reversed(roles):
            host.processes[role].terminate()
            assert host.processes[role].wait(60) == 0


def test_servers_with_a_certificate_export_its_expiry(tmp_path):
    """The master and the store get the certificate through their volumes."""
    subject = "-subj /CN=serry -addext subjectAltName=IP:127.0.0.1"
    command = f"openssl req -x509 -newkey rsa:2048 -nodes -days 2 {subject} -keyout tls.key -out tls.crt"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True, timeout=120)
    expiry = time.time() + 2 * 86400
    settings = {
        "volumes": [{"name": "tls", "secret": {"secretName": "certificate"}}],
        "volumeMounts": [{"name": "tls", "mountPath": "/tls"}],
        "args": ["--tls-cert=/tls/tls.crt", "--tls-key=/tls/tls.key", "--tls-ca=/tls/tls.crt"],
    }
    deployment = render({"proxy": {"tlsSecret": "certificate"}, "master": settings, "store": settings | {"memoryGiB": 1}})
    with Host(deployment, tmp_path, {name: (tmp_path / name).read_text() for name in ("tls.crt", "tls.key")}) as host:
        for role in "master", "store", "proxy":
            host.start(role)
        for role in host.processes:
            found = re.findall(rf"(?m)^{EXPIRY} (\S+)$", fetch(host.url(role, "/metrics"), tls=host.tls))
            assert list(map(float, found)) == [pytest.approx(expiry, abs=120)], role


def check_dashboard(metrics):
    """Every metric that a panel shows or an alert watches exists, with the labels that it is grouped by."""
    metrics += World(1, 1, 1).metrics()
    panels = json.loads((CHART / "dashboards/serving.json").read_text())["panels"]
    alerts = of_kind("everything", "PrometheusRule")[0]["spec"]["groups"][0]["rules"]
    for query in (rule["expr"] for rule in [*alerts, *(target for panel in panels for target in panel["targets"])]):
        for grouping, metric in re.findall(r"(?:by \(([^)]*)\)[^{]*?)?(serry_\w+)", query):
            if metric.startswith("serry_store_disk_") and not re.search(r'^serry_store_capacity_bytes.*tier="disk"', metrics, re.M):
                continue  # each disk has a series
            if metric == EXPIRY:
                assert EXPIRY not in metrics  # these servers have no certificate; the test above has some that do
                continue
            sample = re.search(rf"^{metric}\b.*", metrics, re.M)
            labels = set(re.findall(r"\w+", grouping)) - {"namespace", "job"}  # Prometheus adds these
            assert sample and all(f'{label}="' in sample[0] for label in labels), query


PARSERS = {
    "vllm": """
from vllm.entrypoints.cli.serve import make_arg_parser
from vllm.utils.argparse_utils import FlexibleArgumentParser
args = make_arg_parser(FlexibleArgumentParser()).parse_args(arguments)
assert args.kv_transfer_config.kv_role and args.shutdown_timeout""",
    "serry-vllm": """
from serry_vllm._command import parse
flags, rest = parse(["serve", *arguments])
assert (flags.nnodes, flags.node_rank, flags.ranks, len(rest)) == (3, 1, 2, 1)""",
    "sglang.launch_server": """
import argparse
from sglang.srt.server_args import ServerArgs
ServerArgs.add_cli_args(parser := argparse.ArgumentParser())
assert parser.parse_args(arguments).disaggregation_mode in ("prefill", "decode")""",
    "smg.launch_router": """
from smg.launch_router import parse_router_args
assert parse_router_args(arguments).prefill_selector == {"app": "serry-sglang", "role": "prefill"}""",
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "role"),
    [(name, role) for name in ("default", "vllm.yaml", "sglang.yaml") for role in ("prefill", "decode")]
    + [("sglang.yaml", "router"), ("everything", "decode"), ("multi-node", "prefill-worker"), ("fault-tolerant", "moe")],
)
def test_the_engines_accept_their_arguments(name, role):
    spec, env = container(pods(name)[role]), os.environ | PRIVATE | {"HF_HUB_OFFLINE": "1"}
    (program,) = PARSERS.keys() & set(spec["command"])
    python = built("routers/bin/python", "routers.sh") if role == "router" else built("vllm/bin/python", "vllm.sh")
    if program == "sglang.launch_server":
        env["PYTHONPATH"] = str(built("kv-consumers", "kv-consumers.sh"))
    if program == "serry-vllm":
        python = sys.executable
    arguments = [re.sub(r"\$\(\w+_INDEX\)", "1", argument) for argument in spec["args"]]
    subprocess.run([python, "-c", f"arguments = {arguments!r}{PARSERS[program]}"], env=env, check=True, timeout=600)
