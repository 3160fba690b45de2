// Package mutate breaks production code one line at a time, to see whether the checkers notice. The code has no hooks for
// that: Write makes changed copies of its files, and "go build -overlay" or "go test -overlay" builds with them.
//
// The mutations of a table are all in one build, and one of them, or none, is chosen at run time (package broken).
package mutate

import (
	"bytes"
	"encoding/json"
	"fmt"
	"go/format"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// Mutation breaks one line. Entries with the same Name form one mutation in several places.
type Mutation struct {
	Name     string // describes the bug that the checker must find
	Property string // the promise that it breaks: P1 to P11, S1 to S5, or its name
	File     string // relative to the root of the module
	Old      string // occurs exactly once in File
	New      string // the replacement: Go source that behaves like Old unless broken.Is(Name)
	Test     string // if set, the package and the test that must then fail
}

func (m *Mutation) String() string { return fmt.Sprintf("mutation %q of %s", m.Name, m.File) }

// Names returns the distinct names of a table, in order. A mutation's number is its position in that list, from 1.
func Names(ms []Mutation) (names []string) {
	for _, m := range ms {
		if !slices.Contains(names, m.Name) {
			names = append(names, m.Name)
		}
	}
	return names
}

const brokenDir = "internal/testing/broken"

// Write writes mutated copies of the module's files to dir, and an overlay that replaces the originals with them. It returns an error that
// names any entry which no longer fits the code.
func Write(root, dir string, ms []Mutation) (overlay string, err error) {
	if root, err = filepath.Abs(root); err != nil {
		return "", err
	}
	if dir, err = filepath.Abs(dir); err != nil {
		return "", err
	}
	mod, err := os.ReadFile(filepath.Join(root, "go.mod"))
	if err != nil {
		return "", fmt.Errorf("mutate: no module at %s: %w", root, err)
	}
	path := regexp.MustCompile(`(?m)^module (\S+)`).FindSubmatch(mod)
	if path == nil {
		return "", fmt.Errorf("mutate: %s names no module", filepath.Join(root, "go.mod"))
	}
	names := Names(ms)
	files := map[string][]edit{}
	var order []string
	for i := range ms {
		e, err := locate(root, &ms[i], names)
		if err != nil {
			return "", err
		}
		f := ms[i].File
		if files[f] == nil {
			order = append(order, f)
		}
		files[f] = append(files[f], e)
	}
	replace := map[string]string{}
	put := func(file string, text []byte) error {
		to := filepath.Join(dir, filepath.FromSlash(file))
		if err := os.MkdirAll(filepath.Dir(to), 0o755); err != nil {
			return err
		}
		replace[filepath.Join(root, filepath.FromSlash(file))] = to
		return os.WriteFile(to, text, 0o644)
	}
	for _, f := range order {
		text, err := apply(root, f, string(path[1]), files[f])
		if err == nil {
			err = put(f, text)
		}
		if err != nil {
			return "", err
		}
	}
	if err := put(brokenDir+"/names.go", fmt.Appendf(nil, "package broken\n\nvar names = %#v\n", names)); err != nil {
		return "", err
	}
	b, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	overlay = filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, b, 0o644)
}

// edit is a located mutation: its offset in the file, and the text to insert.
type edit struct {
	m    *Mutation
	at   int
	text string
}

var asks = regexp.MustCompile(`\bbroken\.Is\("([^"]*)"\)`)

// locate finds a mutation's place in its file, and turns each call of broken.Is into a comparison with the mutation's number.
func locate(root string, m *Mutation, names []string) (e edit, err error) {
	if m.Name == "" || m.Property == "" {
		return e, fmt.Errorf("mutate: %v: it needs a name and the property that it breaks", m)
	}
	src, err := os.ReadFile(filepath.Join(root, filepath.FromSlash(m.File)))
	if err != nil {
		return e, fmt.Errorf("mutate: %v: %w", m, err)
	}
	if n := strings.Count(string(src), m.Old); m.Old == "" || n != 1 {
		return e, fmt.Errorf("mutate: %v: what it replaces occurs %d times, not once: fit the table to the code: %q", m, n, m.Old)
	}
	found := asks.FindAllStringSubmatch(m.New, -1)
	if len(found) == 0 {
		return e, fmt.Errorf("mutate: %v: its new text does not ask broken.Is(%q), so it would always be in force", m, m.Name)
	}
	for _, f := range found {
		if f[1] != m.Name {
			return e, fmt.Errorf("mutate: %v: its new text asks broken.Is(%q)", m, f[1])
		}
	}
	is := fmt.Sprintf("(broken.Chosen == %d)", slices.Index(names, m.Name)+1)
	return edit{m, strings.Index(string(src), m.Old), asks.ReplaceAllString(m.New, is)}, nil
}

// apply makes the edits of one file. It adds the import on the line of the package clause, so that line numbers stay the same up to the
// first edit.
func apply(root, file, module string, es []edit) ([]byte, error) {
	src, err := os.ReadFile(filepath.Join(root, filepath.FromSlash(file)))
	if err != nil {
		return nil, err
	}
	slices.SortFunc(es, func(a, b edit) int { return a.at - b.at })
	var out bytes.Buffer
	at := 0
	for i, e := range es {
		if e.at < at {
			return nil, fmt.Errorf("mutate: %v and %v change the same place: make one Old of it, or narrow one", es[i-1].m, e.m)
		}
		out.Write(src[at:e.at])
		out.WriteString(e.text)
		at = e.at + len(e.m.Old)
	}
	out.Write(src[at:])
	clause := regexp.MustCompile(`(?m)^package \w+`).FindIndex(out.Bytes())
	if clause == nil {
		return nil, fmt.Errorf("mutate: %s has no package clause", file)
	}
	text := slices.Concat(out.Bytes()[:clause[1]], fmt.Appendf(nil, "; import %q", module+"/"+brokenDir), out.Bytes()[clause[1]:])
	if _, err := format.Source(text); err != nil {
		return nil, fmt.Errorf("mutate: %s with its mutations is no Go any more: %w", file, err)
	}
	return text, nil
}
