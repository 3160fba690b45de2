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
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/rendezvous"
)

// The keys of the rendezvous, and the marks in foundedKey.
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

// rankKey is where the address of a rank is.
func rankKey(r int) string { return fmt.Sprintf("rank/%d", r) }

// in is the part of the rendezvous that is this world's own.
func (id *Identity) in(st rendezvous.Store) rendezvous.Store {
	return rendezvous.Prefix(st, fmt.Sprintf("%x", id.World))
}

// unknownFor is how long a newcomer waits at a rendezvous that knows no world. Members come back to one within seconds.
const unknownFor = 10 * time.Second

// Restart ends an attempt to join that has to begin anew: the rendezvous has another world by now, or gets one in the place
// of Over, or this one was founded without this process.
type Restart struct {
	Why  string
	Over []byte // its identity
}

func (e *Restart) Error() string { return e.Why }

// closed is what the value of foundedKey says to who wants to found the world; nil: nothing against it.
func closed(b []byte) error {
	switch why, is := strings.CutPrefix(string(b), closedMark); {
	case !is:
		return nil
	case why == "":
		return &Restart{Why: "a world runs already"}
	default:
		return &Mismatch{why}
	}
}

// peek reads a key without waiting for it; nil if it is not there.
func peek(ctx context.Context, st rendezvous.Store, key string) ([]byte, error) {
	b, err := st.CompareAndSet(ctx, key, []byte("-"), []byte("-"))
	if err != nil || len(b) == 0 || string(b) == "-" {
		return nil, err
	}
	return b, nil
}

// Config says who joins what. The fields are those of pg.Config.
type Config struct {
	Rank, Size, Capacity int
	Name                 string
	Rejoin               bool
	Store                rendezvous.Store
	Peers                []string
	Witness              string
	Terms                Terms // of a world that this process proposes
	Log                  *slog.Logger
}

// Finder finds the world that a process is to join, and proposes one if there is none.
type Finder struct {
	cfg   Config
	store rendezvous.Store // the part for worlds of this name; nil without a Store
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
	Founds bool // it has not started, and this process is one of its initial ranks

	invited [][]byte         // addresses of members that are known without the rendezvous
	all     rendezvous.Store // Finder.store
	own     rendezvous.Store // this world's part of it; nil without a Store

	obstacles obstacles
}

// Find returns the world to join. over is Restart.Over of the attempt before.
func (f *Finder) Find(ctx context.Context, over []byte) (*Target, error) {
	defer WarnOf(ctx, f.cfg.Log, "still looking up the world; check that the rendezvous, and the witness if there is one, are running")()
	id, addrs, founds, err := f.discover(ctx, over)
	if err != nil {
		return nil, err
	}
	if err := checkFileLimit(id.Size); err != nil {
		return nil, err
	}
	if secret, _ := knob.Secret.Get(); secret != "" && f.cfg.Witness == "" && id.Terms.Witness != "" {
		// The URL can name a password file, and nothing has authenticated the identity yet.
		return nil, &Mismatch{"the world has a witness, and SERRY_WITNESS is not set here: with SERRY_SECRET, every rank must set it"}
	}
	t := &Target{Identity: id, Founds: founds, invited: addrs, all: f.store}
	if f.store != nil {
		t.own = id.in(f.store)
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
	if id, addrs, err = f.invited(); err != nil || len(addrs) > 0 {
		return id, addrs, false, err
	}
	for begin := time.Now(); ; {
		b, err := f.latest(ctx, over)
		if err == nil {
			err = id.stored(b)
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
		if err != nil || how == nil {
			late := f.cfg.Rejoin && f.cfg.Rank >= id.Size // for a place that comes later, and before the world is founded
			return id, nil, f.cfg.Rank >= 0 && f.cfg.Rank < f.cfg.Size && !late, err
		}
		no := closed(how)
		if no == nil {
			return id, nil, false, nil
		}
		if !errors.As(no, new(*Restart)) {
			return id, nil, false, fmt.Errorf("%w (after fixing that, use "+newRunID+" or a new rendezvous)", no)
		}
		if time.Since(begin) > goneFor {
			over = b // the member that has closed it died before it wrote its own
		}
		select {
		case <-ctx.Done():
			return id, nil, false, ctx.Err()
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// latest is the identity of the world that the rendezvous knows. If it knows none, or only over, this process begins one,
// or (Config.Rejoin) waits until a member has told it.
func (f *Finder) latest(ctx context.Context, over []byte) ([]byte, error) {
	if !f.cfg.Rejoin {
		return f.first(ctx, over)
	}
	short, cancel := context.WithTimeout(ctx, unknownFor)
	defer cancel()
	b, err := f.store.Get(short, worldKey)
	if err != nil && short.Err() != nil && ctx.Err() == nil {
		err = fmt.Errorf("%w: no world has registered at the rendezvous within %v: start all ranks again, without SERRY_REJOIN", errs.ErrAllGone, unknownFor)
	}
	return b, err
}

// first returns the identity of the world that is to be founded, in the place of over: that of whoever comes first. The
// register of the witness is there before anybody can know the world.
func (f *Finder) first(ctx context.Context, over []byte) ([]byte, error) {
	id := Identity{Size: f.cfg.Size, Capacity: f.cfg.Capacity, By: f.cfg.Rank, Terms: f.cfg.Terms, name: f.cfg.Name}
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
	if err == nil && b == nil { // the rendezvous was started again, and knows over no more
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

// Decline tells the other founders that this one does not come, and why, so that they do not wait for it.
func (f *Finder) Decline(why string) {
	st, c := f.store, &f.cfg
	if st == nil || c.Rejoin || c.Rank < 0 || c.Rank >= fault.MaxSlots {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	text := fmt.Appendf(nil, "rank %d does not take part: %v", c.Rank, why)
	b, err := peek(ctx, st, worldKey)
	if err == nil && b == nil { // who makes the world looks here after that, so one of us sees the other
		if _, err = st.CompareAndSet(ctx, declinedKey, nil, text); err == nil {
			b, err = peek(ctx, st, worldKey)
		}
	}
	var id Identity
	if err == nil && b != nil && id.stored(b) == nil {
		_, _ = id.in(st).CompareAndSet(ctx, foundedKey, nil, append([]byte(closedMark), text...))
	}
}

// After says what comes after a world of which nobody is left: one that others have begun in its place, or, if this process
// may, one that it begins itself. Who may not looks for that of the others as long as they take to notice. Otherwise gone is
// the end.
func (f *Finder) After(ctx context.Context, t *Target, gone error) error {
	st := f.store
	if st == nil {
		return gone
	}
	old := t.encode()
	ctx, cancel := context.WithTimeout(ctx, unknownFor) // the rendezvous may have vanished with the members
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

// Latency is half of the shortest of a few round trips to a rendezvous; 0 if there is none.
func (f *Finder) Latency(ctx context.Context) (least time.Duration) {
	if f.store == nil || len(f.cfg.Peers) > 0 { // with Peers it may be gone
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
