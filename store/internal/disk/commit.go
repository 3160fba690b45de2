package disk

import (
	"cmp"
	"slices"
)

// batch is a group commit: the puts and deletions that share one sync of each file.
type batch struct {
	puts    []*record
	refused []error // for each put: why it did not reach the index
	err     error   // the error of writing the index
	done    bool
}

// commit adds r, unless it is nil, to the index, and erases all deleted records. The caller holds mu, which commit releases during the I/O.
// The first caller to find no commit in progress writes the batch for all waiting callers.
func (v *Volume) commit(r *record) error {
	if v.next == nil {
		v.next = &batch{}
	}
	b := v.next
	at := len(b.puts)
	if r != nil {
		b.puts = append(b.puts, r)
	}
	for v.committing && !b.done {
		v.changed.Wait()
	}
	if !b.done {
		erased := slices.Clip(v.unerased)
		v.next, v.committing = nil, true
		v.mu.Unlock()
		b.err = v.writeBatch(b, erased)
		v.mu.Lock()
		v.applyBatch(b, erased)
		b.done, v.committing = true, false
		v.changed.Broadcast()
	}
	if r != nil {
		return cmp.Or(b.refused[at], b.err)
	}
	return b.err
}

func (v *Volume) writeBatch(b *batch, erased []*record) (err error) {
	if len(erased)+len(b.puts) == 0 { // the previous batch has already erased the records
		return nil
	}
	for _, r := range erased {
		err = cmp.Or(err, v.index.erase(r.slots))
	}
	if len(b.puts) > 0 {
		unsynced := v.data.file.Sync()
		b.refused = make([]error, len(b.puts))
		for i, r := range b.puts {
			b.refused[i] = cmp.Or(err, unsynced)
			if b.refused[i] == nil {
				b.refused[i] = v.index.reserve(r)
			}
			if b.refused[i] == nil {
				err = v.index.write(r)
			}
		}
	}
	if err = cmp.Or(err, v.index.file.Sync()); err != nil {
		for _, r := range b.puts {
			_ = v.index.erase(r.slots) // best effort; the next commit erases them again, and syncs
		}
	}
	return err
}

func (v *Volume) applyBatch(b *batch, erased []*record) {
	if b.err == nil {
		for _, r := range erased {
			v.index.free = append(v.index.free, r.slots...)
			v.release(r)
		}
		v.unerased = slices.Clone(v.unerased[len(erased):])
	}
	for i, r := range b.puts {
		switch {
		case b.refused[i] != nil:
			v.release(r)
		case b.err != nil:
			v.unerased = append(v.unerased, r)
		default:
			v.records.add(r)
		}
	}
}
