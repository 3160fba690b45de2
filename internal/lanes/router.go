package lanes

import (
	"context"
	"time"
)

const errNoRoute = Unsupported("the ranks have no link for them")

// Router chooses the link of a dispatch. A gate waits for it, so it must need no CUDA call, and nothing from the
// program's threads. It is a [Link] itself, a [Subsets], or a [Meeting].
type Router interface {
	// choose returns the link for the ranks that are set in Step.Active.
	choose(ctx context.Context, mask uint8) (*Link, error)
	// release closes the links that the Router has made.
	release()
}

func (l *Link) choose(context.Context, uint8) (*Link, error) { return l, nil }

func (l *Link) release() {}

// Route sets the Router for the next requests, and releases the previous one. With nil, the lanes go out instead.
// No lane may be in a step on the previous one's links.
func (b *Buffer) Route(r Router) {
	if old := b.router.Swap(&r); old != nil && *old != nil {
		(*old).release()
	}
}

// Router returns the argument of Route.
func (b *Buffer) Router() Router {
	if r := b.router.Load(); r != nil {
		return *r
	}
	return nil
}

// Session returns the session of a dispatch with a mask, and forms it with the other ranks if necessary.
func (b *Buffer) Session(ctx context.Context, mask uint8) (*Session, error) {
	if err := b.Err(); err != nil {
		return nil, err
	}
	r := b.Router()
	if r == nil {
		return nil, errNoRoute
	}
	l, err := r.choose(ctx, mask)
	if err != nil {
		return nil, err
	}
	return l.Session(ctx)
}

// answer grants the lanes' requests until ctx ends.
func (b *Buffer) answer(ctx context.Context) {
	for ctx.Err() == nil {
		r := b.poll()
		if r.number == 0 {
			time.Sleep(pollEvery)
			continue
		}
		s, err := b.Session(ctx, r.mask)
		b.grant(r, s, err)
	}
}
