package pg

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/bug"
	"github.com/serry-project/serry/internal/knob"
	"github.com/serry-project/serry/internal/status/probe"
	"github.com/serry-project/serry/rendezvous"
	"github.com/serry-project/serry/witness"
)

// How processes find each other. The rendezvous has, under "serry/" and Config.Name:
//
//	world         the identity of the world. Who finds none makes one; one of which nobody is left is replaced by the next
//	declined      why a founder cannot take part, if it came before there was a world to say it in
//	ID/rank/N     the address of the process of rank N in the world ID
//	ID/founded    there once it is decided what becomes of the world: "=" and the nonces of its founders (found.go), or
//	              "+": it runs, and its members have told a rendezvous that did not know it;
//	              "!" and a reason: it is not founded. Without a reason: because another one runs
//
// So each start of a rank does the same: it enters the world that runs, and founds one with the others if none does. A
// rendezvous may end and come back at any time: each member tells it of the world again (register), within seconds. What others
// have begun there meanwhile has not all ranks, is closed, and they enter too. Only who has Config.Rejoin never begins a world,
// and a worker of torchrun never enters one that runs (round.go).
//
// If all ranks are started once more while members live, and the rendezvous has just forgotten them, there are two worlds: a
// founding takes less than a second. register can only warn then. Who starts all ranks anew ends the old ones first.
const (
	worldKey    = "world"
	declinedKey = "declined"
	foundedKey  = "founded"

	foundersMark = "="
	runsMark     = "+"
	closedMark   = "!"
)

const newRunID = "a new run id (TORCHELASTIC_RUN_ID; serry run: --run-id)"

// rankKey is where the address of a rank is.
func rankKey(r int) string { return fmt.Sprintf("rank/%d", r) }

// in is the part of the rendezvous that is this world's own.
func (id *identity) in(st rendezvous.Store) rendezvous.Store {
	return rendezvous.Prefix(st, fmt.Sprintf("%x", id.world))
}

// unknownFor is how long a newcomer waits at a rendezvous that knows no world. Members come back to one within seconds.
const unknownFor = 10 * time.Second

// elsewhere ends an attempt to join that has to begin anew: the rendezvous has another world by now, or gets one in the place
// of over, or this one was founded without this process.
type elsewhere struct {
	why  string
	over []byte // its identity
}

func (e *elsewhere) Error() string { return e.why }

