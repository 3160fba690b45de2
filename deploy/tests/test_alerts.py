"""promtool evaluates the chart's alerts on scrapes of real servers, from before and after a failure."""

import json
import os
import pathlib
import re
import resource
import shutil
import signal
import subprocess

import pytest
from installs import package
from instances import PORTS, until
from manifests import ROOT, built, of_kind, render
from routers import Stack, Stream, get, kill_busiest, serry

pytestmark = pytest.mark.long

SERRY = package("serry") / "serry/serry"


def rules():
    return of_kind("everything", "PrometheusRule")[0]["spec"]


def firing(folder, series, minute, interval="1m"):
    """Returns the alerts that fire at some minute. The series have a value, and the rules are evaluated, at each interval."""
    query = {"expr": 'ALERTS{alertstate="firing"}', "eval_time": f"{minute}m", "exp_samples": []}
    test = {"interval": interval, "input_series": series, "promql_expr_test": [query]}
    (folder / "rules.json").write_text(json.dumps(rules()))
    (folder / "tests.json").write_text(json.dumps({"rule_files": ["rules.json"], "evaluation_interval": interval, "tests": [test]}))
    command = [built("promtool/promtool", "promtool.sh"), "test", "rules", "tests.json"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120)
    names = set(re.findall(r'alertname="Serry(\w+)"', done.stdout + done.stderr))
    assert names or done.returncode == 0, done
    return names


class Watch:
    """Scrapes the server of one role, whose series vanish with it. The other roles stay up."""

    def __init__(self, folder, role, url):
        self._folder, self._role, self._url = folder, role, url
        self._before = self._scrape()
        assert not self.alerts()

    def _scrape(self, release="demo"):
        def job(role):
            return f'namespace="team",job="serry-demo-{role}"'

        found = re.findall(r"(?m)^(serry_\w+)(?:\{(.*)\})? (\S+)$", get(f"{self._url}/metrics") or "")
        series = {f"{name}{{{job(self._role)},{labels}}}": float(value) for name, labels, value in found}
        series = {name.replace("-demo-", f"-{release}-"): value for name, value in series.items()}
        return series | {f"up{{{job(role)}}}": 1 for role in ("proxy", "master") if found or role != self._role}

    def alerts(self, sign="", minutes=25, release="demo"):
        """Waits for a sign in the metrics. Returns what fires if that state lasts, and counters grow as they have."""
        until(lambda: re.search(sign, get(f"{self._url}/metrics") or ""), lambda: sign, 120)
        before, after, series = self._before, self._scrape(release), []
        for name in before | after:
            values = [before.get(name, "_")] * 10 + ["stale"] * (name not in after)
            if name in after:
                growth = max(after[name] - before.get(name, 0), 0) if "_total{" in name else 0
                values += [after[name] + minute * growth for minute in range(minutes + 1)]
            series.append({"series": name, "values": " ".join(map(str, values))})
        return firing(self._folder, series, 10 + minutes)


@pytest.fixture
def stack(tmp_path):
    with Stack(tmp_path) as made:
        yield made


def fleet(stack, count, *flags):
    """Returns engines, the file that stands for the list of their ready pods, a proxy, and its Watch."""
    engines, listed = [stack.engine() for _ in range(count)], stack.folder / "instances"
    listed.write_text("\n".join(engine.url for engine in engines))
    proxy = stack.proxy(f"--instance=file://{listed}", "--stall-timeout=5s", *flags)
    proxy.until(lambda: f'ready_instances{{role="plain"}} {count}' in get(f"{proxy.url}/metrics"))
    return engines, listed, proxy, Watch(stack.folder, "proxy", proxy.url)


def test_every_rule_has_a_failure():
    text = pathlib.Path(__file__).read_text()
    assert all(f'"{rule["alert"].removeprefix("Serry")}"' in text for rule in rules()["groups"][0]["rules"])
    assert "SerryStore" not in json.dumps(render({"store": {"enabled": False}, "monitoring": {"alerts": True}}))


