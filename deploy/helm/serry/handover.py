"""handover.py SERVICE GROUP SELECTOR SECONDS: deletes the older groups of fault-tolerant ranks once the StatefulSet GROUP is ready.

The chart runs this as a Job after each change of the ranks' settings. It waits for SECONDS, and Kubernetes then starts it again.
With 0 it does not wait. It uses only the standard library, because it runs in the engine's image.
"""

import json
import os
import ssl
import sys
import time
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
API = {"services": "api/v1", "statefulsets": "apis/apps/v1"}


def call(method: str, kind: str, rest: str, patch: object = None) -> Any:
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    server = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    url = f"https://{server}/{API[kind]}/namespaces/{(ACCOUNT / 'namespace').read_text()}/{kind}{rest}"
    headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/merge-patch+json"}
    request = urllib.request.Request(url, json.dumps(patch).encode() if patch else None, headers, method=method)
    tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"))
    with urllib.request.build_opener(urllib.request.ProxyHandler({}), tls).open(request, timeout=30) as answer:
        return json.load(answer)


def wait_until_ready(group: str, seconds: float) -> None:
    deadline, shown = time.monotonic() + seconds, ""
    while True:
        found = call("GET", "statefulsets", f"/{group}")
        ready, wanted = found["status"].get("readyReplicas", 0), found["spec"]["replicas"]
        if ready >= wanted:
            return
        if shown != (state := f"{ready} of {wanted} pods of {group} are ready"):
            print(shown := state, flush=True)
        if time.monotonic() > deadline:
            sys.exit(f"{state} after {seconds:g} s, so older groups stay. If its pods have no room, set faultTolerant.maxSurge=0.")
        time.sleep(2)


def keep(group: str, service: str) -> None:
    """Stops the next upgrade or rollback from deleting the group at once. It still ends with the Service, which Helm deletes."""
    uid = call("GET", "services", f"/{service}")["metadata"]["uid"]
    owner = {"apiVersion": "v1", "kind": "Service", "name": service, "uid": uid}
    metadata = {"annotations": {"helm.sh/resource-policy": "keep"}, "ownerReferences": [owner]}
    call("PATCH", "statefulsets", f"/{group}", {"metadata": metadata})


def main(service: str, group: str, selector: str, seconds: str) -> None:
    if float(seconds):
        wait_until_ready(group, float(seconds))
    keep(group, service)
    for item in call("GET", "statefulsets", "?" + urllib.parse.urlencode({"labelSelector": selector}))["items"]:
        if (name := item["metadata"]["name"]) != group:
            call("DELETE", "statefulsets", f"/{name}")
            print(f"{group} has replaced {name}", flush=True)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except OSError as error:
        sys.exit(f"a request to the Kubernetes API failed: {error}")
