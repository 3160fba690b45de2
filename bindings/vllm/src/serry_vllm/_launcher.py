"""Runs serry proxy and serry run, follows the ranks, and ends all processes at the end."""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import io
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from _serry_plugin import dumps

from . import _check, _ports, _watch
from ._plan import GIB, LONGEST_START, Refused, WrongArguments
from ._proxy import Proxy, answers
from ._state import Files, Settings, write_whole
from ._watch import Rank, World

Say = Callable[..., None]
"""Takes the name of an event, a sentence for people, and fields for programs."""

_TICK, _PROGRESS = 0.2, 15.0
_DUPLICATE = 0.2  # as in the proxy, a signal within so many seconds of the last is a duplicate
_SERRY = [sys.executable, "-m", "_serry_command"]
_PR_SET_PDEATHSIG = 1


class Stopped(BaseException):
    """A signal has asked the launcher to stop."""


class Launcher:
    def __init__(self, settings: Settings, proxy_flags: list[str], run_flags: list[str], arguments: list[str], say: Say) -> None:
        self._settings, self._folder, self._say = settings, Path(settings.folder), say
        self._proxy, self._run_flags, self._arguments = Proxy(proxy_flags, self._spawn_proxy), run_flags, arguments
        self._children: dict[str, subprocess.Popen[bytes]] = {}  # in the order in which they are stopped
        self._ranks: dict[int, Rank] = {}  # by pid
        self._world, self._dead = World(settings.shares.ranks, replicas=settings.replicas), set[str]()
        self._began = self._said = time.monotonic()
        self._published, self._signals = "", 0
        self._signalled_at = 0.0
        self._signalled_proxy: subprocess.Popen[bytes] | None = None  # set once it has got the first signal
        self._serving = self._stopping = False

    def run(self) -> None:
        """Serves until a signal comes. It raises Refused if the ranks cannot start, or cannot go on."""
        for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
            signal.signal(number, self._count_signal)
        try:
            self._publish()
            self._start_proxy()
            self._check_ports({})  # before the slow check
            checked = self._check()
            self._check_ports(checked["connector_ports"] or {})
            self._start_ranks(checked)
            events = _lines(self._folder / "events")
            while True:
                while (line := next(events)) is not None:
                    self._take(json.loads(line))
                self._follow()
                self._pause("serry run")
        except Stopped:
            requests = "the requests at --port, but not those at --rank-port," if self._settings.rank_port else "the requests in flight"
            self._say("stopping", f"stopping: {requests} have {self._proxy.grace:g} s to finish; a second signal stops at once")
        finally:
            self._stop()

    def _count_signal(self, *_: Any) -> None:
        """Passes the first signal to the proxy at once. systemd signals the proxy too, which would take a later one for a second."""
        if self._signals and time.monotonic() < self._signalled_at + _DUPLICATE:
            return
        self._signals, self._signalled_at = self._signals + 1, time.monotonic()
        if self._signals == 1 and self._serving and not self._stopping and (proxy := self._children.get("serry proxy")):
            proxy.terminate()
            self._signalled_proxy = proxy

    def _spawn(self, name: str, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        """Starts a child that gets signals only from the launcher, and SIGTERM if the launcher is killed."""
        prctl = ctypes.CDLL(None).prctl
        options = {"stdin": subprocess.DEVNULL, "stdout": sys.stderr, "env": _environment(self._folder)} | options
        self._children[name] = subprocess.Popen(command, process_group=0, preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, 15), **options)
        return self._children[name]

    def _pause(self, *running: str) -> None:
        if self._signals:
            raise Stopped
        for name in running:
            if (code := self._children[name].poll()) is not None:
                raise Refused(f"{name} has exited with code {code}; its message is above")
        self._keep_proxy()
        time.sleep(_TICK)

    def _spawn_proxy(self, flags: list[str]) -> subprocess.Popen[bytes]:
        files = ["--instance", (self._folder / "instances").as_uri(), "--metrics-file", str(self._folder / "metrics")]
        return self._spawn("serry proxy", [*_SERRY, "proxy", *files, *flags], stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    def _start_proxy(self) -> int:
        process = self._proxy.start()
        assert process.stderr is not None
        self._pass_on(process.stderr, "[proxy] ", self._shows_proxy_line)
        return process.pid

    def _shows_proxy_line(self, line: str) -> bool:
        """Before the ranks serve, the proxy only waits for them. But a warning about its flags matters."""
        return "level=INFO" not in line and (self._serving or " --" in line)

    def _keep_proxy(self) -> None:
        if (code := self._proxy.take_exit_code()) is not None:
            how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            self._say("proxy_exited", f"the proxy {how}, and its requests are lost; the ranks go on")
        if self._proxy.needs_start():
            try:
                pid = self._start_proxy()
                self._say("proxy_restarted", f"the proxy is back at {self._proxy.url}: pid {pid}", pid=pid, url=self._proxy.url)
            except Refused as error:
                self._say("proxy_failed", f"{error}; trying again")

    def _pass_on(self, log: IO[bytes], tag: str, wanted: Callable[[str], bool]) -> None:
        """Copies a child's output to stderr, but not vLLM's complaints about being stopped."""

        def copy() -> None:
            for line in io.TextIOWrapper(log, errors="replace", newline="\n"):
                if wanted(line) and not self._stopping:
                    with contextlib.suppress(OSError):
                        print(tag + line, end="", file=sys.stderr, flush=True)

        threading.Thread(target=copy, daemon=True).start()

    def _check(self) -> dict[str, Any]:
        self._say("checking", "checking vLLM, the model and this host")
        result = self._folder / "check"
        check = self._spawn("the check", _check.command(result, self._settings.shares, self._arguments))
        while check.poll() is None:
            if time.monotonic() - self._began > self._settings.start_timeout:
                raise Refused(f"the check has not ended after {self._settings.start_timeout:g} s (--start-timeout)")
            self._progress("checking vLLM, the model and this host")
            self._pause()
        if check.returncode == 2:  # as argparse exits
            raise WrongArguments("an argument is wrong, as the message above says: see serry-vllm serve --help and vllm serve --help")
        if not result.exists():
            raise Refused("vLLM has refused to start; its message is above")
        outcome: dict[str, Any] = json.loads(result.read_text())
        if "error" in outcome:
            raise Refused(outcome["error"])
        return outcome

    def _check_ports(self, connector_ports: dict[str, int]) -> None:
        s = self._settings
        own = {"--rank-port": s.rank_port} if s.rank_port else {}
        _ports.refuse_conflicts(own | connector_ports, s.ranks_per_host, s.rank_host)

    def _describe_ports(self, s: Settings, pairs: bool) -> None:
        """Says what a proxy before prefillers and decoders must be told. pairs is whether the ranks have a connector for that."""
        if s.rank_port:
            text = f"the ranks of this host listen on {_ports.span(s.rank_port, s.ranks_per_host)}"
            for name, first in (s.connector_ports or {}).items():
                text += f", and on {_ports.span(first, s.ranks_per_host)} ({name})"
            self._say("ports", text)
        elif pairs:
            self._say("warning", "warning: --kv-transfer-config moves no KV blocks unless a serry proxy pairs the ranks: add --rank-port")

    def _start_ranks(self, checked: dict[str, Any]) -> None:
        found = {name: checked[name] for name in ("cores", "worker", "connector_ports", "affinity", "unbound")}
        s, experts = dataclasses.replace(self._settings, **found), checked["experts"]
        self._describe_ports(s, checked["pairs"])
        for warning in checked["warnings"]:
            self._say("warning", f"warning: {warning}")
        environment, self._world.experts = _environment(self._folder) | s.environment(), experts
        if s.cores[0] == "nobind":  # each would have a thread for every core of the host
            cores = f"share the cores, with OMP_NUM_THREADS={environment.setdefault('OMP_NUM_THREADS', str(checked['threads']))}"
        else:
            cores = f"use the cores {' | '.join(s.cores)}"
        if checked["nodes"]:
            cores += f", on the NUMA nodes {' | '.join(map(str, checked['nodes']))}"
        text = f"starting {s.ranks_per_host} ranks, which {cores}; each loads {len(s.shares.of(0, experts))} of {experts} experts"
        text += f" and has {checked['cache_bytes'] / GIB:.2f} GiB of KV cache" if checked["cache_bytes"] else ""
        self._say("starting", text, cores=s.cores, experts=experts)
        environment.setdefault("VLLM_ENGINE_READY_TIMEOUT_S", str(int(LONGEST_START * s.start_timeout) + 60))
        environment.setdefault("VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS", str(int(s.start_timeout)))  # a step can wait for a replacement
        (self._folder / "events").touch()
        arguments = [*self._arguments, *checked["arguments"], "--disable-access-log-for-endpoints", "/health"]
        if environment["VLLM_LOGGING_LEVEL"].upper() not in ("INFO", "DEBUG"):
            arguments += ["--uvicorn-log-level", "warning"]
        flags = [*self._run_flags, "--stateless", "--quiet", "--json", str(self._folder / "events")]
        command = [*_SERRY, "run", *flags, "--", sys.executable, "-m", f"{__package__}._rank", *arguments]
        run = self._spawn("serry run", command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        assert run.stdout is not None
        self._pass_on(run.stdout, "", bool)

    def _take(self, event: dict[str, Any]) -> None:
        """Takes an event of serry run."""
        number, pid = event.get("rank", -1), event.get("pid", 0)
        if event["event"] == "started":
            self._ranks[pid] = Rank(number, pid, time.monotonic())
            self._say("started", f"rank {number} {'restarted' if event['restarts'] else 'started'}: pid {pid}", rank=number, pid=pid)
            threading.Thread(target=self._check_health, args=(self._ranks[pid],), daemon=True).start()
        elif event["event"] == "exited":
            files = Files(self._folder, pid)
            report = files.read()
            files.remove()
            self._ranks.pop(pid, None)
            self._dead.add(report.url)
            how = f"was killed by {event['signal']}" if "signal" in event else f"exited with code {event['code']}"
            text = f"rank {number} (pid {pid}) " + (f"failed: {report.error}" if report.error else how)
            if not self._serving and "reason" not in event:  # with a reason, the world or the rendezvous failed, and not the rank
                raise Refused(text if report.error else f"{text} while it was {report.stage}; any message of vLLM is above")
            self._say("exited", text, rank=number, pid=pid)
        elif event["event"] == "gave_up":
            self._say("gave_up", f"rank {number} will not be restarted: {event.get('reason', 'see --max-restarts')}", rank=number)

    def _check_health(self, rank: Rank) -> None:
        while self._ranks.get(rank.pid) is rank:
            if rank.report.coverage and answers(f"http://127.0.0.1:{rank.report.port}/health"):
                rank.answered = time.monotonic()
            time.sleep(0.25 if rank.answered is None else 2)

    def _follow(self) -> None:
        s, ranks = self._settings, sorted(self._ranks.values(), key=lambda r: r.number)
        for rank in ranks:
            files = Files(self._folder, rank.pid)
            stage, rank.report = rank.report.stage, files.read()
            rank.heartbeats = {process: files.last_beat(process) for process in ("engine", "worker")}
            rank.loaded = files.last_beat("load") or 0.0
            if rank.report.stage != stage:
                self._said = time.monotonic()
                self._say("stage", f"rank {rank.number} is {rank.report.stage}", rank=rank.number, pid=rank.pid, stage=rank.report.stage)
        coverage, loaded = _watch.newest(ranks), max((rank.loaded for rank in ranks), default=0.0)
        self._world.update(coverage, self._dead)
        self._publish()
        for rank in ranks:
            why = _watch.hang(rank, coverage, time.monotonic(), s.rank_timeout, s.start_timeout, loaded)
            if why and not rank.killed and not dumps.in_progress(rank.pid):  # a kill would cut the core file short
                rank.killed = True
                self._kill(rank, why)
            elif rank.answered is not None and not rank.ready:
                rank.ready, url = True, rank.report.url
                text = f"rank {rank.number} (pid {rank.pid}) is ready at {url} after {time.monotonic() - rank.started:.0f} s"
                self._say("ready", text, rank=rank.number, pid=rank.pid, url=url)
        if starting := [f"rank {r.number} is {r.report.stage}" for r in ranks if not r.ready]:
            self._progress(", ".join(starting))
        elif not self._serving and len(ranks) == s.ranks_per_host and answers(f"{self._proxy.url}/readyz"):
            self._serving, url = True, self._proxy.url
            self._say("serving", f"serving at {url} after {time.monotonic() - self._began:.0f} s", url=url)

    def _kill(self, rank: Rank, why: str) -> None:
        if not rank.report.error:
            Files(self._folder, rank.pid).write(dataclasses.replace(rank.report, error=why))
        with contextlib.suppress(ProcessLookupError):
            os.killpg(rank.pid, signal.SIGKILL)

    def _publish(self) -> None:
        """Writes the files that the proxy reads."""
        w, metrics = self._world, self._world.metrics()
        if metrics + w.instances() == self._published:
            return
        self._published = metrics + w.instances()
        write_whole(self._folder / "instances", w.instances())
        write_whole(self._folder / "metrics", metrics)
        if self._serving:
            state = f"replicas to restore in all layers: {w.missing_replicas}" if w.missing_replicas else "every expert has its replicas"
            state = f"missing experts: {w.missing_experts}, so requests wait or get 503" if w.missing_experts else state
            counts = {"active_ranks": w.active_ranks, "missing_replicas": w.missing_replicas, "missing_experts": w.missing_experts}
            text = f"{w.active_ranks} of {w.size} ranks are active; {state}" if w.active_ranks else "no rank of this host is active"
            self._say("coverage", text, **counts)

    def _progress(self, text: str) -> None:
        if (now := time.monotonic()) > self._said + _PROGRESS:
            self._said = now
            self._say("progress", text + ("" if self._serving else f" ({now - self._began:.0f} s elapsed)"))

    def _stop(self) -> None:
        """Lets the proxy finish its requests, and then stops the ranks. Both have time limits of their own."""
        time.sleep(_TICK)  # for the last output of a child that has failed
        self._stopping = True
        for child in self._children.values():
            sent, deadline = int(child is self._signalled_proxy), time.monotonic() + self._proxy.grace + 35
            while child.poll() is None:
                if time.monotonic() > deadline:
                    child.kill()
                elif sent < max(self._signals, 1):
                    sent += 1
                    os.killpg(child.pid, signal.SIGTERM)
                time.sleep(0.05)
        for pid in self._ranks if (run := self._children.get("serry run")) and run.returncode < 0 else ():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # serry run was killed, and has left them behind
        for names in self._folder.glob("*.shm"):
            Files(self._folder, int(names.stem)).remove()


def _environment(folder: Path) -> dict[str, str]:
    environment = {"VLLM_LOGGING_LEVEL": "WARNING", "VLLM_RPC_BASE_PATH": str(folder)} | dict(os.environ)
    if "VLLM_PLUGINS" in environment:
        environment["VLLM_PLUGINS"] += ",serry,serry_resume"
    return environment


def _lines(path: Path) -> Iterator[str | None]:
    """Yields each complete line of a file that grows, and None while there is none."""
    with path.open() as file:
        line = ""
        while True:
            line += file.readline()
            complete, line = (line, "") if line.endswith("\n") else (None, line)
            yield complete
