package costs

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/base/race"
)

const (
	format        = 1 // the version of the file's format and of the measurements
	maxFileBytes  = 4096
	life          = 10 * time.Minute
	disturbedLife = 5 * time.Second // just long enough for ranks that start together to share the result
)

// An entry is the content of a cache file:
//
//	{"costs": {"hop": 61.5, ...}, "missing": ["no hop: ..."], "disturbed": false, "boot": "BOOT ID", "at": "RFC 3339"}
type entry struct {
	measurement
	Boot string    `json:"boot"`
	At   time.Time `json:"at"`
}

func (e entry) fresh() bool {
	age := time.Since(e.At)
	return age >= 0 && age < life && (!e.Disturbed || age < disturbedLife)
}

// parse decodes a cache file. It returns the zero entry if the file is invalid, has implausible values, or is from another boot.
func parse(text []byte, boot string) (e entry) {
	if json.Unmarshal(text, &e) != nil || e.Boot != boot {
		return entry{}
	}
	c := e.Costs
	all := [...]float64{c.Hop, c.Switch, c.Copy, c.Reduce, c.Latency, c.Message, c.Byte}
	for _, ns := range all {
		if ns < 0 || ns > float64(time.Second) || ns == 0 && len(e.Missing) == 0 {
			return entry{}
		}
	}
	e.Costs.Wire = 0
	return e
}

// cache is the file through which the processes of one user on one host share a measurement.
type cache struct {
	dir, name, boot string
	lockTimeout     time.Duration // how long to wait for another process that is measuring, since it may be stopped
}

// hostCache returns this process's cache. The file's name includes the settings that make processes on one host measure different values.
func hostCache(tmp string) cache {
	id, _ := host.Identity() // without a boot id, entries expire by age alone
	name := fmt.Sprintf("v%d-%s-%dcores-%dp", format, runtime.GOARCH, len(host.Allowed()), min(runtime.GOMAXPROCS(0), 2))
	if !pins() {
		name += "-unpinned"
	}
	if race.Enabled {
		name += "-race"
	}
	return cache{filepath.Join(tmp, fmt.Sprint("serry-costs-", os.Geteuid())), name + ".json", id.BootID, 50 * time.Millisecond}
}

func (c cache) path() string { return filepath.Join(c.dir, c.name) }

// open creates and opens the cache directory. It refuses a directory that another user owns or can access.
func (c cache) open() (*os.Root, error) {
	if err := os.Mkdir(c.dir, 0o700); err != nil && !os.IsExist(err) {
		return nil, err
	}
	named, err := os.Lstat(c.dir)
	if err != nil {
		return nil, err
	}
	if named.IsDir() && named.Mode()&0o077 == 0 && int(named.Sys().(*syscall.Stat_t).Uid) == os.Geteuid() {
		dir, err := os.OpenRoot(c.dir)
		if err != nil {
			return nil, err
		}
		if opened, err := dir.Stat("."); err == nil && os.SameFile(named, opened) {
			return dir, nil
		}
		dir.Close()
	}
	return nil, fmt.Errorf("%s is not a private directory of this user: remove it", c.dir)
}

func (c cache) read(dir *os.Root) entry {
	f, err := dir.OpenFile(c.name, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return entry{}
	}
	defer f.Close()
	text, _ := io.ReadAll(io.LimitReader(f, maxFileBytes))
	return parse(text, c.boot)
}

func (c cache) write(dir *os.Root, e entry) error {
	text, err := json.Marshal(e)
	if err != nil {
		return err
	}
	draft := fmt.Sprintf(".%x", fork.Rand.Uint64())
	if err = dir.WriteFile(draft, text, 0o600); err == nil {
		err = dir.Rename(draft, c.name)
	}
	if err != nil {
		_ = dir.Remove(draft)
	}
	return err
}

// lock takes an exclusive flock on the directory. It gives up when needless returns true or after timeout, since measuring without the
// lock is only less accurate.
func lock(dir *os.Root, timeout time.Duration, needless func() bool) (unlock func()) {
	f, err := dir.Open(".")
	if err != nil {
		return func() {}
	}
	fd, end := int(f.Fd()), time.Now().Add(timeout)
	for !needless() && syscall.Flock(fd, syscall.LOCK_EX|syscall.LOCK_NB) == syscall.EWOULDBLOCK && time.Now().Before(end) {
		time.Sleep(2 * time.Millisecond)
	}
	return func() {
		_ = syscall.Flock(fd, syscall.LOCK_UN) // unlock explicitly, because a forked child may share the descriptor
		f.Close()
	}
}
