package flight

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// DefaultPrefix is what names of dumps for torch begin with; the rank follows.
const DefaultPrefix = "serry_trace_rank_"

// Dump writes what is remembered into a directory, which it makes: <prefix><rank> for torch (prefix "" is DefaultPrefix) and
// operations.<rank>.<incarnation>.jsonl. It returns their paths. Dumps before of the same name are replaced, each whole.
// On an error no file is left half-written, nor one of the two without the other, unless the first was there before.
//
// `python -m torch.distributed.flight_recorder.fr_trace DIR` compares the dumps of all ranks; where ranks were lost, with
// --allow-incomplete-ranks.
func (s *State) Dump(dir, prefix string) (paths []string, err error) {
	if s == nil {
		return nil, nil
	}
	if prefix == "" {
		prefix = DefaultPrefix
	}
	lines := fmt.Sprintf("operations.%d.%d.jsonl", s.cfg.Rank, s.cfg.Incarnation)
	switch last := prefix[len(prefix)-1]; {
	case strings.ContainsRune(prefix, filepath.Separator), last >= '0' && last <= '9', strings.Contains(lines, prefix):
		return nil, fmt.Errorf("prefix %q of dumps: want a name that does not end in a digit and is no part of %s", prefix, lines)
	}
	paths, err = dump(dir, []file{{lines, s.WriteJSON}, {fmt.Sprintf("%s%d", prefix, s.cfg.Rank), s.WriteTorch}})
	if err != nil {
		return nil, fmt.Errorf("rank %d cannot write its flight recorder dump to %s: %w; check free space and permissions, or set SERRY_FR_DIR",
			s.cfg.Rank, dir, err)
	}
	return paths, nil
}

type file struct {
	name  string
	write func(io.Writer) error
}

// dump writes all files beside their places and then moves them there.
func dump(dir string, files []file) (paths []string, err error) {
	if parent := filepath.Dir(dir); parent == DefaultDir() {
		if err := makePrivate(parent); err != nil {
			return nil, err
		}
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	var temps []string
	defer func() {
		for _, t := range temps {
			_ = os.Remove(t)
		}
	}()
	for _, f := range files {
		t, err := write(dir, f.write)
		if t != "" {
			temps = append(temps, t)
		}
		if err != nil {
			return nil, err
		}
	}
	for i, f := range files {
		path := filepath.Join(dir, f.name)
		if err := os.Rename(temps[i], path); err != nil {
			for _, p := range paths {
				_ = os.Remove(p)
			}
			return nil, err
		}
		paths = append(paths, path)
	}
	return paths, nil
}

// write makes a temporary file, whose name torch's analyser passes over: it ends in no digit and contains no prefix.
func write(dir string, to func(io.Writer) error) (name string, err error) {
	f, err := os.CreateTemp(dir, ".partial.*.tmp")
	if err != nil {
		return "", err
	}
	b := bufio.NewWriterSize(f, 1<<16)
	if err = to(b); err == nil {
		err = b.Flush()
	}
	if err == nil {
		err = f.Chmod(0o644)
	}
	return f.Name(), cmp.Or(err, f.Close())
}

// Prune removes the oldest directories of dumps whose names match the pattern, but for the last keep: an error that comes
// again and again must not fill the disk. Files that are no dumps stay, and their directory with them.
func Prune(dir, pattern string, keep int) {
	type old struct {
		path string
		at   time.Time
	}
	var all []old
	paths, _ := filepath.Glob(filepath.Join(dir, pattern))
	for _, p := range paths {
		if st, err := os.Lstat(p); err == nil && st.IsDir() {
			all = append(all, old{p, st.ModTime()})
		}
	}
	slices.SortFunc(all, func(a, b old) int { return a.at.Compare(b.at) })
	for _, o := range all[:max(len(all)-keep, 0)] {
		for _, mine := range []string{DefaultPrefix + "*", "operations.*.jsonl"} {
			files, _ := filepath.Glob(filepath.Join(o.path, mine))
			for _, f := range files {
				_ = os.Remove(f)
			}
		}
		_ = os.Remove(o.path)
	}
}
