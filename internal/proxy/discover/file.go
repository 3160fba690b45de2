package discover

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"strings"
)

const maxFileBytes = 1 << 20

// File is a Source that reads engine URLs from a file, one per line. To change the file, rename a complete new one into its place.
type File struct {
	path      string
	bootstrap int
}

func parseFile(text string, bootstrap int) (Source, error) {
	u, err := url.Parse(text)
	if err != nil || u.Host != "" || u.Path == "" {
		return nil, errors.New("want a file URL with an absolute path, such as file:///etc/serry/instances")
	}
	return File{u.Path, bootstrap}, nil
}

// Targets reads the file. Empty lines and comments from # on are skipped.
func (f File) Targets(context.Context) ([]Target, error) {
	if info, err := os.Stat(f.path); err == nil && !info.Mode().IsRegular() { // opening a pipe could block
		return nil, fmt.Errorf("%s is not a regular file", f.path)
	}
	file, err := os.Open(f.path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, maxFileBytes+1))
	if err != nil {
		return nil, err
	}
	if len(text) > maxFileBytes {
		return nil, fmt.Errorf("%s is larger than 1 MiB", f.path)
	}
	var targets []Target
	for i, line := range strings.Split(lineEnds.Replace(string(text)), "\n") {
		line, _, _ = strings.Cut(line, "#")
		if strings.TrimSpace(line) == "" {
			continue
		}
		source, err := Parse(line, f.bootstrap)
		target, fixed := source.(Target)
		if err == nil && !fixed {
			err = errors.New("want a URL such as http://10.0.0.1:8000")
		}
		if err != nil {
			return nil, fmt.Errorf("%s, line %d: %w", f.path, i+1, err)
		}
		targets = append(targets, target)
	}
	return targets, nil
}

func (f File) String() string { return "file://" + f.path }

var lineEnds = strings.NewReplacer("\r\n", "\n", "\r", "\n", "\ufeff", "")
