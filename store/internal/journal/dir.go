package journal

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/serry-project/serry/internal/base/bug"
)

// FileName is the journal's file in a master's directory. It is a bbolt database with one bucket. The record digestName has the sum of
// the hashes of all other records, because bbolt does not notice damage to them.
const FileName = "state.db"

const digestName = "digest"

// closeTime is how long Close waits for a disk that does not answer.
const closeTime = 10 * time.Second

var bucket = []byte("records")

// file is a Journal in a bbolt database. bbolt's file lock keeps other masters out.
type file struct {
	exclusive
	db   *bbolt.DB
	path string
}

// OpenDir opens the journal in a directory, and creates both if necessary.
func OpenDir(dir string) (_ Journal, err error) {
	path := filepath.Join(dir, FileName)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("cannot create the master's state directory: %w", err)
	}
	if x, err := os.Stat(path); errors.Is(err, os.ErrNotExist) {
		if err := create(path); err != nil {
			return nil, fmt.Errorf("cannot create the master's state: %w", err)
		}
	} else if err == nil && x.Size() == 0 {
		return nil, damaged(path, "it is empty")
	}
	defer recoverDamage(path, debug.SetPanicOnFault(true), &err)
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{Timeout: 2 * time.Second, FreelistType: bbolt.FreelistMapType})
	switch {
	case errors.Is(err, bolterrors.ErrTimeout):
		return nil, fmt.Errorf("another master uses %s; give this one a directory of its own", dir)
	case errors.As(err, new(*os.PathError)):
		return nil, fmt.Errorf("cannot open the master's state: %w", err)
	case err != nil:
		return nil, damaged(path, err)
	}
	if !metaPagesIntact(path, db.Info().PageSize) {
		_ = db.Close()
		return nil, damaged(path, "wrong checksum of a meta page")
	}
	if d, err := os.Open(dir); err == nil {
		_ = d.Sync()
		_ = d.Close()
	}
	return &file{db: db, path: path}, nil
}

// create creates the database atomically, so that an empty file is always a sign of damage. If two masters start at once, only one creates
// it.
func create(path string) error {
	temporary := fmt.Sprintf("%s.%s", path, rand.Text())
	defer os.Remove(temporary)
	db, err := bbolt.Open(temporary, 0o600, nil)
	if err == nil {
		err = db.Close()
	}
	if err != nil {
		return err
	}
	if err := os.Link(temporary, path); err == nil || errors.Is(err, os.ErrExist) {
		return nil
	}
	return os.Rename(temporary, path) // the file system has no hard links
}

// metaPagesIntact reports whether both of bbolt's meta pages are valid. If one is damaged, bbolt may silently open the state before the
// last transaction, which may lack a tombstone. A crash cannot tear a meta page, because its content lies within one sector.
func metaPagesIntact(path string, pageBytes int) bool {
	const headerBytes, metaBytes = 16, 56
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	defer f.Close()
	for page := range 2 {
		var meta [metaBytes + 8]byte
		_, err := f.ReadAt(meta[:], int64(page*pageBytes+headerBytes))
		sum := fnv.New64a()
		_, _ = sum.Write(meta[:metaBytes])
		if err != nil || sum.Sum64() != binary.NativeEndian.Uint64(meta[metaBytes:]) {
			return false
		}
	}
	return true
}

// recoverDamage turns a panic of bbolt on a damaged page into an error, and restores the panic-on-fault setting. It must be deferred.
func recoverDamage(path string, panicOnFault bool, err *error) {
	debug.SetPanicOnFault(panicOnFault)
	if r := recover(); r != nil {
		*err = damaged(path, r)
	}
}

func damaged(path string, why any) error {
	return fmt.Errorf("%s is damaged (%v); delete it to start a new pool, with empty memory and disks", path, why)
}

func hash(name, value []byte) uint64 {
	return xxhash.Sum64(binary.LittleEndian.AppendUint64(bytes.Clone(name), xxhash.Sum64(value)))
}

func storedDigest(b *bbolt.Bucket) uint64 {
	if v := b.Get([]byte(digestName)); len(v) == 8 {
		return binary.LittleEndian.Uint64(v)
	}
	return 0
}

func (f *file) Load(context.Context) (records map[string][]byte, err error) {
	defer recoverDamage(f.path, debug.SetPanicOnFault(true), &err)
	records = map[string][]byte{}
	return records, f.db.View(func(tx *bbolt.Tx) error {
		b := tx.Bucket(bucket)
		if b == nil {
			if name, _ := tx.Cursor().First(); name != nil {
				return damaged(f.path, "it has no records")
			}
			return nil
		}
		var digest uint64
		_ = b.ForEach(func(name, value []byte) error {
			if string(name) != digestName && len(value) <= MaxValue {
				records[string(name)], digest = bytes.Clone(value), digest+hash(name, value)
			}
			return nil
		})
		if digest != storedDigest(b) || len(records) == 0 {
			return damaged(f.path, "wrong checksum")
		}
		return nil
	})
}

// await runs fn, and stops waiting for it when ctx ends: a write to a disk that hangs cannot be interrupted.
func (f *file) await(ctx context.Context, verb string, fn func() error) (err error) {
	done := make(chan error, 1)
	go func() {
		defer bug.Caught()
		done <- fn()
	}()
	select {
	case err = <-done:
	case <-ctx.Done():
		err = fmt.Errorf("its disk does not answer: %w", ctx.Err())
	}
	if err != nil {
		return fmt.Errorf("cannot %s %s: %w", verb, f.path, err)
	}
	return nil
}

func (f *file) Apply(ctx context.Context, changes []Change) error {
	return f.await(ctx, "write", func() error { return f.update(changes) })
}

func (f *file) update(changes []Change) error {
	return f.db.Update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists(bucket)
		if err != nil {
			return err
		}
		digest := storedDigest(b)
		for _, c := range changes {
			name := []byte(c.Name)
			if old := b.Get(name); old != nil {
				digest -= hash(name, old)
			}
			if c.Value == nil {
				err = b.Delete(name)
			} else {
				digest, err = digest+hash(name, c.Value), b.Put(name, c.Value)
			}
			if err != nil {
				return err
			}
		}
		return b.Put([]byte(digestName), binary.LittleEndian.AppendUint64(nil, digest))
	})
}

func (f *file) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), closeTime)
	defer cancel()
	return f.await(ctx, "close", f.db.Close)
}
