#!/usr/bin/env python3
"""Runs the units of make test-long that have not passed on this code, and records each outcome.

A unit (scripts/long.mk) is a step, for one Go package or Python file if the step has those. Failed
units run first, and then those that passed longest ago. The exit status is 0 if all selected units have
passed or cannot run on this machine, 1 if one has failed, and 3 if some are still to run.
"""

import argparse
import hashlib
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

RESULTS = Path("build/long")
MAKE = ["make", "--no-print-directory"]
MANUAL = re.compile(r"docs/(?!tests/).*|.*\.md|mkdocs\.yml")
TEST = re.compile(r".*(_test\.go|/test_\w+\.py)")
RUNS_GO_TESTS = re.compile(r'"go", "test"|\{"test", "-')


@dataclass
class Record:
    """The last run of a unit."""

    outcome: str = "not run"
    code: str = ""
    commit: str = ""
    seconds: int = 0
    tests: str = ""
    passed_at: float = 0


@dataclass
class Unit:
    name: str
    setup: str = "-"  # the step that installs what the unit needs
    alone: bool = True
    code: str = ""  # a digest of the files on which its outcome depends

    @property
    def folder(self) -> Path:
        return RESULTS / re.sub(r"\W+", "-", self.name)

    def record(self) -> Record:
        try:
            return Record(**json.loads(self.folder.with_suffix(".json").read_text()))
        except (OSError, ValueError, TypeError):
            return Record()

    def state(self) -> str:
        record = self.record()
        outdated = record.outcome in ("passed", "skipped") and record.code != self.code
        return "outdated" if outdated else record.outcome


def output(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=600).stdout


