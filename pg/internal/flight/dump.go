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

// DefaultPrefix begins the file name of a dump for torch. The rank follows it.
const DefaultPrefix = "serry_trace_rank_"

// Dump creates dir, writes two files into it, and returns their paths: <prefix><rank> for torch, and operations.<rank>.<incarnation>.jsonl.
// An empty prefix means DefaultPrefix. Existing files are replaced atomically. After an error no file is left half-written, and neither
// new file is left without the other.
//
// `python -m torch.distributed.flight_recorder.fr_trace DIR` compares the dumps of all ranks. Add --allow-incomplete-ranks if ranks
// were lost.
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

// dump writes all files under temporary names, and then renames them.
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

// write writes a temporary file. torch's analyser ignores that file, because its name lacks the prefix and does not end in a digit.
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

// Prune removes all but the newest keep dump directories that match the pattern, so that a recurring error cannot fill the disk. Files
// other than dumps are kept, and so is their directory.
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
