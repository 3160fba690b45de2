package lint

import (
	"bytes"
	"fmt"
	"go/ast"
	"go/format"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

const maxLines = 600

// pure lists the packages without clock, lock, goroutine or I/O.
var pure = []string{"fault", "collectives/plan", "ep/route", "ep/eplb", "device/topo", "store/internal/place", "internal/base/ops", "internal/base/wire",
	"internal/base/dtype", "internal/base/slots", "cmd/serry/internal/history", "internal/base/waitfor", "internal/observe/status", "examples/moe/internal/sched",
	"examples/moe/internal/sample", "internal/hardware", "cmd/serry/internal/doctor/checks",
	"internal/proxy/prefix", "internal/proxy/cost", "internal/proxy/policy", "internal/proxy/liveness", "internal/proxy/failover",
	"internal/proxy/resume", "internal/base/codec", "internal/base/bytesize", "internal/weights/rollout",
	"ep/internal/risk", "ep/internal/pace", "ep/internal/tally", "pg/internal/experts", "internal/base/lockstep"}

// impure lists what those may not import, with everything below it.
var impure = []string{"net", "os", "sync", "context", "syscall", "log", "golang.org/x/sys", "golang.org/x/sync"}

// clock lists the functions and types of package time that read or wait for the
// clock. The rest, above all time.Duration, is arithmetic.
var clock = []string{"Now", "Since", "Until", "Sleep", "After", "AfterFunc", "Tick", "NewTimer", "NewTicker", "Timer", "Ticker"}

// environment lists the functions that read or write the environment. Environ
// is not among them: it hands all of it to a child.
var environment = []string{"Getenv", "LookupEnv", "ExpandEnv", "Setenv", "Unsetenv", "Clearenv"}

// rule returns what is wrong with a tree, one sentence each.
type rule func(t *tree) []string

var rules = map[string]rule{
	"imports":     imports,
	"foundations": foundations,
	"pure":        purity,
	"unsafe":      unsafeFiles,
	"cgo":         cgo,
	"environment": env,
	"random":      random,
	"goroutines":  goroutines,
	"errors":      errorNames,
	"effects":     sideEffects,
	"length":      length,
	"exports":     exports,
	"comment":     packageComment,
	"gofmt":       gofmt,
}

func TestRules(t *testing.T) {
	long.Slow(t)
	tr := mustTree(t)
	for name, r := range rules {
		t.Run(name, func(t *testing.T) {
			for _, problem := range r(tr) {
				t.Error(problem)
			}
		})
	}
}

func imports(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		if f.testOnly() {
			return
		}
		if folder, _ := place(f.dir()); folder == "" {
			bad = append(bad, fmt.Sprintf("%s: the policy has no place for folder %s: add it", f.path, f.dir()))
			return
		}
		for _, p := range f.imports() {
			if to, ok := t.within(p); ok && !allowed(f.dir(), to) {
				bad = append(bad, fmt.Sprintf("%s: %s may not import %s: see policy", f.path, f.dir(), to))
			}
		}
	})
	return bad
}

// foundations keeps the top-level internal/ below pg and ep. Unlike the import policy, it also applies to tests.
func foundations(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		// Both bindings and cmd use lanes, so it cannot be internal to either.
		if !strings.HasPrefix(f.path, "internal/") || f.dir() == "internal/lanes" {
			return
		}
		for _, p := range f.imports() {
			to, ok := t.within(p)
			if top, _, _ := strings.Cut(to, "/"); ok && (top == "pg" || top == "ep") {
				bad = append(bad, fmt.Sprintf("%s: internal/ may not import %s: tools built on pg or ep belong in cmd/serry/internal", f.path, to))
			}
		}
	})
	return bad
}

func purity(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		if f.isTest() || !slices.Contains(pure, f.dir()) {
			return
		}
		for _, p := range f.imports() {
			if to, ok := t.within(p); ok && !slices.Contains(pure, to) {
				bad = append(bad, fmt.Sprintf("%s: a pure package imports %s, which is not", f.path, to))
			}
			if slices.ContainsFunc(impure, func(i string) bool { return p == i || strings.HasPrefix(p, i+"/") }) {
				bad = append(bad, fmt.Sprintf("%s: a pure package imports %s: take a value, return an effect", f.path, p))
			}
		}
		f.uses(func(n ast.Node, pkg, name string) {
			if pkg == "time" && slices.Contains(clock, name) {
				bad = append(bad, fmt.Sprintf("%s: a pure package uses time.%s: time is an argument", f.at(n), name))
			}
		})
		ast.Inspect(f.ast, func(n ast.Node) bool {
			if _, ok := n.(*ast.GoStmt); ok {
				bad = append(bad, fmt.Sprintf("%s: a pure package starts a goroutine", f.at(n)))
			}
			return true
		})
	})
	return bad
}

