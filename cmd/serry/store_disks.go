package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/store"
)

// diskPaths returns the disks that the value of one --disk names. Commas and semicolons separate them, and ~ is the home directory. Earlier
// releases did not split the value, so it is kept whole if a disk exists under that exact name. literal is true if that is a directory
// whose name would otherwise have been split or changed.
func diskPaths(value string) (paths []string, literal bool) {
	for _, path := range strings.FieldsFunc(value, func(r rune) bool { return r == ',' || r == ';' }) {
		path = strings.TrimSpace(path)
		if home, err := os.UserHomeDir(); err == nil && (path == "~" || strings.HasPrefix(path, "~/")) {
			path = home + path[1:]
		}
		if path != "" {
			paths = append(paths, path)
		}
	}
	if len(paths) == 0 {
		return []string{""}, false
	}
	about, err := os.Stat(value)
	if err == nil && about.IsDir() {
		_, err = os.Stat(filepath.Join(value, "serry.volume"))
	}
	if err == nil {
		return []string{value}, paths[0] != value && about.IsDir()
	}
	return paths, false
}

// splitDisks replaces each --disk value with the disks that it names. If each value has its own --disk-size, its disks all get that size.
func (v *serveFlags) splitDisks(warnings io.Writer) {
	var disks []string
	var sizes []int64
	for i, value := range v.disks {
		paths, literal := diskPaths(value)
		if literal {
			fmt.Fprintf(warnings, "serry: warning: using %q as one directory, because it holds a disk; delete it to use the paths that it names\n", value)
		}
		for _, path := range paths {
			disks, sizes = append(disks, path), append(sizes, v.diskSize(i))
		}
	}
	if len(v.diskSizes) == len(v.disks) {
		v.diskSizes = sizes
	}
	v.disks = disks
}

// mountDisks mounts all disks. It skips a failed disk with a warning, unless the client would then contribute nothing.
func (v *serveFlags) mountDisks(ctx context.Context, client *store.Client, notices io.Writer) error {
	var failures []error
	for i, path := range v.disks {
		disk, err := client.MountDisk(ctx, path, v.diskSize(i))
		switch absolute, _ := filepath.Abs(path); {
		case errors.Is(err, store.ErrDiskFailed):
			failures = append(failures, err)
		case err != nil:
			return err
		case !v.json:
			fmt.Fprintf(notices, "serry: using up to %s of the disk %s\n", bytesize.Text(disk.Size()), absolute)
		}
	}
	if len(client.Segments()) == 0 && v.memoryFile == "" {
		return errors.Join(failures...)
	}
	for _, err := range failures {
		fmt.Fprintf(notices, "serry: warning: starting without a disk; repair it, and restart this process: %v\n", err)
	}
	if a, b := sharingFileSystem(v.disks); a != "" && len(v.diskSizes) == 0 {
		fmt.Fprintf(notices, "serry: warning: %s and %s are on one file system, and each counts on 90%% of its free space; give --disk-size\n", a, b)
	}
	return nil
}

// diskSize returns the --disk-size of a disk, or 0.
func (v *serveFlags) diskSize(i int) int64 {
	if len(v.diskSizes) == 0 {
		return 0
	}
	if len(v.diskSizes) == len(v.disks) {
		return v.diskSizes[i]
	}
	return v.diskSizes[len(v.diskSizes)-1] // as with any flag, the last one counts
}

// sharingFileSystem returns two of the disks that are directories on one file system, or empty strings.
func sharingFileSystem(disks []string) (a, b string) {
	first := map[uint64]string{}
	for _, name := range disks {
		if about, err := os.Stat(name); err == nil && about.IsDir() {
			device := uint64(about.Sys().(*syscall.Stat_t).Dev)
			if other, ok := first[device]; ok {
				return other, name
			}
			first[device] = name
		}
	}
	return "", ""
}
