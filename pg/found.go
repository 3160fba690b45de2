package pg

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/bug"
	"github.com/serry-project/serry/internal/slots"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/rendezvous"

	"golang.org/x/sync/errgroup"
)

// How a world is founded. Each rank writes its address under its key, takes the others' addresses and links to them. Who
// has linked to all writes their nonces under "founded" if nobody has before: that is the first view, of whom all founders
// then start with the same one. Until then a rank that died may come back: it takes its key over, and who cannot reach the
// old address reads the key again. Once it is founded, a rank that comes back is a replacement.

// found founds the world with the others. all is the rendezvous, of which st is this world's part.
func (w *World) found(ctx context.Context, all, st rendezvous.Store) error {
	ms, err := w.gather(ctx, all, st)
	if err != nil {
		return err
	}
	view := fault.View{Epoch: 1, Size: w.identity.size, Capacity: w.identity.capacity, Members: ms}
	if err := w.share(ctx, view.Members); err != nil {
		return err
	}
	w.inc = 1
	return w.begin(ctx, view, []fault.Group{worldGroup(view)}, nil, fault.Welcome{})
}

// gather meets the other founders, until the world is founded, closed, or forgotten.
func (w *World) gather(ctx context.Context, all, st rendezvous.Store) ([]fault.Member, error) {
	fctx, cancel := context.WithCancelCause(ctx)
	var watch sync.WaitGroup
	defer watch.Wait()
	defer cancel(nil)
	watch.Go(func() {
		defer bug.Caught()
		if b, err := st.Get(fctx, foundedKey); err == nil && closed(b) != nil {
			cancel(closed(b))
		}
	})
	watch.Go(func() {
		defer bug.Caught()
		if err := w.forgotten(fctx, all); err != nil {
			cancel(err)
		}
	})
	ms, err := w.others(fctx, st)
	if err == nil {
		err = w.settle(ctx, st, ms)
	}
	if no := context.Cause(fctx); err != nil && no != nil && ctx.Err() == nil {
		return nil, no
	}
	return ms, err
}

// lookEvery is how often a founder looks whether the rendezvous still knows the world.
const lookEvery = time.Second

// forgotten returns when the rendezvous has another world, or none: it was started again, which not every Store notices, and the
// others meet in the next world.
func (w *World) forgotten(ctx context.Context, all rendezvous.Store) error {
	for me := w.identity.encode(); ; {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(lookEvery):
		}
		if b, err := peek(ctx, all, worldKey); err == nil && !bytes.Equal(b, me) {
			w.log.Info("the rendezvous store was reset during startup; starting again")
			return &elsewhere{why: "the rendezvous store no longer has this world"}
		}
	}
}

// others returns all founders, once this process is linked to them.
func (w *World) others(ctx context.Context, st rendezvous.Store) ([]fault.Member, error) {
	size := w.identity.size
	w.showFounding()
	if err := w.agreeTimeout(ctx, st); err != nil {
		return nil, err
	}
	if err := w.claim(ctx, st); err != nil {
		return nil, err
	}
	addrs := make([][]byte, size)
	for r := range addrs {
		var err error
		if addrs[r], err = st.Get(ctx, rankKey(r)); err != nil {
			if ctx.Err() == nil { // then nobody can say who has come
				return nil, fmt.Errorf("waiting for rank %d of %d: the rendezvous store failed: %w", r, size, err)
			}
			return nil, fmt.Errorf("%s of %d did not join: %w", slots.Ranks(w.absent(context.Background(), st, size)), size, err)
		}
	}
	if err := w.agreeTimeout(ctx, st); err != nil { // all have offered theirs by now
		return nil, err
	}
	if err := w.awaitReachable(ctx, st, addrs); err != nil {
		return nil, err
	}
	return w.meet(ctx, st, addrs)
}

// timeoutKey holds the largest Options.Timeout of the initial members, in decimal nanoseconds.
const timeoutKey = "timeout"

// agreeTimeout raises the stored timeout to this rank's, or this rank's to the stored one.
func (w *World) agreeTimeout(ctx context.Context, st rendezvous.Store) error {
	mine := &w.cfg.Options.Timeout
	for old := []byte(nil); ; {
		got, err := st.CompareAndSet(ctx, timeoutKey, old, strconv.AppendInt(nil, int64(*mine), 10))
		if err != nil {
			return err
		}
		if stored, _ := strconv.ParseInt(string(got), 10, 64); time.Duration(stored) >= *mine {
			*mine = time.Duration(stored)
			return nil
		}
		if bytes.Equal(got, old) { // the store has lost the key
			got = nil
		}
		old = got
	}
}