func unsafeFiles(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		name := strings.TrimSuffix(strings.TrimSuffix(f.path, ".go"), "_test")
		if slices.Contains(f.imports(), "unsafe") && !strings.HasSuffix(name, "_unsafe") && path.Dir(f.path) != "bindings/c" {
			bad = append(bad, fmt.Sprintf("%s: unsafe is imported only in *_unsafe.go", f.path))
		}
	})
	return bad
}

func cgo(t *tree) (bad []string) {
	folders := []string{"bindings/c", "device/rdma", "device/nvlink", "internal/compute/gpu", "internal/compute/gpu/gputest"}
	t.goFiles(func(f *file) {
		if slices.Contains(f.imports(), "C") && !slices.Contains(folders, f.dir()) {
			bad = append(bad, fmt.Sprintf(`%s: "C" is imported only in %s`, f.path, strings.Join(folders, ", ")))
		}
	})
	return bad
}

func env(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		if f.testOnly() || f.dir() == "internal/base/knob" {
			return
		}
		f.uses(func(n ast.Node, pkg, name string) {
			if (pkg == "os" || pkg == "syscall" || pkg == "golang.org/x/sys/unix") && slices.Contains(environment, name) {
				bad = append(bad, fmt.Sprintf("%s: %s.%s: the environment is read in internal/base/knob and never written",
					f.at(n), path.Base(pkg), name))
			}
		})
	})
	return bad
}

// random keeps the library off the global generator of math/rand, which forked processes share. Commands and examples do not fork.
func random(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		if f.testOnly() || inside(f.dir(), "cmd examples internal/proxy internal/base/fork") {
			return
		}
		f.uses(func(n ast.Node, pkg, name string) {
			if strings.HasPrefix(pkg, "math/rand") && globalRandom.MatchString(name) {
				bad = append(bad, fmt.Sprintf("%s: rand.%s is the same in forked processes: use fork.Rand", f.at(n), name))
			}
		})
	})
	return bad
}

var globalRandom = regexp.MustCompile(`^(N$|Int|Uint|Float|Perm|Shuffle|Read)`)

// named lists the packages of internal whose names mean something to who reads an error: commands, and tools for us.
var named = []string{"broken"}

func errorNames(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		own := f.ast.Name.Name
		if f.testOnly() || !inside(f.dir(), "internal pg/internal bindings/internal") || slices.Contains(named, own) {
			return
		}
		ast.Inspect(f.ast, func(n ast.Node) bool {
			if c, ok := n.(*ast.CallExpr); ok && len(c.Args) > 0 {
				sel, isSel := c.Fun.(*ast.SelectorExpr)
				text, isText := c.Args[0].(*ast.BasicLit)
				if isSel && isText && slices.Contains([]string{"Errorf", "New"}, sel.Sel.Name) && strings.HasPrefix(text.Value, `"`+own+": ") {
					bad = append(bad, fmt.Sprintf("%s: an error begins with %q, which says nothing to who reads it", f.at(n), own))
				}
			}
			return true
		})
	})
	return bad
}

// sideEffects allows two kinds of statement before the condition of an if or a switch: a declaration, and an assignment to err
// that is then compared with nil.
func sideEffects(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		if f.testOnly() || f.generated() {
			return
		}
		ast.Inspect(f.ast, func(n ast.Node) bool {
			var init ast.Stmt
			var condition string
			switch s := n.(type) {
			case *ast.IfStmt:
				init, condition = s.Init, types.ExprString(s.Cond)
			case *ast.SwitchStmt:
				init = s.Init
			}
			a, assigns := init.(*ast.AssignStmt)
			checksError := assigns && types.ExprString(a.Lhs[len(a.Lhs)-1]) == "err" && (condition == "err != nil" || condition == "err == nil")
			if init != nil && !checksError && (!assigns || a.Tok != token.DEFINE) {
				bad = append(bad, f.at(n)+": write the side effect as a statement of its own")
			}
			return true
		})
	})
	return bad
}

