package bootstrap

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/cluster/joinreport"
	"github.com/serry-project/serry/internal/cluster/scheduler"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/rendezvous"
)

// These are the keys in the rendezvous, and the special values that foundedKey can hold.
const (
	worldKey    = "world"
	declinedKey = "declined"
	foundedKey  = "founded"
	previousKey = "previous"

	foundersMark = "="
	runsMark     = "+"
	closedMark   = "!"
)

const newRunID = "a new run id (TORCHELASTIC_RUN_ID; serry run: --run-id)"

// rankKey returns the key under which a rank's address is stored.
func rankKey(r int) string { return fmt.Sprintf("rank/%d", r) }

// in returns a view of the store with only the keys of this world.
func (id *Identity) in(st rendezvous.Store) rendezvous.Store {
	return rendezvous.Prefix(st, fmt.Sprintf("%x", id.World))
}

// registrationWait is how long a joiner waits at a rendezvous that has no world. If the rendezvous has restarted, live members register
// their world again within seconds.
const registrationWait = 10 * time.Second

// Restart is the error that makes Join start over. It has three causes: the rendezvous now has another world, the world in Over must be
// replaced, or the world was founded without this process.
type Restart struct {
	Why  string
	Over []byte // the encoded identity of a world whose members are all gone, or nil
}

func (e *Restart) Error() string { return e.Why }

// closedError returns an error if b, the value of foundedKey, records that the world must not be founded.
func closedError(b []byte) error {
	switch why, is := strings.CutPrefix(string(b), closedMark); {
	case !is:
		return nil
	case why == "":
		return &Restart{Why: "a world runs already"}
	default:
		return &Mismatch{why}
	}
}

// peek reads a key without waiting for it. It returns nil if the key does not exist.
func peek(ctx context.Context, st rendezvous.Store, key string) ([]byte, error) {
	b, err := st.CompareAndSet(ctx, key, []byte("-"), []byte("-"))
	if err != nil || len(b) == 0 || string(b) == "-" {
		return nil, err
	}
	return b, nil
}

// Config describes the process and the world that it wants to join. The fields are those of pg.Config.
type Config struct {
	Rank, Size, Capacity int
	Name                 string
	Rejoin               bool
	Launched             knob.Range // the sizes of serry run --nnodes MIN:MAX, or zero
	Store                rendezvous.Store
	Peers                []string
	Witness              string
	Terms                Terms // the settings of a new world, if this process proposes one
	Task                 scheduler.Task
	Log                  *slog.Logger
}

// isLate reports whether a launcher has started this process beside the founders, which may still take long to come.
func (c *Config) isLate() bool { return c.Launched.Min > 0 && c.Rank >= c.Launched.Min }

// Finder finds the world that a process is to join, and proposes one if there is none.
type Finder struct {
	cfg   Config
	store rendezvous.Store // the keys for worlds of this name; nil without a Store
}

// NewFinder returns a finder for one attempt to join.
func NewFinder(cfg Config) *Finder {
	f := &Finder{cfg: cfg}
	if cfg.Store != nil {
		f.store = rendezvous.Prefix(cfg.Store, "serry/"+cfg.Name)
	}
	return f
}

// Target is the world that a Finder has found.
type Target struct {
	Identity
	Founds bool // the world has not started yet, and this process is one of its initial ranks
	// Foreign is set if the world belongs to another job. It is the error of the join, unless all members of that world are gone.
	Foreign error

	invited [][]byte         // addresses of members that are known without the rendezvous
	all     rendezvous.Store // the same as Finder.store
	own     rendezvous.Store // the keys of this world alone; nil without a Store

	expectsHosts bool // further hosts may join
	obstacles    obstacles
}

