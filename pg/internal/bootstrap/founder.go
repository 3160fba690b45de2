package bootstrap

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/mesh"
)

// To found a world, each rank stores its address under its key, reads the others' addresses, and connects to them. A rank that is connected
// to all others stores their nonces under "founded", unless another rank has done so. That value is the first view, so all founders start
// with the same one. Until it is stored, a rank that died may restart: it overwrites its key, and a founder that cannot reach the old
// address reads the key again. Afterwards, a restarted rank is a replacement.

// Links connects this process to others. *mesh.Mesh implements it.
type Links interface {
	Addr() []byte
	Nonce() mesh.Nonce
	Host() uint64
	Connect(ctx context.Context, addr []byte) (*mesh.Peer, error)
	Await(ctx context.Context, addr []byte) (*mesh.Peer, error)
}

// Founder starts a world together with its other initial ranks.
type Founder struct {
	Target *Target
	Links  Links
	Rank   int
	Rejoin bool // take the rank even if a live process has it
	// Timeout is this rank's Options.Timeout. Gather raises it to the largest of all founders.
	Timeout time.Duration
	// HeartbeatLimit paces the questions to the rendezvous about founders that have not connected yet.
	HeartbeatLimit time.Duration
	// Pinned describes why this process cannot listen on another address. It is empty if it can.
	Pinned string
	Log    *slog.Logger
}

// Gather connects to the other founders and returns the members of the first view. It ends early if the world is closed, or if the
// rendezvous no longer has it.
func (f *Founder) Gather(ctx context.Context) ([]fault.Member, error) {
	fctx, cancel := context.WithCancelCause(ctx)
	var watch sync.WaitGroup
	defer watch.Wait()
	defer cancel(nil)
	watch.Go(func() {
		defer bug.Caught()
		if b, err := f.Target.own.Get(fctx, foundedKey); err == nil && closedError(b) != nil {
			cancel(closedError(b))
		}
	})
	watch.Go(func() {
		defer bug.Caught()
		if err := f.watchRendezvous(fctx); err != nil {
			cancel(err)
		}
	})
	ms, err := f.connectAll(fctx)
	if err == nil {
		err = f.commitFirstView(ctx, ms)
	}
	if no := context.Cause(fctx); err != nil && no != nil && ctx.Err() == nil {
		return nil, no
	}
	return ms, err
}

// worldCheckInterval is how often a founder checks that the rendezvous still has its world.
const worldCheckInterval = time.Second

// watchRendezvous waits until the rendezvous has another world or none, and then returns a *Restart. That happens when the rendezvous
// restarts, which not every Store can detect. The other ranks then meet in the next world. It also returns if the world that this one
// replaced turns out to be alive.
func (f *Founder) watchRendezvous(ctx context.Context) error {
	for me := f.Target.encode(); ; {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(worldCheckInterval):
		}
		if b, err := peek(ctx, f.Target.all, worldKey); err == nil && !bytes.Equal(b, me) {
			f.Log.Info("the rendezvous store was reset during startup; starting again")
			return &Restart{Why: "the rendezvous store no longer has this world"}
		}
		if f.restorePrevious(ctx) {
			f.Log.Warn("a member of the previous world answers again; joining that world instead of starting a new one")
			return &Restart{Why: "the previous world is still running"}
		}
	}
}

// restorePrevious registers the world that this one replaced at the rendezvous again, if one of its members answers. A firewall that
// rejects connections can make live members look dead. Those members would never restart, so the new world could never be founded.
func (f *Founder) restorePrevious(ctx context.Context) bool {
	t := f.Target
	var previous Identity
	b, err := peek(ctx, t.own, previousKey)
	if err != nil || previous.decodeStored(b) != nil || !anyMemberAnswers(ctx, t.all, &previous) {
		return false
	}
	// The first write closes this world, which ends the founding and cancels ctx. The second write must happen nevertheless.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	state, err := t.own.CompareAndSet(ctx, foundedKey, nil, []byte(closedMark))
	if err != nil || string(state) != closedMark {
		return false
	}
	_, err = t.all.CompareAndSet(ctx, worldKey, t.encode(), b)
	return err == nil
}