func length(t *tree) (bad []string) {
	for _, f := range t.files {
		if n := f.lines(); n > maxLines && !f.generated() {
			bad = append(bad, fmt.Sprintf("%s: %d lines, at most %d are allowed", f.path, n, maxLines))
		}
	}
	return bad
}

func packageComment(t *tree) (bad []string) {
	type pkg struct{ dir, name string }
	comments, hasCode := map[pkg][]string{}, map[pkg]bool{}
	t.goFiles(func(f *file) {
		p := pkg{f.dir(), f.ast.Name.Name}
		if f.ignored() || strings.HasSuffix(p.name, "_test") {
			return
		}
		if !f.isTest() {
			hasCode[p] = true
		}
		if _, ok := comments[p]; !ok {
			comments[p] = nil
		}
		if f.ast.Doc != nil && strings.TrimSpace(f.ast.Doc.Text()) != "" {
			comments[p] = append(comments[p], f.path)
		}
	})
	for p, files := range comments {
		switch {
		case hasCode[p] && len(files) == 0:
			bad = append(bad, fmt.Sprintf("%s: package %s has no comment that says what it is for", p.dir, p.name))
		case len(files) > 1:
			slices.Sort(files)
			bad = append(bad, fmt.Sprintf("%s: package %s has %d comments, want one: %v", p.dir, p.name, len(files), files))
		}
	}
	slices.Sort(bad)
	return bad
}

func gofmt(t *tree) (bad []string) {
	t.goFiles(func(f *file) {
		if out, err := format.Source(f.src); err != nil || !bytes.Equal(out, f.src) {
			bad = append(bad, fmt.Sprintf("%s: not formatted: run gofmt -w", f.path))
		}
	})
	return bad
}

// TestArchitecture wants every package in the tree of ARCHITECTURE.md: by its path, or by its name in the entry of a folder around it.
func TestArchitecture(t *testing.T) {
	text, err := os.ReadFile(filepath.Join(root, "ARCHITECTURE.md"))
	require.NoError(t, err)
	_, text, _ = bytes.Cut(text, []byte("## The tree"))
	text, _, _ = bytes.Cut(text, []byte("\n## "))
	entries := map[string]string{} // the table's rows, by folder
	for _, m := range regexp.MustCompile("(?m)^\\| `(\\S+)` .*").FindAllStringSubmatch(string(text), -1) {
		entries[m[1]] = m[0]
	}
	seen := map[string]bool{}
	mustTree(t).goFiles(func(f *file) {
		dir := f.dir()
		if seen[dir] || inside(dir, "examples") {
			return
		}
		seen[dir] = true
		around := dir
		for entries[around] == "" && around != "." {
			around = path.Dir(around)
		}
		if !regexp.MustCompile(`\b` + path.Base(dir) + `\b`).MatchString(entries[around]) {
			t.Errorf("%s: the tree of ARCHITECTURE.md does not say what it is for", dir)
		}
	})
}

// TestPackageNames keeps the name of each internal package unique, so that a name in code or in a document means one thing.
func TestPackageNames(t *testing.T) {
	dirs := map[string]string{}
	mustTree(t).goFiles(func(f *file) {
		name := path.Base(f.dir())
		if !strings.Contains("/"+f.dir(), "/internal/") {
			return
		}
		if other := dirs[name]; other != "" && other != f.dir() {
			t.Errorf("%s and %s have the same name", other, f.dir())
		}
		dirs[name] = f.dir()
	})
}

// leaks finds what belongs to one developer's machine: paths of its home and
// mirrors of package registries. The patterns are split so that this file has
// none of them.
var leaks = []*regexp.Regexp{
	regexp.MustCompile("(^|[^A-Za-z0-9_.~/-])/(wo" + "rk|ho" + "me|ro" + "ot|Us" + "ers)/[A-Za-z0-9._-]"),
	regexp.MustCompile("(?i)pro" + `xy\.golang\.org|py` + `pi\.org|pythonho` + `sted\.org|npm` + `js\.org|crates\.` + "io"),
	regexp.MustCompile("(?i)(GOPRO" + `XY|index[-_]u` + `rl|_REGI` + `STRY)\s*[= ]\s*["']?https?://(10|127|172|192|local)`),
}

