package disk

import (
	"errors"
	"fmt"
	"io"
)

// readIdentity returns the newest valid copy of the identity, and how many of the two copies equal it. It fails for an unknown format
// version.
func readIdentity(f file) (best identity, copies int, err error) {
	var doubtful uint32 // the version of a copy whose checksum does not match
	var failed []error
	for i := range int64(2) {
		b := make([]byte, slotBytes)
		if _, err := f.ReadAt(b, i*pageBytes); err != nil && err != io.EOF {
			failed = append(failed, err)
			continue
		}
		switch got, version, valid := decodeIdentity(b); {
		case !valid:
			doubtful = max(doubtful, version)
		case version != formatVersion:
			return best, 0, errVersion(version)
		case copies == 0 || got.generation > best.generation:
			best, copies = got, 1
		case got == best:
			copies++
		}
	}
	switch {
	case copies > 0:
		return best, copies, nil
	case doubtful > formatVersion:
		return best, 0, errVersion(doubtful)
	}
	return best, 0, errors.Join(failed...)
}

func errVersion(version uint32) error {
	return fmt.Errorf("it has format version %d, and this release reads version %d; use a newer serry or another directory", version, formatVersion)
}

// writeIdentity replaces one copy after the other, so that a crash leaves at least one valid.
func writeIdentity(f file, id identity) error {
	b := id.encode()
	for i := range int64(2) {
		if _, err := f.WriteAt(b, i*pageBytes); err != nil {
			return err
		}
		if err := f.Sync(); err != nil {
			return err
		}
	}
	return nil
}
