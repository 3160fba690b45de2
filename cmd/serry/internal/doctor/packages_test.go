package doctor

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
)

// barePython sets SERRY_PYTHON to a Python that has only the packages of two new folders, in their order.
func barePython(t *testing.T) (first, second string) {
	python, err := exec.LookPath("python3")
	if err != nil {
		t.Skip("needs python3")
	}
	first, second = t.TempDir(), t.TempDir()
	wrapper := filepath.Join(t.TempDir(), "python")
	require.NoError(t, os.WriteFile(wrapper, []byte("#!/bin/sh\nexec '"+python+"' -S -B \"$@\"\n"), 0o755))
	t.Setenv("SERRY_PYTHON", wrapper)
	t.Setenv("PYTHONPATH", first+":"+second)
	return first, second
}

// install writes a distribution as pip does, over any files that are there. serry's have the real sources.
func install(t *testing.T, site, distribution, module string) {
	files := map[string]string{module + "/__init__.py": "raise SystemExit('it must not be imported')"}
	if strings.HasPrefix(distribution, "serry") {
		for _, name := range []string{"__init__.py", "_variables.py"} {
			text, err := os.ReadFile(filepath.Join("../../../../bindings", module, "src", module, name))
			if err == nil {
				files[module+"/"+name] = string(text)
			}
		}
		for _, name := range []string{"_serry_plugin/__init__.py", "_serry_plugin/variables.py"} { // of serry, which they require
			text, err := os.ReadFile("../../../../bindings/python/src/" + name)
			require.NoError(t, err)
			files[name] = string(text)
		}
	}
	files[distribution+"-1.0.dist-info/METADATA"] = "Name: " + distribution + "\nVersion: 1.0\n"
	files[distribution+"-1.0.dist-info/RECORD"] = module + "/__init__.py,,\n"
	for name, text := range files {
		require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(site, name)), 0o755))
		require.NoError(t, os.WriteFile(filepath.Join(site, name), []byte(text), 0o644))
	}
}

func TestPackages(t *testing.T) {
	first, second := barePython(t)
	expect := func(mooncake, deepEP string) {
		t.Helper()
		findings := ExaminePackages(t.Context())
		require.Len(t, findings, 2, findings)
		for i, want := range []string{mooncake, deepEP} {
			require.Regexp(t, want, string(findings[i].Level)+": "+findings[i].Detail+" -> "+findings[i].Fix)
		}
	}
	expect("^note: .* has no mooncake", "^note: .* has no deep_ep")

	install(t, first, "serry_mooncake", "mooncake")
	install(t, second, "sgl_deep_ep", "deep_ep")
	expect(`^ok: .* serry's mooncake .*\(serry-mooncake 1.0\)`, `^note: .* another project's deep_ep .*\(sgl-deep-ep 1.0\)`)

	install(t, second, "mooncake_transfer_engine", "mooncake")
	install(t, first, "serry_deep_ep", "deep_ep")
	expect("^warning: .* but that fails: .* both installed", "^ok: .* serry's deep_ep .* hides sgl-deep-ep 1.0")

	install(t, first, "mooncake_transfer_engine_cuda13", "mooncake")
	require.NoError(t, os.RemoveAll(filepath.Join(second, "deep_ep")))
	require.NoError(t, os.RemoveAll(filepath.Join(first, "deep_ep")))
	expect("^warning: .* another project's mooncake .* overwritten .* pip uninstall .*cuda13", "^warning: .* although serry-deep-ep is installed")

	t.Setenv("PYTHONPATH", second+":"+first)
	expect(`^warning: .* another project's mooncake .*\(mooncake-transfer-engine 1.0\), which hides .*serry-mooncake`, "^warning")
}

func TestPackagesWithoutAWorkingPython(t *testing.T) {
	t.Setenv("SERRY_PYTHON", filepath.Join(t.TempDir(), "missing"))
	require.Empty(t, ExaminePackages(t.Context()))
	t.Setenv("SERRY_PYTHON", "false")
	require.Equal(t, checks.Warning, ExaminePackages(t.Context())[0].Level)
}
