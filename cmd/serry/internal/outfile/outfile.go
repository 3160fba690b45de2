// Package outfile opens the output files of long-running commands before the work starts. A path that cannot be written is then refused at
// once, and not after the work is done.
package outfile

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
)

// File is the destination of a result. An existing file keeps its content until the result is written.
type File struct {
	flag, name string
	file       *os.File // nil if the result goes to stdout, or is discarded
	fresh      bool     // Open has created the file
}

// Open opens the file name, which is the value of flag. "-" means stdout, and "" discards the result.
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

// JSON replaces the file's content with result as JSON, and closes the file. Call it only once.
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
	_ = f.file.Truncate(0) // fails harmlessly for a pipe or a terminal
	_, err = f.file.Write(b)
	if closeErr := f.file.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return fmt.Errorf("%s: %w", f.flag, err)
	}
	return nil
}

// Discard closes the file, and removes it if Open has created it. It does nothing once the result is written, so it can be deferred.
func (f *File) Discard() {
	if f.file != nil && f.file.Close() == nil && f.fresh {
		_ = os.Remove(f.name)
	}
}

// Dir checks that files can be created in the directory name, which is the value of flag. If the directory does not exist, Dir checks its
// nearest existing parent, and does not create it.
func Dir(flag, name string) error {
	dir, err := filepath.Abs(name)
	if err != nil {
		return fmt.Errorf("%s: %w", flag, err)
	}
	for {
		_, err = os.Stat(dir)
		if !errors.Is(err, os.ErrNotExist) || dir == filepath.Dir(dir) {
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
