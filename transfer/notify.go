package transfer

import (
	"context"
	"fmt"
	"sync"
)

// Limits on an engine's unread notifications. Beyond them the sender gets an error.
const (
	maxUnread      = 1 << 20
	maxUnreadBytes = 256 << 20
)

// Notification is a message from a peer.
type Notification struct {
	From    string // the sender's name
	Message []byte
}

// Notification returns the oldest unread notification. If there is none, it waits until one arrives, ctx is done or the engine is closed. A
// notification that has already arrived is returned even if ctx is done or the engine is closed.
func (e *Engine) Notification(ctx context.Context) (Notification, error) {
	for {
		n, arrival := e.inbox.take()
		if arrival == nil {
			return n, nil
		}
		select {
		case <-arrival:
		case <-ctx.Done():
			return n, fmt.Errorf("transfer: waiting for a notification: %w", contextError(ctx))
		case <-e.ctx.Done():
			return n, fmt.Errorf("transfer: waiting for a notification: %w", ErrClosed)
		}
	}
}

// Notify returns once the message is in the peer's queue of notifications. The message is delivered at most once, and may have been
// delivered even if Notify fails. To send it after the data of a batch, use BatchOptions.Notification.
func (p *Peer) Notify(ctx context.Context, message []byte) error {
	err := checkNotification(message)
	if err == nil {
		_, err = p.call(ctx, methodNotify, message)
	}
	if err != nil {
		return fmt.Errorf("transfer: notify %s: %w", p.key, err)
	}
	return nil
}

func checkNotification(message []byte) error {
	if len(message) > MaxNotification {
		return fmt.Errorf("%w: a notification of %d bytes; at most %d are allowed", ErrInvalid, len(message), MaxNotification)
	}
	return nil
}

// inbox holds the notifications that have not been read.
type inbox struct {
	mu      sync.Mutex
	unread  []Notification
	bytes   int
	arrival chan struct{} // closed by add
}

func (x *inbox) add(n Notification) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	if len(x.unread) >= maxUnread || x.bytes+len(n.Message) > maxUnreadBytes {
		return fmt.Errorf("the peer has %d unread notifications of %d bytes, and takes no more until it reads them", len(x.unread), x.bytes)
	}
	x.unread, x.bytes = append(x.unread, n), x.bytes+len(n.Message)
	if x.arrival != nil {
		close(x.arrival)
		x.arrival = nil
	}
	return nil
}

// take returns the oldest notification, or else a channel that is closed when one arrives.
func (x *inbox) take() (n Notification, arrival <-chan struct{}) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if len(x.unread) > 0 {
		n, x.unread[0] = x.unread[0], Notification{}
		x.unread, x.bytes = x.unread[1:], x.bytes-len(n.Message)
		return n, nil
	}
	if x.arrival == nil {
		x.arrival = make(chan struct{})
	}
	return n, x.arrival
}

func (x *inbox) len() int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.unread)
}
