//go:build linux && cgo

package gpu

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// nvidiaHeaders returns the directory of cuda.h: that of torch's CUDA wheels in build/venv, or of a CUDA toolkit.
func nvidiaHeaders(t *testing.T) string {
	for _, pattern := range []string{"../../../build/venv/lib/*/site-packages/nvidia/cu*", os.Getenv("CUDA_HOME"), "/usr/local/cuda"} {
		if found, _ := filepath.Glob(pattern + "/include/cudaTypedefs.h"); len(found) > 0 {
			return filepath.Dir(found[0])
		}
	}
	t.Skip("needs cuda.h: run make python, or set CUDA_HOME")
	return ""
}

func read(t *testing.T, path string) string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

func matches(t *testing.T, pattern, text string) [][]string {
	all := regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1)
	require.NotEmpty(t, all, pattern)
	return all
}

// assertions returns C++ that compiles only if our declarations and codes agree with NVIDIA's.
func assertions(t *testing.T, types, functions, codes string) string {
	var b strings.Builder
	check := func(format string, args ...any) { fmt.Fprintf(&b, "static_assert("+format+");\n", args...) }
	b.WriteString("#include <cuda.h>\n#include <stddef.h>\n#include <type_traits>\n")
	constants := matches(t, `\b(CU(?:DA)?_\w+) = `, types)
	for _, m := range constants { // some are macros in cuda.h
		fmt.Fprintf(&b, "constexpr long their_%[1]s = %[1]s;\n#undef %[1]s\n", m[1])
	}
	fmt.Fprintf(&b, "namespace ours {\n%s}\n", strings.Replace(types, "#pragma once", "", 1))
	for _, m := range constants {
		check("ours::%[1]s == their_%[1]s", m[1])
	}
	for _, m := range matches(t, `(?m)(?:} |^typedef .* )(CU\w+);$`, types) {
		check("sizeof(ours::%[1]s) == sizeof(%[1]s) && alignof(ours::%[1]s) == alignof(%[1]s)", m[1])
	}
	for _, s := range matches(t, `(?ms)^typedef struct \{$(.*?)^\} (\w+);`, types) {
		for _, field := range matches(t, `(?m)^  ( *)\S.*?(\w+)(?:\[\d+\])?;$`, s[1]) {
			if field[1] != "" {
				field[2] = "allocFlags." + field[2]
			}
			check("offsetof(ours::%[1]s, %[2]s) == offsetof(%[1]s, %[2]s)", s[2], field[2])
		}
	}
	b.WriteString("#define TEXT(name) #name\n#define SYMBOL(name) TEXT(name)\n")
	for _, m := range matches(t, `(?m)^F\(((\w+?)(?:_v\d)?), (.*)\)$`, functions) {
		check("std::is_same_v<decltype(%s), CUresult%s>", m[1], m[3])
		if m[1] != "cuDeviceGetUuid_v2" { // CUDA 12 declares both versions; only this one tells MIG instances apart
			check(`!__builtin_strcmp(SYMBOL(%s), "%s")`, m[2], m[1])
		}
	}
	for _, m := range matches(t, `(\d+),? +// (CUDA_ERROR_\w+)`, codes) {
		if slices.Contains([]string{"226", "721"}, m[1]) {
			fmt.Fprintf(&b, "#if CUDA_VERSION >= 12080\nstatic_assert(%s == %s);\n#endif\n", m[2], m[1])
		} else {
			check("%s == %s", m[2], m[1])
		}
	}
	return b.String()
}

func TestDeclarations(t *testing.T) {
	include := nvidiaHeaders(t)
	compile := func(old, wrong string) ([]byte, error) {
		edited := func(file string) string { return strings.Replace(read(t, file), old, wrong, 1) }
		cc := exec.Command("g++", "-std=c++23", "-fsyntax-only", "-w", "-I"+include, "-xc++", "-")
		cc.Stdin = strings.NewReader(assertions(t, edited("cuda_types.h"), edited("cuda_functions.h"), edited("errors.go")))
		return cc.CombinedOutput()
	}
	out, err := compile("", "")
	require.NoError(t, err, "%s", out)
	for old, wrong := range map[string]string{
		"_MAPPED = 13":                  "_MAPPED = 14",
		"unsigned char compressionType": "unsigned short compressionType",
		"(CUdeviceptr*, size_t))":       "(CUdeviceptr*, unsigned))",
		"cuMemFree_v2":                  "cuMemFree",
		"710,":                          "711,",
	} {
		out, _ = compile(old, wrong)
		require.Contains(t, string(out), "static assertion failed", wrong)
	}
}

// cudaTypedefs.h names each version of a function after the release that introduced it.
func TestFunctionsExistInTheOldestDriver(t *testing.T) {
	typedefs := read(t, filepath.Join(nvidiaHeaders(t), "cudaTypedefs.h"))
	for _, f := range matches(t, `(?m)^F\((\w+?)(_v\d)?,`, read(t, "cuda_functions.h")) {
		var old int
		for _, m := range matches(t, `\*\s*PFN_`+f[1]+`_v(\d+)\)`, typedefs) {
			if len(m[1]) == 4 || m[1] <= fmt.Sprint(MinVersion) {
				old++
			}
		}
		require.NotZero(t, old, "%s%s is newer than CUDA %s", f[1], f[2], versionText(MinVersion))
	}
}

func TestOpsAreInTheSameOrder(t *testing.T) {
	names := func(pattern, file string) (all []string) {
		for _, m := range matches(t, pattern, read(t, file)) {
			all = append(all, strings.ToUpper(strings.ReplaceAll(m[1], "_", "")))
		}
		return all
	}
	require.Equal(t, names(`(?m)^  OP_(\w+)`, "driver.h"), names(`(?m)^\top(\w+)`, "op.go"))
}
