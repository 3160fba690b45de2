package bootstrap

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/mesh"
)

// obstacles holds the latest error of connecting to each rank, for the warnings of a slow Join. The zero value is ready, and it is
// safe for concurrent use.
type obstacles struct {
	mu     sync.Mutex
	byRank map[int]error
}

// anyMember is the rank under which a Seeker records its errors. Those errors name the members themselves.
const anyMember = -1

// note records err for a rank, unless it is nil. An error that the end of ctx has caused does not replace an earlier one, which is more
// informative.
func (o *obstacles) note(ctx context.Context, rank int, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if err == nil || ctx.Err() != nil && o.byRank[rank] != nil {
		return
	}
	if o.byRank == nil {
		o.byRank = map[int]error{}
	}
	o.byRank[rank] = err
}

func (o *obstacles) forget(rank int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.byRank, rank)
}

// summary joins the errors of the lowest few ranks into one, or returns nil if there are none.
func (o *obstacles) summary() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	var all []error
	for _, rank := range slices.Sorted(maps.Keys(o.byRank)) {
		all = append(all, o.byRank[rank])
	}
	return summarize(all)
}

// summarize joins the first few errors on one line, and counts the rest. It returns nil if there are none.
func summarize(all []error) error {
	const most = 3
	if len(all) == 0 {
		return nil
	}
	err := all[0]
	for _, next := range all[1:min(len(all), most)] {
		err = fmt.Errorf("%w; %w", err, next)
	}
	if len(all) > most {
		err = fmt.Errorf("%w; and %d more ranks", err, len(all)-most)
	}
	return err
}

// absence finds out why another founder, which should dial this process, has not done so. Waiting gives no error to report, so this process
// dials that founder itself, at most once for each warning.
type absence struct {
	next time.Time // the time of the next dial
	why  string
}

// explain adds the result of the latest dial to waitErr. It adds only the text and does not wrap the error, because a founder that does not
// listen may still be restarted, so the failure is not final.
func (x *absence) explain(ctx context.Context, addr []byte, waitErr error) error {
	if a, err := mesh.ParseAddr(addr); err == nil && len(a.TCP) > 0 && time.Now().After(x.next) && ctx.Err() == nil {
		ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
		defer cancel()
		x.next, x.why = time.Now().Add(warnEvery), "it can be reached from here, but has not connected to this rank"
		if c, err := peernet.Dial(ctx, "tcp", a.TCP[0]); err != nil {
			x.why = err.Error()
		} else {
			_ = c.Close()
		}
	}
	if x.why == "" {
		return waitErr
	}
	return fmt.Errorf("%w (%s)", waitErr, x.why)
}
