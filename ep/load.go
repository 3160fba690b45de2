package ep

import (
	"context"
	"errors"
	"fmt"
	"strings"
)

// LoadExperts makes sure that the program has the weights of Experts, by calling pg.Config.LoadExperts with
// name. All ranks call it with the same name, before the Buffer's first step. It does not communicate.
//
// A replacement has loaded its experts in pg.Join, while the other ranks went on serving, so there the call
// returns at once. From now on SetPlacement loads too, if it changes this rank's experts.
//
// The name tells the program which weights are meant. Each Buffer with a placement of its own, such as one
// derived for a layer, needs its own name. A derived Buffer that uses a name again takes it over.
//
// If loading fails, this rank leaves the Buffer, and is a lost rank for the others. LoadExperts needs a
// Buffer from New. Do not use it with package elastic, which moves the weights itself.
func (b *Buffer) LoadExperts(name string) error {
	switch {
	case b.closed:
		return ErrClosed
	case b.private == nil:
		return errors.New("ep: LoadExperts needs a Buffer from New")
	case name == "" || strings.ContainsRune(name, 0):
		return fmt.Errorf("ep: the name of the experts is %q: it must not be empty or have a zero byte", name)
	case b.weightsName != "" && b.weightsName != name:
		return fmt.Errorf("ep: this buffer has loaded its experts as %q already", b.weightsName)
	case b.private.err != nil:
		return b.private.err
	}
	port := b.private.dispatch.port
	if err := port.CheckLoad(name); err != nil {
		return fmt.Errorf("ep: %w", err)
	}
	b.weightsName = name
	byRank := make([][]int, b.size)
	for expert, holders := range b.cfg.Placement.Replicas {
		for _, rank := range holders {
			byRank[rank] = append(byRank[rank], expert)
		}
	}
	if err := port.LoadExperts(name, byRank); err != nil {
		err = fmt.Errorf("ep: rank %d has left the buffer: %w", b.rank, err)
		b.progress.enter()
		defer b.progress.leave()
		b.leave(err)
		return err
	}
	return nil
}

// leave makes this rank a lost rank of a Buffer from New. Its later steps fail with why.
func (b *Buffer) leave(why error) {
	b.private.err = why
	// Quit does not wait for other ranks, so it needs no deadline.
	_, _ = b.private.dispatch.port.Quit(context.Background())
	_, _ = b.private.combine.port.Quit(context.Background())
}
