"""The topology matrix, from ``serry topo``. The command loads NVML, so that this process need not."""

from __future__ import annotations

import json
import logging
import os
import subprocess

from ._library import serry_file

_TIMEOUT_SECONDS = 60


def local_topology(device_name: str | None, file: str | None = None) -> str:
    """Returns the matrix as one line of JSON, or raises RuntimeError.

    ``file`` replaces the topology file that the environment names, and "" ignores that file.
    """
    env = None if file is None else {**os.environ, "SERRY_TOPOLOGY": file, "MC_CUSTOM_TOPO_JSON": ""}
    command = [str(serry_file("serry")), "topo", "--mooncake", f"--devices={device_name or ''}"]
    try:
        done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=_TIMEOUT_SECONDS)
    except (OSError, subprocess.TimeoutExpired) as err:
        raise RuntimeError(f"cannot read the topology: {err}") from err
    notes = done.stderr.decode(errors="replace").strip()
    if done.returncode != 0:
        raise RuntimeError(notes or f"serry topo ended with status {done.returncode}")
    if notes:  # they say why a device is missing
        logging.getLogger(__name__).log(logging.WARNING if device_name else logging.INFO, "%s", notes)
    return json.dumps(json.loads(done.stdout))