// leak returns the lines of a text that have a leak.
func leak(name string, text []byte) (bad []string) {
	if bytes.IndexByte(text, 0) >= 0 {
		return nil // not a text
	}
	for i, line := range bytes.Split(text, []byte("\n")) {
		for _, re := range leaks {
			if m := re.Find(line); m != nil {
				bad = append(bad, fmt.Sprintf("%s:%d: %q is of one machine", name, i+1, m))
			}
		}
	}
	return bad
}

// trackedFiles calls fn for each file that git tracks, with its mode in git.
func trackedFiles(t *testing.T, fn func(name, mode string)) {
	out, err := exec.Command("git", "-C", root, "ls-files", "-s", "-z").Output()
	if err != nil {
		t.Skip("not a git checkout")
	}
	for line := range strings.SplitSeq(strings.TrimRight(string(out), "\x00"), "\x00") {
		about, name, _ := strings.Cut(line, "\t")
		fn(name, strings.Fields(about)[0])
	}
}

func TestNoLeaks(t *testing.T) {
	long.Slow(t)
	trackedFiles(t, func(name, _ string) {
		info, err := os.Lstat(filepath.Join(root, name))
		if err != nil || !info.Mode().IsRegular() || info.Size() > 4<<20 || path.Base(name) == "go.sum" {
			return
		}
		text, err := os.ReadFile(filepath.Join(root, name))
		require.NoError(t, err)
		for _, problem := range leak(name, text) {
			t.Error(problem)
		}
	})
}

// maxBytes bounds a tracked file; large lists those that may be larger, and how large. Binary files that are data are
// tracked under testdata or by name, in large or in data.
const maxBytes = 64 << 10

var (
	large = map[string]int64{"examples/moe/weights/model.safetensors": 8 << 20, "internal/compute/gpu/kernels/reduce.ptx": 256 << 10,
		"internal/compute/gpu/kernels/lanes.ptx": 256 << 10, "internal/compute/gpu/kernels/rows.ptx": 256 << 10,
		"THIRD_PARTY_LICENSES": 256 << 10, "bindings/python/THIRD_PARTY_LICENSES": 256 << 10}
	data = []string{"examples/moe/weights/reference.safetensors"}
)

// programs are how files begin that a machine runs: ELF, Mach-O of both orders and widths and of several machines, PE,
// WebAssembly, archives of objects.
var programs = []string{"\x7fELF", "\xfe\xed\xfa\xce", "\xfe\xed\xfa\xcf", "\xce\xfa\xed\xfe", "\xcf\xfa\xed\xfe",
	"\xca\xfe\xba\xbe", "MZ", "\x00asm", "!<arch>\n"}

// tracked says what is wrong with a tracked file: it was built, or it is too large.
func tracked(name, mode string, size int64, head []byte) (bad []string) {
	_, isLarge := large[name]
	binary := bytes.IndexByte(head, 0) >= 0
	switch {
	case slices.ContainsFunc(programs, func(p string) bool { return bytes.HasPrefix(head, []byte(p)) && (p != "MZ" || binary) }):
		bad = append(bad, name+": a program that was built: only its source is tracked")
	case mode == "100755" && !bytes.HasPrefix(head, []byte("#!")):
		bad = append(bad, name+": executable, and no script")
	case binary && !isLarge && !slices.Contains(data, name) && !strings.Contains("/"+name, "/testdata/"):
		bad = append(bad, name+": not a text: if it is data, name it in internal/testing/lint")
	}
	if limit := max(maxBytes, large[name]); size > limit {
		bad = append(bad, fmt.Sprintf("%s: %d bytes, at most %d are allowed", name, size, limit))
	}
	return bad
}

func TestTrackedFiles(t *testing.T) {
	trackedFiles(t, func(name, mode string) {
		f, err := os.Open(filepath.Join(root, name))
		if err != nil {
			return // removed, and not yet in git
		}
		defer f.Close()
		info, err := f.Stat()
		require.NoError(t, err)
		if !info.Mode().IsRegular() {
			return
		}
		head := make([]byte, 8<<10)
		n, err := io.ReadFull(f, head)
		if err != io.EOF && err != io.ErrUnexpectedEOF {
			require.NoError(t, err)
		}
		for _, problem := range tracked(name, mode, info.Size(), head[:n]) {
			t.Error(problem)
		}
	})
}
