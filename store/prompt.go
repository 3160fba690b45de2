package store

import (
	"context"

	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
)

// NamePrompt tells the master that the keys of items are consecutive KV blocks of one prompt. Call it
// before a put, with the new blocks and at least their parent, if they have one. The missing blocks
// will then be placed with the last one that is stored, and the stored ones count as used.
//
// It is only advice, and does not report which keys exist. To a master of 0.4.0 it is an ExistsBatch.
func (c *Client) NamePrompt(ctx context.Context, items []Item) error {
	o := c.begin(ctx, items)
	defer o.free()
	o.run((*operation).namePrompt)
	return o.result("name the prompt of", nil)
}

func (o *operation) namePrompt(s *session.Session, batch []int) (err error) {
	if s.Supports(protocol.MinorPrompts) {
		err = o.sendPrompt(s, batch)
	} else {
		err = o.exists(s, batch)
	}
	for _, i := range batch {
		o.items[i].Err, o.items[i].Size = nil, 0
	}
	return err
}

func (o *operation) sendPrompt(s *session.Session, batch []int) error {
	call, err := s.NewCall(o.ctx, o.deadline)
	if err != nil {
		return err
	}
	defer call.Close()
	o.sendKeys(call, batch)
	if err := call.Do(protocol.NamePrompt); err != nil {
		return err
	}
	return call.Complete()
}
