#!/usr/bin/env python3
"""Writes THIRD_PARTY_LICENSES, with the licences and notices of all that the command and the library link.

go-licenses collects them. Run this after a change of the Go dependencies: make test fails if a module is missing.
"""

import subprocess
import tempfile
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parents[1]
TOOL = "github.com/google/go-licenses/v2@v2.0.1"
PROGRAMS = "./cmd/serry", "./bindings/c"
FREETYPE = "github.com/golang/freetype"  # it offers a choice of two licences, which the tool cannot read

# What the tool does not find, as a module and a file in it.
OTHERS = [
    (FREETYPE, "LICENSE"),
    (FREETYPE, "licenses/ftl.txt"),
    ("codeberg.org/go-fonts/liberation", "LICENSE-SIL"),
    ("golang.org/x/image", "font/gofont/ttfs/README"),
]
HEAD = """serry's command and library contain the following software and fonts.
FreeType is used under the FreeType License: portions are copyright The FreeType Project (www.freetype.org).
"""


def go(*arguments: str) -> str:
    return subprocess.check_output(["go", *arguments], cwd=ROOT, text=True, timeout=1800).strip()


def collect(folder: Path) -> dict[str, Path]:
    """Returns each file by the name under which it is listed."""
    ignored = f"--ignore={go('list', '-m')},{FREETYPE}"
    go("run", TOOL, "save", "--force", f"--save_path={folder}", "--stderrthreshold=ERROR", ignored, *PROGRAMS)
    files = {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}
    for module, name in OTHERS:
        files[f"{module}/{name}"] = Path(go("list", "-m", "-f", "{{.Dir}}", module), name)
    return files | {"Go's runtime and standard library": Path(go("env", "GOROOT"), "LICENSE")}


def main() -> None:
    names = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        for name, path in sorted(collect(Path(folder, "saved")).items()):
            lines = path.read_text(errors="replace").strip("\n").splitlines()
            names["\n".join(map(str.rstrip, lines))].append(name)
    rule = "=" * 80
    sections = ["\n".join([rule, *listed, rule, "", text, ""]) for text, listed in names.items()]
    (ROOT / "THIRD_PARTY_LICENSES").write_text("\n".join([HEAD, *sections]))


if __name__ == "__main__":
    main()