// Find returns the world to join. over identifies a world that must be replaced; it is Restart.Over from the previous attempt, or nil.
func (f *Finder) Find(ctx context.Context, over []byte) (*Target, error) {
	defer WarnOf(ctx, f.cfg.Log, "still looking up the world; check that the rendezvous, and the witness if there is one, are running")()
	id, addrs, founds, err := f.discover(ctx, over)
	if err != nil {
		return nil, err
	}
	if err := checkFileLimit(id.Size); err != nil {
		return nil, err
	}
	if id.secret.IsSet() && f.cfg.Witness == "" && id.Terms.Witness != "" {
		// Do not adopt the witness's URL from the store. It can name a password file, and nothing has authenticated the stored identity
		// yet.
		return nil, &Mismatch{"the world has a witness, and SERRY_WITNESS is not set here: with SERRY_SECRET, every rank must set it"}
	}
	t := &Target{Identity: id, Founds: founds, invited: addrs, all: f.store, expectsHosts: f.cfg.Launched.Max > 0}
	if f.store != nil {
		t.own = id.in(f.store)
	}
	if err := f.checkJob(ctx, t); err != nil {
		return nil, err
	}
	if over != nil && founds {
		if err := t.own.Set(ctx, previousKey, over); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// discover finds the world in the invitations or in the store, and proposes a new one if none is running.
func (f *Finder) discover(ctx context.Context, over []byte) (id Identity, addrs [][]byte, founds bool, err error) {
	id, addrs, err = f.invited()
	if err != nil || len(addrs) > 0 {
		return id, addrs, false, err
	}
	for begin := time.Now(); ; {
		b, err := f.latest(ctx, over)
		if err == nil {
			err = id.decodeStored(b)
		}
		if err != nil {
			return id, nil, false, err
		}
		how, err := peek(ctx, id.in(f.store), foundedKey)
		if err == nil && fromEarlierRound(ctx, f.store, &f.cfg, &id, how) {
			f.cfg.Log.Info("replacing the world of an earlier torchrun round", "world", fmt.Sprintf("%x", id.World[:4]))
			over = b
			continue
		}
		if err == nil && how == nil && f.cfg.isLate() {
			if err := pause(ctx, 200*time.Millisecond); err != nil {
				return id, nil, false, fmt.Errorf("the first hosts have not started the world: %w", err)
			}
			continue
		}
		if err != nil || how == nil {
			// A joiner for a rank beyond the initial ones is no founder, and must wait until the world is founded.
			late := f.cfg.Rejoin && f.cfg.Rank >= id.Size
			return id, nil, f.cfg.Rank >= 0 && f.cfg.Rank < f.cfg.Size && !late, err
		}
		no := closedError(how)
		if no == nil {
			return id, nil, false, nil
		}
		if !errors.As(no, new(*Restart)) {
			return id, nil, false, fmt.Errorf("%w (after fixing that, use "+newRunID+" or a new rendezvous)", no)
		}
		if time.Since(begin) > goneFor {
			over = b // this world was closed by a process that died before it could propose the next one, so replace it
		}
		if err := pause(ctx, 10*time.Millisecond); err != nil {
			return id, nil, false, err
		}
	}
}

func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// startAgain is the advice for a replacement whose world has ended.
const startAgain = "start all ranks again, without SERRY_REJOIN, unless serry run does that"

// latest returns the encoded identity of the world at the rendezvous. If there is none, or only the ended world over, this process proposes
// a new one. With Config.Rejoin it instead waits for a member to register its world.
func (f *Finder) latest(ctx context.Context, over []byte) ([]byte, error) {
	if !f.cfg.Rejoin {
		return f.propose(ctx, over)
	}
	if f.cfg.isLate() {
		return f.store.Get(ctx, worldKey)
	}
	short, cancel := context.WithTimeout(ctx, registrationWait)
	defer cancel()
	b, err := f.store.Get(short, worldKey)
	if err != nil && short.Err() != nil && ctx.Err() == nil {
		err = fmt.Errorf("%w: no world has registered at the rendezvous within %v: %s", errs.ErrAllGone, registrationWait, startAgain)
	}
	return b, err
}

// propose proposes a new world in place of the ended world over. Several processes may do so at once, and it returns the identity of the
// proposal that won. It creates the witness's register first, so that the register exists before any process can learn of the world.
func (f *Finder) propose(ctx context.Context, over []byte) ([]byte, error) {
	id := Identity{Size: f.cfg.Size, Capacity: f.cfg.Capacity, By: f.cfg.Rank, Terms: f.cfg.Terms, name: f.cfg.Name}
	id.Terms.Job = f.cfg.Task.Job
	_, _ = rand.Read(id.World[:])
	_, _ = rand.Read(id.seed[:])
	mine := id.encode()
	remove := func() {}
	if f.cfg.Witness != "" {
		if b, err := peek(ctx, f.store, worldKey); err != nil || b != nil && !bytes.Equal(b, over) {
			return b, err
		}
		x, err := OpenWitness(f.cfg.Witness, id.World, f.cfg.Log)
		if err != nil {
			return nil, err
		}
		defer func() { _ = x.Close() }()
		if b, err := makeRegister(ctx, x, f.store, over, f.cfg.Log); b != nil || err != nil {
			return b, err
		}
		remove = func() { RemoveRegister(ctx, x, f.cfg.Log) }
	}
	b, err := f.store.CompareAndSet(ctx, worldKey, over, mine)
	if err == nil && b == nil { // the rendezvous has restarted, and has lost the world over
		b, err = f.store.CompareAndSet(ctx, worldKey, nil, mine)
	}
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(b, mine) {
		remove()
		return b, nil
	}
	why, err := peek(ctx, f.store, declinedKey)
	if err == nil && why != nil {
		if err = f.store.Set(ctx, declinedKey, nil); err == nil {
			_, err = id.in(f.store).CompareAndSet(ctx, foundedKey, nil, append([]byte(closedMark), why...))
		}
	}
	return b, err
}

// Decline tells the other founders that this process will not join, and why, so that they do not wait for it.
func (f *Finder) Decline(why string) {
	st, c := f.store, &f.cfg
	if st == nil || c.Rejoin || c.Rank < 0 || c.Rank >= fault.MaxSlots {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	text := fmt.Appendf(nil, "rank %d does not take part: %v", c.Rank, why)
	b, err := peek(ctx, st, worldKey)
	// a world may be proposed right now; its proposer reads declinedKey after writing worldKey, so at least one of us sees the other's
	// write
	if err == nil && b == nil {
		if _, err = st.CompareAndSet(ctx, declinedKey, nil, text); err == nil {
			b, err = peek(ctx, st, worldKey)
		}
	}
	var id Identity
	if err == nil && b != nil && id.decodeStored(b) == nil && !areDifferentJobs(c.Task.Job, id.Terms.Job) {
		_, _ = id.in(st).CompareAndSet(ctx, foundedKey, nil, append([]byte(closedMark), text...))
	}
}

// After decides how to continue when all members of world t are gone. It returns a *Restart if other processes have proposed a new world,
// or if this one may propose it. A process with Config.Rejoin may not propose, so it first waits long enough for other processes to do so.
// Otherwise After returns the error gone.
func (f *Finder) After(ctx context.Context, t *Target, gone error) error {
	joinreport.AwaitFinishers(ctx)
	st := f.store
	if st == nil {
		return gone
	}
	old := t.encode()
	ctx, cancel := context.WithTimeout(ctx, registrationWait) // the rendezvous may have vanished with the members
	defer cancel()
	for begin := time.Now(); ; {
		b, err := peek(ctx, st, worldKey)
		switch {
		case err != nil:
			return gone
		case b != nil && !bytes.Equal(b, old):
			return &Restart{Why: "another world was begun"}
		case !f.cfg.Rejoin:
			f.cfg.Log.Warn("all previous members are gone; starting a new world", "why", errs.Bare(gone))
			return &Restart{Why: gone.Error(), Over: b}
		case time.Since(begin) > goneFor:
			return gone
		}
		select {
		case <-ctx.Done():
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// Latency returns half of the shortest of a few round trips to the rendezvous, or 0 if there is no rendezvous.
func (f *Finder) Latency(ctx context.Context) (least time.Duration) {
	if f.store == nil || len(f.cfg.Peers) > 0 { // a process with Peers does not need the rendezvous, which may no longer exist
		return 0
	}
	for i, begin := 0, time.Now(); i < 8 && (i < 2 || time.Since(begin) < 2*time.Millisecond); i++ {
		at := time.Now()
		if _, err := peek(ctx, f.store, declinedKey); err != nil {
			break
		}
		if d := time.Since(at) / 2; i == 0 || d < least {
			least = d
		}
	}
	return least
}