// closed is what the value of foundedKey says to who wants to found the world; nil: nothing against it.
func closed(b []byte) error {
	switch why, is := strings.CutPrefix(string(b), closedMark); {
	case !is:
		return nil
	case why == "":
		return &elsewhere{why: "a world runs already"}
	default:
		return &unlike{why}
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

// identify finds out which world this is, and whether it is to be founded yet. addrs are members that are known without the
// rendezvous.
func (w *World) identify(ctx context.Context, st rendezvous.Store, over []byte) (id identity, addrs [][]byte, founds bool, err error) {
	if id, addrs, founds, err = w.discover(ctx, st, over); err != nil {
		return id, nil, false, err
	}
	if err := checkFileLimit(id.size); err != nil {
		return id, nil, false, err
	}
	if secret, _ := knob.Secret.Get(); secret != "" && w.cfg.Witness == "" && id.terms.witness != "" {
		// The URL can name a password file, and nothing has authenticated the identity yet.
		return id, nil, false, &unlike{"the world has a witness, and SERRY_WITNESS is not set here: with SERRY_SECRET, every rank must set it"}
	}
	w.chooseAddress(ctx, st, &id, addrs)
	return id, addrs, founds, nil
}

// discover finds the world in the invitations or in the store, and proposes a new one if none is running.
func (w *World) discover(ctx context.Context, st rendezvous.Store, over []byte) (id identity, addrs [][]byte, founds bool, err error) {
	if id, addrs, err = w.invited(); err != nil || len(addrs) > 0 {
		return id, addrs, false, err
	}
	for begin := time.Now(); ; {
		b, err := w.latest(ctx, st, over)
		if err == nil {
			err = id.stored(b)
		}
		if err != nil {
			return id, nil, false, err
		}
		how, err := peek(ctx, id.in(st), foundedKey)
		if err == nil && fromEarlierRound(ctx, st, &w.cfg, &id, how) {
			w.log.Info("replacing the world of an earlier torchrun round", "world", fmt.Sprintf("%x", id.world[:4]))
			over = b
			continue
		}
		if err != nil || how == nil {
			late := w.cfg.Rejoin && w.slot >= id.size // for a place that comes later, and before the world is founded
			return id, nil, w.slot >= 0 && w.slot < w.cfg.Size && !late, err
		}
		no := closed(how)
		if no == nil {
			return id, nil, false, nil
		}
		if !errors.As(no, new(*elsewhere)) {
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
func (w *World) latest(ctx context.Context, st rendezvous.Store, over []byte) ([]byte, error) {
	if !w.cfg.Rejoin {
		return w.first(ctx, st, over)
	}
	short, cancel := context.WithTimeout(ctx, unknownFor)
	defer cancel()
	b, err := st.Get(short, worldKey)
	if err != nil && short.Err() != nil && ctx.Err() == nil {
		err = fmt.Errorf("%w: no world has registered at the rendezvous within %v: start all ranks again, without SERRY_REJOIN", ErrAllGone, unknownFor)
	}
	return b, err
}

// first returns the identity of the world that is to be founded, in the place of over: that of whoever comes first. The
// register of the witness is there before anybody can know the world.
func (w *World) first(ctx context.Context, st rendezvous.Store, over []byte) ([]byte, error) {
	id := identity{size: w.cfg.Size, capacity: w.cfg.Capacity, by: w.cfg.Rank, name: w.cfg.Name, terms: terms{w.cfg.Options, w.cfg.Retain, witness.Shared(w.cfg.Witness)}}
	_, _ = rand.Read(id.world[:])
	_, _ = rand.Read(id.seed[:])
	mine := id.encode()
	remove := func() {}
	if w.cfg.Witness != "" {
		if b, err := peek(ctx, st, worldKey); err != nil || b != nil && !bytes.Equal(b, over) {
			return b, err
		}
		x, err := w.openWitness(id.world)
		if err != nil {
			return nil, err
		}
		defer func() { _ = x.Close() }()
		if b, err := makeRegister(ctx, x, st, over, w.log); b != nil || err != nil {
			return b, err
		}
		remove = func() { w.removeRegister(ctx, x) }
	}
	b, err := st.CompareAndSet(ctx, worldKey, over, mine)
	if err == nil && b == nil { // the rendezvous was started again, and knows over no more
		b, err = st.CompareAndSet(ctx, worldKey, nil, mine)
	}
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(b, mine) {
		remove()
		return b, nil
	}
	why, err := peek(ctx, st, declinedKey)
	if err == nil && why != nil {
		if err = st.Set(ctx, declinedKey, nil); err == nil {
			_, err = id.in(st).CompareAndSet(ctx, foundedKey, nil, append([]byte(closedMark), why...))
		}
	}
	return b, err
}

// decline tells the other founders that this one does not come, and why, so that they do not wait for it.
func decline(st rendezvous.Store, c *Config, why error) {
	tellLauncher(c, why)
	if st == nil || c.Rejoin || c.Rank < 0 || c.Rank >= fault.MaxSlots {
		return
	}
	if j := (*JoinError)(nil); errors.As(why, &j) {
		if why = errors.New(j.What); j.What == "" {
			why = errors.New(bare(j.Err))
		}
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
	var id identity
	if err == nil && b != nil && id.stored(b) == nil {
		_, _ = id.in(st).CompareAndSet(ctx, foundedKey, nil, append([]byte(closedMark), text...))
	}
}

// after says what comes after a world of which nobody is left: one that others have begun in its place, or, if this process
// may, one that it begins itself. Who may not looks for that of the others as long as they take to notice. Otherwise gone is
// the end.
func (w *World) after(ctx context.Context, st rendezvous.Store, gone error) error {
	if st == nil {
		return gone
	}
	old := w.identity.encode()
	for begin := time.Now(); ; {
		b, err := peek(ctx, st, worldKey)
		switch {
		case err != nil:
			return gone
		case b != nil && !bytes.Equal(b, old):
			return &elsewhere{why: "another world was begun"}
		case !w.cfg.Rejoin:
			w.log.Warn("all previous members are gone; starting a new world")
			return &elsewhere{why: gone.Error(), over: b}
		case time.Since(begin) > goneFor:
			return gone
		}
		select {
		case <-ctx.Done():
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// register tells a rendezvous of the world and of this member. It may have forgotten both.
func (w *World) register(ctx context.Context, st rendezvous.Store) error {
	me, own := w.identity.encode(), w.identity.in(st)
	if _, err := own.CompareAndSet(ctx, foundedKey, nil, []byte(runsMark)); err != nil {
		return err
	}
	if err := own.Set(ctx, rankKey(w.slot), w.mesh.Addr()); err != nil {
		return err
	}
	for old := []byte(nil); ; {
		b, err := st.CompareAndSet(ctx, worldKey, old, me)
		if err != nil || bytes.Equal(b, me) {
			return err
		}
		old = b
		if b == nil {
			continue // it was started again just now
		}
		var other identity
		if err := other.stored(b); err != nil {
			return err
		}
		how, err := other.in(st).CompareAndSet(ctx, foundedKey, nil, []byte(closedMark))
		if err != nil {
			return err
		}
		if closed(how) == nil {
			w.log.Warn("another world has started at this rendezvous; new ranks will join that one instead of this one", "this", fmt.Sprintf("%x", w.identity.world[:4]), "other", fmt.Sprintf("%x", other.world[:4]))
			return nil
		}
	}
}

// keep has the rendezvous know this member as long as it is one.
func (w *World) keep() {
	enterRound(&w.cfg)
	if w.cfg.Keep == nil {
		return
	}
	w.kept.Go(func() {
		defer bug.Caught()
		defer w.guard()
		w.cfg.Keep(w.life, func(ctx context.Context, st rendezvous.Store) error {
			err := errors.Join(rendezvous.NotInVain(ctx, st, w.slot), w.register(ctx, rendezvous.Prefix(st, "serry/"+w.cfg.Name)))
			if err != nil && ctx.Err() == nil {
				w.log.Info("cannot register this rank's address at the rendezvous", "err", err)
			}
			return err
		})
	})
}

// showFounding lets a launcher see that this process waits for the initial ranks of a world of this size (probe.Founding).
func (w *World) showFounding() {
	w.show.Change(func(c *probe.Card) { c.Size = w.identity.size })
}
