package lanes

import (
	"context"
	"errors"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// lateMappingLimit is how long a mapping may keep a gate waiting.
const lateMappingLimit = 5 * time.Second

var errLateMapping = errors.New("a joiner's memory could not be mapped while a step was waiting: " +
	"let a replacement make its buffer before its other calls")

// Map implements GPU. A new mapping may wait for the GPU, or for the driver's lock, so MapMembers makes it before a
// gate can wait. If a gate waits all the same, Map gives up, and the mapping ends once that lane has gone out.
func (b *Buffer) Map(c Card) ([Count]uint64, error) {
	var m *gpu.Memory
	var err error
	o, done := b.outboxes.Load(), make(chan struct{})
	go func() {
		defer bug.Caught()
		defer close(done)
		m, err = o.memory(c)
	}()
	for unasked := time.Now(); time.Since(unasked) < lateMappingLimit; {
		select {
		case <-done:
			if err != nil {
				return [Count]uint64{}, err
			}
			return o.addresses(m), nil
		case <-time.After(pollEvery):
			if !b.isAsked() {
				unasked = time.Now()
			}
		}
	}
	return [Count]uint64{}, errLateMapping
}

// Introduce hands this rank's card to the members that call MapMembers, and makes each Boundary that admits a rank
// call that. A joiner may grow to the members' size first.
func (b *Buffer) Introduce(l *Link, mayGrow bool) error {
	port := l.group.Internal(portKey)
	if mayGrow {
		for _, name := range port.Names() {
			if c, err := fetchCard(name); err == nil {
				b.GrowLike(c)
			}
		}
	}
	h, err := openHandout(port.Name(), func() []byte { return b.Card().Encode() })
	if err != nil {
		return err
	}
	l.handout.Store(h)
	port.AfterAdmission(func(ctx context.Context) { b.MapMembers(ctx, l) })
	return nil
}

// MapMembers maps the other members of a link. It waits for a joiner to make its buffer, unless the joiner waits
// for this rank. The next session reports what it could not map.
func (b *Buffer) MapMembers(ctx context.Context, l *Link) {
	if l.Refused() || l.SpansHosts() {
		return
	}
	// A joiner may wait for this rank outside serry, where that does not show.
	limit := min(time.Duration(l.timeout.Load()), l.group.Options().Timeout/2)
	l.group.Internal(portKey).AwaitMembers(ctx, limit, func(name string) bool {
		c, err := fetchCard(name)
		if err == nil {
			_, _ = b.Map(c)
		}
		return err == nil
	})
}

func fetchCard(name string) (Card, error) {
	message, fds, err := fetch(name)
	closeAll(fds)
	if err != nil {
		return Card{}, err
	}
	return ParseCard(message)
}
