package doctor

import (
	"context"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
)

// packagesScript prints a JSON list of checks.Package. It does not need serry in that Python, and never imports another project's package,
// which would load CUDA. An editable or linked package has no record of its files, so serry's is recognized by a phrase in its __init__.py.
const packagesScript = `
import importlib.metadata, importlib.util, json, pathlib, sys
sys.path = [p for p in sys.path if p]
packages = {name: {"Name": name, "Installed": []} for name in ("mooncake", "deep_ep")}
for d in importlib.metadata.distributions():
    files, tops = "\n" + (d.read_text("RECORD") or ""), (d.read_text("top_level.txt") or "").split()
    for name, p in packages.items():
        if f"\n{name}/" in files or name in tops:
            folder = str(pathlib.Path(d.locate_file(name)).resolve())
            found = {"Name": (d.metadata["Name"] or "").replace("_", "-"), "Version": d.version, "Folder": folder}
            if found not in p["Installed"]:
                p["Installed"].append(found)
for name, p in packages.items():
    origin = getattr(importlib.util.find_spec(name), "origin", None)
    if origin:
        p["Folder"] = str(pathlib.Path(origin).parent.resolve())
        p["Ours"] = b" over serry" in pathlib.Path(origin).read_bytes()
    if p.get("Ours") and name == "mooncake":
        try:
            import mooncake
        except Exception as error:
            p["Error"] = str(error)
print(json.dumps(list(packages.values())))
`

// ExaminePackages reports whether the Python of serry run would import serry's mooncake and deep_ep, or another project's. It returns nil
// if there is no Python.
func ExaminePackages(ctx context.Context) []checks.Finding {
	python := findPython()
	if python == "" {
		return nil
	}
	var packages []checks.Package
	err := askPython(ctx, python, packagesScript, &packages)
	if err != nil {
		return []checks.Finding{{Check: "packages", Level: checks.Warning,
			Detail: "cannot tell whose mooncake and deep_ep " + python + " imports " + err.Error(),
			Fix:    "repair that Python, or set SERRY_PYTHON to the engine's"}}
	}
	var findings []checks.Finding
	for _, p := range packages {
		findings = append(findings, p.Finding(python))
	}
	return findings
}
