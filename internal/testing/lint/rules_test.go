package lint

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestRulesBite breaks each rule once.
func TestRulesBite(t *testing.T) {
	long := "// Package a is long.\npackage a\n" + strings.Repeat("\n", maxLines)
	for name, c := range map[string]struct {
		rule  rule
		files map[string]string
		want  []string // substrings of the problems; none is clean
	}{
		"import against the order": {imports, map[string]string{
			"pg/a.go":            "package pg\nimport _ \"example.org/m/ep\"\n",
			"pg/b_test.go":       "package pg\nimport _ \"example.org/m/ep\"\n",
			"pg/pgtest/x.go":     "package pgtest\nimport _ \"example.org/m/ep\"\n",
			"ep/a.go":            "package ep\nimport _ \"example.org/m/pg\"\nimport _ \"os\"\n",
			"examples/x/main.go": "package main\nimport _ \"example.org/m/device/tcp\"\n",
		}, []string{"pg/a.go: pg may not import ep"}},
		"tool among the foundations": {foundations, map[string]string{
			"internal/a/a.go":           "package a\nimport _ \"example.org/m/pg\"\nimport _ \"example.org/m/mesh\"\n",
			"internal/b/b_test.go":      "package b\nimport _ \"example.org/m/ep\"\n",
			"cmd/serry/internal/c/c.go": "package c\nimport _ \"example.org/m/pg\"\n",
		}, []string{"internal/a/a.go: internal/ may not import pg", "internal/b/b_test.go: internal/ may not import ep"}},
		"link outside": {imports, map[string]string{
			"collectives/a.go": "package collectives\nimport _ \"example.org/m/device/shm\"\n",
			"mesh/a.go":        "package mesh\nimport _ \"example.org/m/device/shm\"\n",
		}, []string{"collectives may not import device/shm"}},
		"new export": {exports, map[string]string{
			"mesh/a.go":       "package mesh\ntype Address struct{ Fresh, old int }\nfunc (a *Address) Novel() {}\nfunc ReportCoreDump() {}\n",
			"mesh/b.go":       "package mesh\ntype inner struct{ Free int }\nfunc f() { var Local int }\nconst Added = 1\n",
			"device/tcp/a.go": "package tcp\nfunc Anything() {}\n",
		}, []string{"mesh.Address.Fresh is newly", "mesh.Address.Novel is newly", "mesh.Added is newly"}},
		"folder without a place": {imports, map[string]string{
			"stuff/a.go": "package stuff\n",
		}, []string{"no place for folder stuff"}},
		"impure import": {purity, map[string]string{
			"fault/a.go":       "package fault\nimport (\n_ \"sync/atomic\"\n_ \"os\"\n_ \"example.org/m/mesh\"\n_ \"strings\"\n)\n",
			"fault/a_test.go":  "package fault\nimport _ \"sync\"\n",
			"fault/agent/a.go": "package agent\nimport _ \"sync\"\n",
		}, []string{"imports sync/atomic", "imports os", "imports mesh"}},
		"clock": {purity, map[string]string{
			"ep/route/a.go": "package route\nimport t \"time\"\nvar a = t.Now()\nvar b t.Duration\nfunc f() { go f() }\n",
			"fault/a.go":    "package fault\nimport \"time\"\nfunc f(time struct{ Now int }) int { return time.Now }\nvar x time.Duration\n",
		}, []string{"ep/route/a.go:3: a pure package uses time.Now", "ep/route/a.go:5: a pure package starts a goroutine"}},
		"side effect in a condition": {sideEffects, map[string]string{
			"pg/a.go": "package pg\nfunc f(n int, err error) {\nif n++; n > 1 {}\nif err = g(); err != nil {}\nif m := n; m > 1 {}\nswitch g(); {}\n}\n",
		}, []string{"pg/a.go:3: write the side effect", "pg/a.go:6: write the side effect"}},
		"random": {random, map[string]string{
			"pg/a.go":        "package pg\nimport \"math/rand/v2\"\nvar a = rand.Uint64()\nvar b = rand.New(rand.NewPCG(1, 2))\n",
			"cmd/serry/a.go": "package main\nimport \"math/rand/v2\"\nvar a = rand.Uint64()\n",
		}, []string{"pg/a.go:3: rand.Uint64 is the same in forked processes"}},
		"unsafe": {unsafeFiles, map[string]string{
			"pg/a.go":             "package pg\nimport _ \"unsafe\"\n",
			"pg/a_unsafe.go":      "package pg\nimport _ \"unsafe\"\n",
			"pg/a_unsafe_test.go": "package pg\nimport _ \"unsafe\"\n",
			"bindings/c/a.go":     "package main\nimport _ \"unsafe\"\n",
		}, []string{"pg/a.go: unsafe"}},
		"goroutine that dies": {goroutines, map[string]string{
			"bindings/c/a.go": "package main\nimport _ \"example.org/m/pg\"\nfunc f() { go func() {}() }\n",
			"pg/a.go":         "package pg\nfunc f() {\ngo func() { defer bug.Caught() }()\nw.Go(x.run)\ngo x.fall()\n}\nfunc (x *T) run() { defer bug.Caught() }\nfunc (x *T) fall() {}\n",
			"cmd/a.go":        "package cmd\nfunc f() { go func() {}() }\n",
		}, []string{"bindings/c/a.go:3", "pg/a.go:5"}},
		"cgo": {cgo, map[string]string{
			"pg/a.go":          "package pg\nimport \"C\"\n",
			"bindings/c/a.go":  "package main\nimport \"C\"\n",
			"device/rdma/a.go": "package rdma\nimport \"C\"\n",
		}, []string{"pg/a.go"}},
		"environment": {env, map[string]string{
			"pg/a.go":                 "package pg\nimport \"os\"\nvar a = os.Getenv(\"A\")\nvar b = os.Environ()\n",
			"pg/b.go":                 "package pg\nimport \"syscall\"\nvar f = syscall.Setenv\n",
			"pg/a_test.go":            "package pg\nimport \"os\"\nvar c = os.Getenv(\"A\")\n",
			"internal/base/knob/a.go": "package knob\nimport \"os\"\nvar a, b = os.LookupEnv(\"A\")\n",
		}, []string{"pg/a.go:3: os.Getenv", "pg/b.go:3: syscall.Setenv"}},
		"name in an error": {errorNames, map[string]string{
			"internal/base/knob/a.go":      "package knob\nvar a = fmt.Errorf(\"knob: RANK\")\nvar b = errors.New(\"RANK\")\nfunc f() { panic(\"knob: BUG\") }\n",
			"internal/testing/broken/a.go": "package broken\nvar a = errors.New(\"broken: no such mutation\")\n",
			"mesh/a.go":                    "package mesh\nvar a = errors.New(\"mesh: refused\")\n",
		}, []string{"internal/base/knob/a.go:2: an error begins with \"knob\""}},
		"length": {length, map[string]string{
			"a/a.go": long, "a/b.go": "// Code generated by x. DO NOT EDIT.\n\n" + long, "a/c.py": "# Code generated by x. DO NOT EDIT.\n" + long,
			"a/d.py": long,
		}, []string{"a/a.go: 602 lines", "a/d.py: 602 lines"}},
		"comment": {packageComment, map[string]string{
			"a/a.go": "package a\n", "a/b.go": "//go:build linux\n\npackage a\n",
			"b/a.go": "// Package b is.\npackage b\n", "b/b.go": "// Package b is, again.\npackage b\n",
			"c/a.go": "// Package c is.\npackage c\n", "c/a_test.go": "package c_test\n",
			"d/a_test.go": "package d\n",
			"e/a.go":      "//go:build ignore\n\npackage main\n",
		}, []string{"a: package a has no comment", "b: package b has 2 comments"}},
		"gofmt": {gofmt, map[string]string{
			"a/a.go": "package a\nvar   x int\n", "a/b.go": "package a\n\nvar y int\n",
		}, []string{"a/a.go: not formatted"}},
	} {
		t.Run(name, func(t *testing.T) {
			bad := c.rule(treeOf(t, c.files))
			require.Len(t, bad, len(c.want), "%q", bad)
			for _, want := range c.want {
				require.Contains(t, strings.Join(bad, "\n"), want)
			}
		})
	}
}