// connectAll returns all founders, once this process is connected to them.
func (f *Founder) connectAll(ctx context.Context) ([]fault.Member, error) {
	size := f.Target.Size
	if err := f.agreeTimeout(ctx); err != nil {
		return nil, err
	}
	if err := f.claim(ctx); err != nil {
		return nil, err
	}
	addrs := make([][]byte, size)
	for r := range addrs {
		var err error
		if addrs[r], err = f.Target.own.Get(ctx, rankKey(r)); err != nil {
			if ctx.Err() == nil { // the store has failed, so it cannot tell which ranks are missing
				return nil, fmt.Errorf("waiting for rank %d of %d: the rendezvous store failed: %w", r, size, err)
			}
			return nil, fmt.Errorf("%s of %d did not join: %w", slots.Ranks(f.Target.absent(context.Background(), f.Rank)), size, err)
		}
	}
	if err := f.agreeTimeout(ctx); err != nil { // all founders have stored their timeouts by now
		return nil, err
	}
	if err := f.awaitReachable(ctx, addrs); err != nil {
		return nil, err
	}
	return f.meet(ctx, addrs)
}

// timeoutKey holds the largest Options.Timeout of the initial members, in decimal nanoseconds.
const timeoutKey = "timeout"

// agreeTimeout sets both the stored timeout and this rank's to the larger of the two.
func (f *Founder) agreeTimeout(ctx context.Context) error {
	mine := &f.Timeout
	for old := []byte(nil); ; {
		got, err := f.Target.own.CompareAndSet(ctx, timeoutKey, old, strconv.AppendInt(nil, int64(*mine), 10))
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

// claim stores this process's address under its rank's key. Without Rejoin, it overwrites only the address of a process that does not answer.
func (f *Founder) claim(ctx context.Context) error {
	me := f.Links.Addr()
	var old []byte
	for {
		got, err := f.Target.own.CompareAndSet(ctx, rankKey(f.Rank), old, me)
		if err != nil || bytes.Equal(got, me) {
			return err
		}
		if !f.Rejoin && len(got) > 0 {
			short, cancel := context.WithTimeout(ctx, 2*time.Second)
			_, err := f.Links.Connect(short, got)
			cancel()
			if err == nil {
				return Taken(f.Rank, got)
			}
		}
		old = got
		if len(old) == 0 {
			old = nil
		}
	}
}

// Taken returns the error for a process whose rank is held by a live process, and which was not started as a replacement.
func Taken(rank int, addr []byte) error {
	who := ""
	if a, err := mesh.ParseAddr(addr); err == nil {
		who = fmt.Sprintf(" (pid %d on %s)", a.PID, a.Hostname)
	}
	return fmt.Errorf("rank %d is taken by another process%s, which is still running: start each rank once. To replace it set SERRY_REJOIN=1; "+
		"another run at the same rendezvous needs another run id (TORCHELASTIC_RUN_ID; serry run: --run-id)", rank, who)
}

// meet connects to all other founders, and returns all founders. It fails when ctx ends, or when one of them cannot be part of this world.
func (f *Founder) meet(ctx context.Context, addrs [][]byte) ([]fault.Member, error) {
	ms := make([]fault.Member, len(addrs))
	eg, ectx := errgroup.WithContext(ctx)
	for r, a := range addrs {
		eg.Go(func() (err error) {
			defer bug.Returned(&err)
			ms[r], err = f.meetOne(ectx, r, a)
			if err != nil {
				return fmt.Errorf("rank %d: %w", r, err)
			}
			ms[r].Inc = 1
			return nil
		})
	}
	return ms, eg.Wait()
}

// These limit how long a founder waits for another rank's address, and how long it dials it, before it checks whether that rank has a new
// address. A handshake that has begun goes on meanwhile. A raised heartbeat limit lengthens the wait to a fifth of that limit.
const (
	awaitTimeout = time.Second
	dialTimeout  = 6 * time.Second
)

func (f *Founder) meetOne(ctx context.Context, r int, addr []byte) (fault.Member, error) {
	var last error
	late := false
	absence := absence{next: time.Now().Add(warnEvery / 2)}
	for {
		m, err := MemberOf(r, addr)
		if err != nil || r == f.Rank {
			return m, err
		}
		link, most := f.Links.Connect, dialTimeout // of two founders, the higher rank dials
		if r > f.Rank && !late {
			link, most = f.Links.Await, max(awaitTimeout, f.HeartbeatLimit/5)
		}
		cctx, cancel := context.WithTimeout(ctx, most)
		_, err = link(cctx, addr)
		cancel()
		if err == nil {
			f.Target.obstacles.forget(r)
			return m, nil
		}
		if r > f.Rank && !late {
			err = absence.explain(ctx, addr, err)
		}
		if ctx.Err() == nil || last == nil {
			last = err
		}
		f.Target.obstacles.note(ctx, r, last)
		if ctx.Err() != nil {
			return m, last
		}
		now, err := f.Target.own.Get(ctx, rankKey(r))
		if err != nil {
			return m, withLast(last, err)
		}
		if !bytes.Equal(now, addr) {
			f.Log.Info("a rank restarted during startup", "rank", r)
			addr = now
			continue
		}
		var no *mesh.RefusedError
		if errors.As(last, &no) && !notListening(last) {
			return m, last
		}
		// Once the world is founded, no restarted rank will dial us as a founder. So dial the missing rank, to see whether it is alive.
		nonces, err := peek(ctx, f.Target.own, foundedKey)
		if err != nil {
			return m, withLast(last, err)
		}
		late = nonces != nil
		if late && notListening(last) {
			if m.Host != f.Links.Host() && isFounder(nonces, f.Rank, f.Links.Nonce()) && isFounder(nonces, r, m.Nonce) {
				// That founder has died since the world was founded, and the members on its host will report that. If it were on
				// our host, they would rely on this process for that report, so it could not go on without a link.
				return m, nil
			}
			return m, &Restart{Why: fmt.Sprintf("the world has started, and rank %d has died since", r)}
		}
		select {
		case <-ctx.Done():
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// commitFirstView stores the founders that this process has met as the first view. If another founder was first, it checks that the
// views are equal.
func (f *Founder) commitFirstView(ctx context.Context, ms []fault.Member) error {
	mine := []byte(foundersMark)
	for _, m := range ms {
		mine = append(mine, m.Nonce[:]...)
	}
	got, err := f.Target.own.CompareAndSet(ctx, foundedKey, nil, mine)
	if err != nil || bytes.Equal(got, mine) {
		return err
	}
	if no := closedError(got); no != nil {
		return no
	}
	for r := range ms {
		if !isFounder(got, r, ms[r].Nonce) {
			return &Restart{Why: fmt.Sprintf("the world has started with another process as rank %d", r)}
		}
	}
	return nil
}

// isFounder reports whether b, the value of foundedKey, names the process with nonce n as the founder of that rank.
func isFounder(b []byte, rank int, n fault.Nonce) bool {
	at := len(foundersMark) + rank*len(n)
	return bytes.HasPrefix(b, []byte(foundersMark)) && len(b) >= at+len(n) && bytes.Equal(b[at:][:len(n)], n[:])
}

// MemberOf describes the process at addr as the member that holds a rank.
func MemberOf(rank int, addr []byte) (m fault.Member, err error) {
	a, err := mesh.ParseAddr(addr)
	if err != nil {
		return m, err
	}
	h, err := mesh.HostOf(addr)
	return fault.Member{ID: fault.ID{Slot: rank}, Nonce: fault.Nonce(a.Nonce), Host: h, Addr: addr}, err
}
