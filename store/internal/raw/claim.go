package raw

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bug"
)

// ErrOwned means that another process owns the device.
var ErrOwned = errors.New("it has another owner")

// timing is in a variable so that tests can shorten it.
var timing = struct {
	beat    time.Duration // the time between two heartbeats
	settle  time.Duration // how long a new owner waits before it checks that no competitor has overwritten its record
	silence time.Duration // how long a heartbeat must stand still before its owner can be replaced
}{time.Second, 250 * time.Millisecond, 6 * time.Second}

// claim is this process's ownership of a device. It writes the owner's record on the device, and renews its heartbeat until release.
type claim struct {
	medium  medium
	usable  func() error  // checked at each renewal; an error ends the claim
	renewed atomic.Int64  // the host.Nanotime at which the last successful renewal began
	lost    chan struct{} // closed when the claim ends other than by release
	stop    chan struct{}

	mu      sync.Mutex
	self    record
	page    []byte
	problem error // why the claim has ended
}

func thisProcess(lock string) record {
	id, _ := host.Identity()
	machine, _ := os.ReadFile("/etc/machine-id")
	clip := func(text string) string { return text[:min(len(text), textBytes)] }
	r := record{pid: uint32(os.Getpid()), host: clip(id.Hostname), machine: clip(strings.TrimSpace(string(machine))), boot: clip(id.BootID), lock: lock}
	_, _ = rand.Read(r.token[:])
	return r
}

func newClaim(m medium, self record) *claim {
	return &claim{medium: m, usable: func() error { return nil }, self: self, page: Aligned(pageBytes), lost: make(chan struct{}), stop: make(chan struct{})}
}

func (c *claim) read() (record, error) {
	_, err := c.medium.ReadAt(c.page, recordAt)
	return decodeRecord(c.page), err
}

func (c *claim) write(r record) error {
	r.encode(c.page)
	_, err := c.medium.WriteAt(c.page, recordAt)
	return err
}

// acquire makes this process the owner, and starts its heartbeat. If two processes find no owner, both write their record, and the later
// write wins.
func (c *claim) acquire(takeOver bool) error {
	if err := c.awaitVacancy(takeOver); err != nil {
		return err
	}
	found := bytes.Clone(c.page)
	began := host.Nanotime()
	other, err := c.read()
	if err != nil {
		return err
	}
	if !bytes.Equal(found, c.page) {
		return fmt.Errorf("%w: %v", ErrOwned, other)
	}
	if err := c.write(c.self); err != nil {
		return err
	}
	wait := timing.settle
	if time.Duration(host.Nanotime()-began) > wait { // another process may have won meanwhile, and needs time to see this write
		wait = timing.silence
	}
	time.Sleep(wait)
	if err := c.renew(); err != nil {
		return err
	}
	go c.beat()
	return nil
}

// awaitVacancy returns nil if the device has no owner, or one that may be replaced. It leaves the record that it last read in c.page.
func (c *claim) awaitVacancy(takeOver bool) error {
	old, err := c.read()
	sameBoot := old.boot == c.self.boot
	// Within one boot, holding the same kernel lock proves that the old owner is gone.
	if err != nil || blank(c.page) || sameBoot && old.lock == c.self.lock {
		return err
	}
	first := bytes.Clone(c.page)
	for end := time.Now().Add(timing.silence); time.Now().Before(end); {
		time.Sleep(timing.beat / 4)
		now, err := c.read()
		if err != nil || blank(c.page) {
			return err
		}
		if now != (record{}) && !bytes.Equal(first, c.page) {
			return fmt.Errorf("%w: %v", ErrOwned, now)
		}
	}
	if takeOver || old == (record{}) || sameBoot || old.host == c.self.host && old.machine == c.self.machine {
		return nil
	}
	return fmt.Errorf("%w: %v, which has been silent for %v; if that process has ended or its host is off, run serry store serve once with --take-over",
		ErrOwned, old, timing.silence)
}

func (c *claim) beat() {
	defer bug.Caught()
	for {
		select {
		case <-c.stop:
			return
		case <-c.lost:
			return
		case <-time.After(timing.beat):
			_ = c.renew() // check reports a lasting failure
		}
	}
}

func (c *claim) renew() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.problem != nil {
		return c.problem
	}
	if err := c.usable(); err != nil {
		return c.lose(err)
	}
	began := host.Nanotime()
	now, err := c.read()
	switch {
	case err != nil:
		return err
	case now == (record{}):
		return c.lose(errors.New("the record of its owner was overwritten"))
	case now.token != c.self.token:
		return c.lose(fmt.Errorf("%w: %v", ErrOwned, now))
	}
	c.self.beat++
	if err := c.write(c.self); err != nil {
		return err
	}
	c.renewed.Store(began)
	return nil
}

// lose ends the claim, and returns why. c.mu is held.
func (c *claim) lose(why error) error {
	c.problem = why
	c.renewed.Store(-int64(timing.silence))
	close(c.lost)
	return why
}

// check returns nil if no other process can have become the owner. If the last renewal was too long ago, it renews the claim first.
func (c *claim) check() error {
	if time.Duration(host.Nanotime()-c.renewed.Load()) < timing.silence/2 {
		return nil
	}
	return c.renew()
}

// release ends the heartbeat, and erases the owner's record if it still names this process.
func (c *claim) release() error {
	close(c.stop)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.problem != nil {
		return nil
	}
	c.problem = os.ErrClosed
	c.renewed.Store(-int64(timing.silence))
	now, err := c.read()
	if err != nil || now.token != c.self.token {
		return err
	}
	return errors.Join(c.write(record{}), c.medium.Sync())
}
