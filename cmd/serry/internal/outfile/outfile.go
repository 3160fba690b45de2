// Package outfile is for the results of long work: where they go is opened before it, so that a name that cannot be written
// is refused then, and not when the work would be lost.
package outfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
)

// File is where a result will be written. What is there stays until then.
type File struct {
	flag, name string
	file       *os.File // nil: stdout, or nowhere
	fresh      bool     // it was not there
}

// Open opens what a flag names: "-" is stdout, "" is nowhere.
func Open(flag, name string) (*File, error) {
	f := &File{flag: flag, name: name}
	if name == "" || name == "-" {
		return f, nil
	}
	_, err := os.Stat(name)
	f.fresh = errors.Is(err, os.ErrNotExist)
	if f.file, err = os.OpenFile(name, os.O_WRONLY|os.O_CREATE, 0o644); err != nil {
		return nil, fmt.Errorf("%s: %w", flag, err)
	}
	return f, nil
}

// JSON writes the result for programs, in place of what is there. It is called once.
func (f *File) JSON(stdout io.Writer, result any) error {
	if f.name == "" {
		return nil
	}
	b, err := json.MarshalIndent(result, "", "  ")
	if err != nil {
		return err
	}
	b = append(b, '\n')
	if f.file == nil {
		_, err = stdout.Write(b)
		return err
	}
	_ = f.file.Truncate(0) // what cannot be cut is a pipe or a terminal
	_, err = f.file.Write(b)
	if closeErr := f.file.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return fmt.Errorf("%s: %w", f.flag, err)
	}
	return nil
}

// GiveUp leaves things as they were; after the result is written it does nothing.
func (f *File) GiveUp() {
	if f.file != nil && f.file.Close() == nil && f.fresh {
		_ = os.Remove(f.name)
	}
}

// Dir finds out whether files can be put into the directory that a flag names, which may have to be made then: it is not now.
func Dir(flag, name string) error {
	dir, err := filepath.Abs(name)
	if err != nil {
		return fmt.Errorf("%s: %w", flag, err)
	}
	for {
		if _, err = os.Stat(dir); !errors.Is(err, os.ErrNotExist) || dir == filepath.Dir(dir) {
			break
		}
		dir = filepath.Dir(dir)
	}
	f, err := os.CreateTemp(dir, ".serry-")
	if err != nil {
		return fmt.Errorf("%s %s: %w", flag, name, err)
	}
	_ = f.Close()
	return os.Remove(f.Name())
}