// claim writes this process's address under its rank's key, in the place of one that has died.
func (w *World) claim(ctx context.Context, st rendezvous.Store) error {
	me := w.mesh.Addr()
	var old []byte
	for {
		got, err := st.CompareAndSet(ctx, rankKey(w.slot), old, me)
		if err != nil || bytes.Equal(got, me) {
			return err
		}
		if !w.cfg.Rejoin && len(got) > 0 {
			short, cancel := context.WithTimeout(ctx, 2*time.Second)
			_, err := w.mesh.Connect(short, got)
			cancel()
			if err == nil {
				return taken(w.slot, got)
			}
		}
		if old = got; len(old) == 0 {
			old = nil
		}
	}
}

// taken is the error of a process that was not started to replace another one, and whose rank another one has.
func taken(rank int, addr []byte) error {
	who := ""
	if a, err := mesh.ParseAddr(addr); err == nil {
		who = fmt.Sprintf(" (pid %d on %s)", a.PID, a.Hostname)
	}
	return fmt.Errorf("rank %d is taken by another process%s, which is still running: start each rank once. To replace it set SERRY_REJOIN=1; "+
		"another run at the same rendezvous needs another run id (TORCHELASTIC_RUN_ID; serry run: --run-id)", rank, who)
}

// meet links to all other founders, and returns them all. It ends with ctx, or when one of them cannot be the right one.
func (w *World) meet(ctx context.Context, st rendezvous.Store, addrs [][]byte) ([]fault.Member, error) {
	ms := make([]fault.Member, len(addrs))
	eg, ectx := errgroup.WithContext(ctx)
	for r, a := range addrs {
		eg.Go(func() (err error) {
			defer bug.Returned(&err)
			ms[r], err = w.meetOne(ectx, st, r, a)
			if err != nil {
				return fmt.Errorf("rank %d: %w", r, err)
			}
			ms[r].Inc = 1
			return nil
		})
	}
	return ms, eg.Wait()
}

// How long a founder tries an address before it looks whether the rank has another by now. Who dials finishes the handshake
// (mesh gives it 5 s): one that is cut short leaves half a link, which the other side takes for a loss.
const (
	patience     = time.Second
	dialPatience = 6 * time.Second
)

func (w *World) meetOne(ctx context.Context, st rendezvous.Store, r int, addr []byte) (fault.Member, error) {
	var last error
	late := false
	for {
		m, err := memberOf(r, addr)
		if err != nil || r == w.slot {
			return m, err
		}
		link, most := w.mesh.Connect, dialPatience // of two founders the higher slot dials
		if r > w.slot && !late {
			link, most = w.mesh.Await, patience
		}
		cctx, cancel := context.WithTimeout(ctx, most)
		_, err = link(cctx, addr)
		cancel()
		if err == nil {
			return m, nil
		}
		if ctx.Err() == nil || last == nil {
			last = err
		}
		if ctx.Err() != nil {
			return m, last
		}
		now, err := st.Get(ctx, rankKey(r))
		if err != nil {
			return m, joinErr(last, err)
		}
		if !bytes.Equal(now, addr) {
			w.log.Info("a rank restarted during startup", "rank", r)
			addr = now
			continue
		}
		var no *mesh.RefusedError
		if errors.As(last, &no) {
			return m, last
		}
		// Nobody comes back to found a world that is founded: then who does not come is dialled, to see whether it lives.
		nonces, err := peek(ctx, st, foundedKey)
		if err != nil {
			return m, joinErr(last, err)
		}
		if late = nonces != nil; late && errors.Is(last, syscall.ECONNREFUSED) {
			if m.Host != w.mesh.Host() && founded(nonces, w.slot, w.mesh.Nonce()) && founded(nonces, r, m.Nonce) {
				return m, nil // it died since. The others see that; of our own host they would ask us
			}
			return m, &elsewhere{why: fmt.Sprintf("the world has started, and rank %d has died since", r)}
		}
		select {
		case <-ctx.Done():
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// settle makes the founders that this process has met the first view, or finds out that others did.
func (w *World) settle(ctx context.Context, st rendezvous.Store, ms []fault.Member) error {
	mine := []byte(foundersMark)
	for _, m := range ms {
		mine = append(mine, m.Nonce[:]...)
	}
	got, err := st.CompareAndSet(ctx, foundedKey, nil, mine)
	if err != nil || bytes.Equal(got, mine) {
		return err
	}
	if no := closed(got); no != nil {
		return no
	}
	for r := range ms {
		if !founded(got, r, ms[r].Nonce) {
			return &elsewhere{why: fmt.Sprintf("the world has started with another process as rank %d", r)}
		}
	}
	return nil
}

// founded says whether a process is the founder of that rank, by the value of foundedKey.
func founded(b []byte, rank int, n fault.Nonce) bool {
	at := len(foundersMark) + rank*len(n)
	return bytes.HasPrefix(b, []byte(foundersMark)) && len(b) >= at+len(n) && bytes.Equal(b[at:][:len(n)], n[:])
}