func TestLeaksAreFound(t *testing.T) {
	for text, want := range map[string]bool{
		"see /wo" + "rk/main":                         true,
		"path=\"/ho" + "me/me/x\"":                    true,
		"cd /ro" + "ot/go":                            true,
		"https://pro" + "xy.golang.org/x":             true,
		"pip install -i https://py" + "pi.org/simple": true,
		"GOPRO" + "XY=http://10.0.0.1:80":             true,
		"net/wo" + "rk/x and ./ho" + "me/x":           false,
		"https://example.org/ho" + "me/x":             false,
		"a rate of 3/wo" + "rk/item":                  false,
		"\x00/wo" + "rk/x":                            false,
	} {
		require.Equal(t, want, len(leak("f", []byte(text))) > 0, text)
	}
}

func TestBuiltAndLargeFilesAreFound(t *testing.T) {
	for _, c := range []struct {
		name, mode string
		size       int64
		head       string
		want       string // empty: nothing is wrong
	}{
		{"a/a.go", "100644", 100, "package a\n", ""},
		{"scripts/a.sh", "100755", 100, "#!/bin/sh\n", ""},
		{"scripts/a", "100755", 100, "echo\n", "executable"},
		{"serry", "100755", 100, "\x7fELF\x02\x01\x01\x00", "was built"},
		{"serry", "100644", 100, "\x7fELF\x02\x01\x01\x00", "was built"},
		{"serry", "100644", 100, "\xcf\xfa\xed\xfe\x07\x00", "was built"},
		{"serry.exe", "100644", 100, "MZ\x90\x00", "was built"},
		{"README", "100644", 100, "MZ is how a program begins", ""},
		{"a.bin", "100644", 100, "ab\x00c", "not a text"},
		{"fault/testdata/a.bin", "100644", 100, "ab\x00c", ""},
		{"examples/moe/weights/model.safetensors", "100644", 7 << 20, "ab\x00c", ""},
		{"examples/moe/weights/model.safetensors", "100644", 9 << 20, "ab\x00c", "at most 8388608"},
		{"examples/moe/weights/other.safetensors", "100644", 100, "ab\x00c", "not a text"},
		{"a/a.txt", "100644", maxBytes + 1, "text", "at most 65536"},
	} {
		bad := strings.Join(tracked(c.name, c.mode, c.size, []byte(c.head)), "\n")
		require.Equal(t, c.want == "", bad == "", "%s: %q", c.name, bad)
		require.Contains(t, bad, c.want)
	}
}