def digests() -> dict[Path, str]:
    """Returns the digest of each file, with changes that are not committed."""
    names = sorted(set(output("git", "ls-files", "-zco", "--exclude-standard").split("\0")))
    files = filter(Path.is_file, map(Path, names))
    return {file: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


def own_tests(subject: Path, tests: list[Path]) -> list[Path]:
    """Returns the test files of a unit's file or Go package, with the Python tests that they name."""
    own = [subject] if subject.is_file() else sorted(subject.glob("*_test.go"))
    for file in own:
        named = set(re.findall(r"\btest_\w+", file.read_text()))
        own += [test for test in tests if test.stem in named and test not in own]
    return own


def list_units() -> list[Unit]:
    """A unit depends on all code that is no test, on its own tests, and on the manual if they name a page."""
    files = digests()
    manual = [file for file in files if MANUAL.fullmatch(str(file))]
    tests = [file for file in files if TEST.fullmatch(f"./{file}")]
    code = files.keys() - {*manual, *tests}
    units = []
    for line in output(*MAKE, "long-units").splitlines():
        name, setup, sharing = line.split()
        subject = name.partition(":")[2]
        own = own_tests(Path(subject), tests) if subject else []
        text = "".join(file.read_text() for file in own)
        used = code | {*own}
        if not subject or RUNS_GO_TESTS.search(text):
            used |= {*tests}
        if re.search(r"""\.md["']""", text):
            used |= {*manual}
        listing = repr(sorted((str(file), files.get(file)) for file in used))
        units.append(Unit(name, setup, sharing == "alone", hashlib.sha256(listing.encode()).hexdigest()[:16]))
    return units


class Job:
    """A unit that is running."""

    def __init__(self, unit: Unit) -> None:
        self.unit, self.began = unit, time.monotonic()
        shutil.rmtree(unit.folder, ignore_errors=True)
        unit.folder.mkdir(parents=True)
        step, _, subject = unit.name.partition(":")
        command = [*MAKE, f"check-{step}", f"CHECK_DIR={unit.folder}", f"UNIT={subject}"]
        if subject.startswith("./"):
            command.append(f"PKG={subject}")
        print(f"long: starting {unit.name}; its output is in {unit.folder}/output", flush=True)
        with open(unit.folder / "output", "w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

    def finish(self, commit: str, interrupted: bool, equipped: bool) -> None:
        """Records and prints the outcome. A unit does not pass unless its set-up has."""
        unit = self.unit
        log = (unit.folder / "output").read_text(errors="replace")
        summary = subprocess.run(
            [Path(__file__).with_name("summary.sh")], env={**os.environ, "CHECK_DIR": str(unit.folder)},
            capture_output=True, text=True, timeout=600,
        ).stdout  # fmt: skip
        tests = summary.splitlines()[-1]
        passed, failed, _ = map(int, re.findall(r"\d+", tests))
        if interrupted:  # gotestsum counts the tests that were still running as failures
            failed -= len(re.findall(r"^=== FAIL: .* \(unknown\)$", log, re.MULTILINE))
        if failed > 0 or interrupted and "--- FAIL" in log:
            outcome = "failed"
        elif self.process.returncode:
            outcome = "interrupted" if interrupted else "failed"
        else:
            outcome = "passed" if passed and equipped and "\nskipped " not in summary else "skipped"
        seconds = round(time.monotonic() - self.began)
        passed_at = time.time() if outcome == "passed" else unit.record().passed_at
        record = Record(outcome, unit.code, commit, seconds, tests, passed_at)
        unit.folder.with_suffix(".json").write_text(json.dumps(asdict(record)))
        if outcome == "failed":
            print(*log.splitlines()[-60:], summary, sep="\n")
        print(f"long: {unit.name}: {outcome} after {seconds}s ({tests})", flush=True)


class Runner:
    """Runs two units at once, because most of them often wait."""

    def __init__(self, budget: float) -> None:
        self.deadline = time.monotonic() + budget
        self.commit = output("git", "describe", "--always", "--dirty", "--exclude=*").strip()
        self.jobs: list[Job] = []
        self.setups: dict[str, Unit] = {}
        self.interrupted = False
        for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
            signal.signal(number, lambda *_: setattr(self, "deadline", 0))

    def wait(self, most: int) -> None:
        """Returns when at most so many jobs are running. Each step has a time limit."""
        shown = time.monotonic()
        while len(self.jobs) > most:
            time.sleep(0.1)
            if time.monotonic() > self.deadline and not self.interrupted:
                self.interrupted = True
                for job in self.jobs:
                    os.killpg(job.process.pid, signal.SIGINT)
            for job in [job for job in self.jobs if job.process.poll() is not None]:
                self.jobs.remove(job)
                setup = self.setups.get(job.unit.setup)
                job.finish(self.commit, self.interrupted, not setup or setup.state() == "passed")
            if time.monotonic() > shown + 60:
                shown = time.monotonic()
                print("...", *(f"{job.unit.name} ({shown - job.began:.0f}s)" for job in self.jobs), flush=True)

    def start(self, unit: Unit) -> None:
        """Starts a unit when there is room, unless its last run took longer than the time that is left."""
        needed = unit.record().seconds if unit.code else 0
        if time.monotonic() + needed < self.deadline and unit.setup not in ("-", *self.setups):
            self.setups[unit.setup] = Unit(unit.setup)
            self.start(self.setups[unit.setup])
        self.wait(0 if unit.alone else 1)
        if time.monotonic() + needed < self.deadline:
            self.jobs.append(Job(unit))
            self.wait(0 if unit.alone else 2)


def report(units: list[Unit], listed: list[Unit], as_json: bool) -> int:
    states = [unit.state() for unit in units]
    if as_json:
        print(json.dumps({unit.name: {"state": unit.state(), **asdict(unit.record())} for unit in units}))
    else:
        for unit in listed:
            record = unit.record()
            print(f"{unit.state():11} {record.commit:14} {record.seconds:5}s  {unit.name}  {record.tests}")
        print("units:", ", ".join(f"{states.count(state)} {state}" for state in sorted(set(states))))
    if "failed" in states:
        return 1
    return 0 if set(states) <= {"passed", "skipped"} else 3


def duration(text: str) -> float:
    parts = re.fullmatch(r"(?:([\d.]+)h)?(?:([\d.]+)m(?:in)?)?(?:([\d.]+)s)?", text.replace(" ", "").lower())
    if not parts:
        raise argparse.ArgumentTypeError(f"{text!r} is no duration: write it like 90m or 1h30m")
    hours, minutes, seconds = map(float, parts.groups("0"))
    return 3600 * hours + 60 * minutes + seconds if text else math.inf


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="select the units whose names contain one of these")
    parser.add_argument("--budget", type=duration, default=math.inf, help="stop after this time, such as 90m")
    parser.add_argument("--status", action="store_true", help="run nothing, and print what has passed where")
    parser.add_argument("--json", action="store_true", help="like --status, as JSON")
    args = parser.parse_args()
    units = list_units()
    for word in args.words:
        if not any(word in unit.name for unit in units):
            parser.error(f"no unit has {word!r} in its name; make test-long-status lists them")
    units = [unit for unit in units if any(word in unit.name for word in args.words or [""])]
    if args.status or args.json:
        return report(units, units, args.json)
    due = [unit for unit in units if unit.state() != "passed"]
    print(f"long: {len(units) - len(due)} of {len(units)} units have passed on this code", flush=True)
    runner = Runner(args.budget)
    for unit in sorted(due, key=lambda unit: (unit.state() != "failed", unit.record().passed_at)):
        runner.start(unit)
    runner.wait(0)
    units += [setup for setup in runner.setups.values() if setup.state() == "failed"]
    return report(units, [unit for unit in units if unit.state() in ("failed", "skipped")], False)


if __name__ == "__main__":
    sys.exit(main())
