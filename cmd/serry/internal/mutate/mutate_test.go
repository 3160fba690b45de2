package mutate

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// module makes a small module with the package broken and one file.
func module(t *testing.T, file string) (root string) {
	root = t.TempDir()
	write := func(name, text string) {
		p := filepath.Join(root, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(p), 0o755))
		require.NoError(t, os.WriteFile(p, []byte(text), 0o644))
	}
	write("go.mod", "module example.test/m\n\ngo 1.27\n")
	write("main.go", file)
	for _, f := range []string{"broken.go", "names.go"} {
		b, err := os.ReadFile(filepath.Join("..", "..", "..", "..", brokenDir, f))
		require.NoError(t, err)
		write(filepath.Join(brokenDir, f), string(b))
	}
	return root
}

const program = `// Doc.
package main

import (
	"flag"
	"fmt"
)

func main() {
	flag.Parse()
	a, b := 6, 3
	x := a + b
	y := a * b
	fmt.Println(x, y)
}
`

func plus() []Mutation {
	return []Mutation{
		{Name: "minus", Property: "P1", File: "main.go", Old: "x := a + b", New: "x := a + b\n\tif broken.Is(\"minus\") {\n\t\tx = a - b\n\t}"},
		{Name: "by", Property: "P2", File: "main.go", Old: "y := a * b", New: "y := a * b\n\tif broken.Is(\"by\") {\n\t\ty = a / b\n\t}"},
		{Name: "minus", Property: "P1", File: "main.go", Old: "fmt.Println(x, y)", New: "if broken.Is(\"minus\") {\n\t\tfmt.Print(\"minus: \")\n\t}\n\tfmt.Println(x, y)"},
	}
}

// TestWrite: one build has all mutations, and does what its flag says.
func TestWrite(t *testing.T) {
	root := module(t, program)
	overlay, err := Write(root, t.TempDir(), plus())
	require.NoError(t, err)
	bin := filepath.Join(t.TempDir(), "prog")
	run(t, root, "go", "build", "-overlay", overlay, "-o", bin, ".")
	require.Equal(t, "9 18\n", run(t, root, bin))
	require.Equal(t, "minus: 3 18\n", run(t, root, bin, "-broken", "minus"))
	require.Equal(t, "9 2\n", run(t, root, bin, "-broken", "by"))
	out, err := exec.Command(bin, "-broken", "other").CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "this program has minus, by")
	b, err := os.ReadFile(filepath.Join(root, "main.go"))
	require.NoError(t, err)
	require.Equal(t, program, string(b), "the code itself is as it was")
}

// TestRefused: a table that does not fit the code is refused, with the entry named.
func TestRefused(t *testing.T) {
	root := module(t, program)
	for why, change := range map[string]func(ms []Mutation){
		"occurs 0 times":        func(ms []Mutation) { ms[1].Old = "y := a ^ b" },
		"occurs 10 times":       func(ms []Mutation) { ms[1].Old = "a" },
		"does not ask":          func(ms []Mutation) { ms[1].New = "y := 3" },
		`asks broken.Is("x")`:   func(ms []Mutation) { ms[1].New = `y := 3; _ = broken.Is("x")` },
		"no such file":          func(ms []Mutation) { ms[1].File = "other.go" },
		"needs a name":          func(ms []Mutation) { ms[1].Name = "" },
		"change the same place": func(ms []Mutation) { ms[1].Old = "a + b\n\ty := a * b" },
		"is no Go any more":     func(ms []Mutation) { ms[1].New = `y := a * (broken.Is("by")` },
	} {
		ms := plus()
		change(ms)
		_, err := Write(root, t.TempDir(), ms)
		require.ErrorContains(t, err, why)
		require.Regexp(t, `mutation "by"|mutation ""|main\.go with`, err.Error(), why)
	}
	_, err := Write(t.TempDir(), t.TempDir(), nil)
	require.ErrorContains(t, err, "no module")
}

func run(t *testing.T, dir, name string, args ...string) string {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s: %s", strings.Join(cmd.Args, " "), out)
	return string(out)
}

var violation = regexp.MustCompile(`(?:states|wake)_test\.go:\d+: (P\d+: .*)`)

// TestSharedWords: each mutation of the protocol on shared words is found in collectives' ordinary exploration of the states
// of two ranks, and again in a reduced one; what breaks sleep also where that is alone. Without a mutation nothing is found.
func TestSharedWords(t *testing.T) {
	if !all {
		t.Skip("with the build tag long")
	}
	root := filepath.Join("..", "..", "..", "..")
	overlay, err := Write(root, t.TempDir(), All())
	require.NoError(t, err)
	bin := filepath.Join(t.TempDir(), "collectives.test")
	run(t, root, "go", "test", "-vet=off", "-overlay", overlay, "-c", "-o", bin, "./collectives")
	explore := func(name, test string) (out string, err error) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()
		cmd := exec.CommandContext(ctx, bin, "-test.run", test, "-test.failfast", "-test.v", "-broken", name)
		cmd.Dir = filepath.Join(root, "collectives")
		b, err := cmd.CombinedOutput()
		return string(b), err
	}
	for i, m := range Collectives {
		if slices.IndexFunc(Collectives, func(n Mutation) bool { return n.Name == m.Name }) < i {
			continue
		}
		t.Run(m.Name, func(t *testing.T) {
			for _, test := range []string{"^TestStates$/^2_ranks", "^TestStates$/reduced$", "^TestWakes$"} {
				if test == "^TestWakes$" && m.File != "collectives/wait.go" {
					continue
				}
				begun := time.Now()
				out, err := explore(m.Name, test)
				found := violation.FindStringSubmatch(out)
				require.Error(t, err, "not found: %s", out)
				require.NotNil(t, found, out)
				t.Logf("found in %v: %s", time.Since(begun).Round(time.Millisecond), found[1])
			}
		})
	}
	t.Run("none", func(t *testing.T) {
		out, err := explore("", "^TestStates$/^2_ranks")
		require.NoError(t, err, out)
	})
}
