"""What we distribute carries the licences of all that it links."""

import importlib.metadata
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_wheel_names_every_linked_module():
    template = "{{with .Module}}{{if not .Main}}{{.Path}}{{end}}{{end}}"
    command = ["go", "list", "-deps", "-f", template, "./cmd/serry", "./bindings/c"]
    modules = set(subprocess.check_output(command, cwd=ROOT, text=True, timeout=280).split())
    notices = importlib.metadata.distribution("serry").read_text("licenses/THIRD_PARTY_LICENSES")
    missing = [module for module in modules if f"\n{module}/" not in notices]
    assert len(modules) > 20 and not missing, "run scripts/licenses.py, and then make python"