def certificate_alerts(folder, hour, expiry, role="store", scraped=lambda hour: True, pod=lambda hour: "a", release="demo"):
    """Returns what fires at some hour. The functions take an hour, and give the expiry's hour, a scrape's success, and the pod's name.

    The series are made up, because they span weeks. test_commands.py checks that the servers export the gauge.
    """
    hours, series = [sample / 2 for sample in range(2 * hour + 1)], {}
    for other in "proxy", "master":
        series[f'up{{namespace="team",job="serry-demo-{other}",pod="other"}}'] = [1] * len(hours)
    for name in set(map(pod, hours)):
        labels = f'{{namespace="team",job="serry-{release}-{role}",pod="{name}"}}'
        series[f"up{labels}"] = [int(scraped(h)) if pod(h) == name else "_" for h in hours]
        values = [3600 * expiry(h) if pod(h) == name and scraped(h) else "_" for h in hours]
        series[f"serry_certificate_expiry_timestamp_seconds{labels}"] = values
    return firing(folder, [{"series": name, "values": " ".join(map(str, values))} for name, values in series.items()], 60 * hour, "30m")


@pytest.mark.parametrize("role", ["proxy", "master", "store"])
def test_a_certificate_is_not_renewed(tmp_path, role):
    def alerts(hour, **more):
        return certificate_alerts(tmp_path, hour, lambda _: 480, role, **more)

    assert not alerts(400)
    assert alerts(420) == alerts(420, pod=lambda hour: hour // 100) == {"CertificateExpiring"}
    assert alerts(482) == alerts(490, scraped=lambda hour: hour < 480) == {"CertificateExpired"}
    assert not alerts(482, release="other")


def test_renewed_certificates_cause_no_alert(tmp_path):
    assert not certificate_alerts(tmp_path, 490, lambda hour: 480 if hour < 485 else 960)
    assert not certificate_alerts(tmp_path, 490, lambda hour: 480 if hour < 485 else 960, pod=lambda hour: hour < 485)
    for life in 6, 24, 168, 360:  # in hours; each is renewed after two thirds of it
        period = life * 2 // 3
        last_hour = (480 // period + 1) * period - 1
        assert not certificate_alerts(tmp_path, last_hour, lambda hour, life=life, period=period: hour // period * period + life)


def test_the_engines_die_one_by_one(stack):
    engines, listed, proxy, watch = fleet(stack, 3)

    def kill():
        streams = kill_busiest(proxy.url, [engine for engine in engines if engine.process.poll() is None])
        for stream in streams:
            stream.join()

    kill()
    assert "400" in Stream(proxy.url, "/v1/completions", temperature=float("nan")).failure()
    assert not watch.alerts()
    kill()
    assert serry("drill", proxy.url, "--routes=chat,completions").returncode == 3  # on other routes, the mocks always fail it
    assert watch.alerts() == {"EngineUnprotected"} and not watch.alerts(minutes=10)
    kill()
    assert watch.alerts() == {"NoEngine", "StreamsLost", "RequestsFail"} and not watch.alerts(release="other")
    proxy.kill()
    assert watch.alerts() == {"ProxyDown"} and not watch.alerts(minutes=1)


def test_no_pod_is_ready(stack):
    _, listed, proxy, watch = fleet(stack, 2)
    listed.write_text("# none\n")
    proxy.until(lambda: "instance_ready" not in get(f"{proxy.url}/metrics"))
    assert watch.alerts() == {"NoEngine"}


def test_a_hang_and_a_dropped_record(stack):
    engines, _, proxy, watch = fleet(stack, 3, "--max-body=4KiB")
    Stream(proxy.url, tokens=5).result()
    get(f"{engines[0].url}/hang")
    assert watch.alerts(r"instance_hung\{.* 1") == {"EngineHung", "StreamsUnprotected"}


def test_failures_behind_a_router(stack):
    engine = stack.engine()
    bare = stack.proxy(f"--instance={engine.url}")  # it hides the plugin
    proxy = stack.proxy(f"--router={(router := stack.router('nginx', [bare])).url}")
    watch = Watch(stack.folder, "proxy", proxy.url)
    Stream(proxy.url, tokens=5).result()
    assert watch.alerts('no_plugin"} 1') == {"EngineUnprotected"}
    bare.kill()
    assert "502" in Stream(proxy.url).failure()
    assert "RequestsFail" in watch.alerts('status="502"')
    router.kill()
    assert "NoEngine" in watch.alerts(r"ready_instances\{.* 0")


class Pool:
    def __init__(self, stack):
        self.stack, self.port, self.state = stack, next(PORTS), stack.folder / "state"
        self.flags = ["store", "serve", f"--master=127.0.0.1:{self.port + 1}", "--listen=127.0.0.1", "--memory=8MiB"]
        self.master, self.owner = self.start_master(), self.start_owner()
        self.watch = Watch(stack.folder, "master", self.master.url)

    def start_master(self):
        addresses = f"--http=127.0.0.1:{self.port}", f"--listen=127.0.0.1:{self.port + 1}"
        return self.stack.start([SERRY, "master", *addresses, f"--dir={self.state}"], self.port)

    def start_owner(self, *flags):
        port = next(PORTS)
        return self.stack.start([SERRY, *self.flags, f"--metrics=127.0.0.1:{port}", *flags], port, "/healthz")

    def try_owner(self, program):
        self.stack.callback(self.stack.enter_context(subprocess.Popen([program, *self.flags])).kill)


def test_the_store_dies(stack):
    pool = Pool(stack)
    pool.owner.kill()
    assert pool.watch.alerts('segments{state="ok"} 0') == {"StoreEmpty"}
    pool.master.kill()
    assert pool.watch.alerts() == {"StoreMasterDown"}


def test_disks_fail(stack):
    pool = Pool(stack)
    pool.start_owner("--disk=/proc/self/fd/disk", "--disk-size=64MiB")
    assert pool.watch.alerts(r"disk_failing\{.* 1") == {"StoreDiskFailing"} and not pool.watch.alerts(minutes=2)
    resource.prlimit(pool.master.process.pid, resource.RLIMIT_FSIZE, (0, 0))
    pool.try_owner(SERRY)
    assert "StoreStateNotWritable" in pool.watch.alerts("state_writable 0\n")


def test_an_old_state_is_put_back(stack):
    pool = Pool(stack)
    backup = shutil.copytree(pool.state, stack.folder / "backup")
    for _ in range(3):
        pool.start_owner()
    pool.master.kill()
    shutil.rmtree(pool.state)
    backup.rename(pool.state)
    pool.start_master()
    assert "StoreStateStale" in pool.watch.alerts('role="stale"} 1')


def test_an_owner_of_another_release(stack):
    source, other = ROOT / "store/internal/protocol/protocol.go", stack.folder / "protocol.go"
    other.write_text(source.read_text().replace("const Version = ", "const Version = 100 + "))
    (overlay := stack.folder / "overlay").write_text(json.dumps({"Replace": {str(source): str(other)}}))
    command = ["go", "build", "-overlay", overlay, "-o", stack.folder, "./cmd/serry"]
    subprocess.run(command, cwd=ROOT, check=True, timeout=1800)
    pool = Pool(stack)
    pool.try_owner(stack.folder / "serry")
    assert pool.watch.alerts("refused_peers 1") == {"StorePeersRefused"}


def test_ranks_die(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "bindings/vllm/tests")
    monkeypatch.setenv("TORCH_COMPILE_DISABLE", "1")
    from servers import Launcher, tiny_model

    flags = "--ranks 2 --dtype float32 --enforce-eager --max-model-len 512 --kv-cache-memory-bytes 50000000"
    with Launcher(tmp_path, tiny_model(tmp_path, "qwen3_moe"), *flags.split(), forked=True) as launcher:
        first, second = (launcher.rank(number)["pid"] for number in range(2))
        launcher.wait(lambda: launcher.metric("serry_proxy_ready_instances") == 2)
        watch = Watch(tmp_path, "moe", launcher.url)
        os.kill(first, signal.SIGKILL)
        assert watch.alerts("vllm_active_ranks 1") - {"EngineUnprotected"} == {"RanksMissing"}
        os.kill(second, signal.SIGKILL)
        assert "ExpertsMissing" in watch.alerts("vllm_missing_experts [1-9]")
