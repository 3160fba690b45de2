package elastic

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
)

func (c *Config) checkArrays() error {
	switch {
	case c.Initial != nil || c.Load != nil || c.Alloc != nil || c.Free != nil:
		return errors.New("Config.Arrays excludes Initial, Load, Alloc and Free; use Loaded and LoadSlot")
	case len(c.Arrays) != c.Layers:
		return fmt.Errorf("Config.Arrays has %d layers: want %d", len(c.Arrays), c.Layers)
	case len(c.Loaded) > c.Slots:
		return fmt.Errorf("Config.Loaded has %d experts, but Config.Slots is %d", len(c.Loaded), c.Slots)
	}
	for layer, arrays := range c.Arrays {
		if len(arrays) < 1 || len(arrays) > maxArrays {
			return fmt.Errorf("Config.Arrays has %d arrays in layer %d: want 1 to %d", len(arrays), layer, maxArrays)
		}
		for i, a := range arrays {
			if len(a) == 0 || len(a)%c.Slots != 0 {
				return fmt.Errorf("array %d of layer %d has %d bytes: want a multiple of the %d slots", i, layer, len(a), c.Slots)
			}
		}
	}
	for i, e := range c.Loaded {
		if e < 0 || e >= c.Experts || slices.Contains(c.Loaded[:i], e) {
			return fmt.Errorf("Config.Loaded has the expert %d: want each at most once, from 0 to %d", e, c.Experts-1)
		}
	}
	return nil
}

type slotState uint8

const (
	slotFree    slotState = iota
	slotUsed              // the slot holds an expert, or is being filled
	slotRetired           // steps in flight may still read the slot; the next Sync frees it
)

var errNoSlot = errors.New("all slots are taken")

// arrays allocates the slots of Config.Arrays. The Manager and its worker both use it, so mu guards slots.
type arrays struct {
	data [][][]byte

	mu    sync.Mutex
	slots [][]slotState // by layer
	freed chan struct{} // signals that a slot may have become free
}

func newArrays(cfg *Config) *arrays {
	if cfg.Arrays == nil {
		return nil
	}
	a := &arrays{data: cfg.Arrays, freed: make(chan struct{}, 1)}
	for range cfg.Layers {
		a.slots = append(a.slots, make([]slotState, cfg.Slots))
	}
	return a
}

func (a *arrays) at(layer, slot int) memory {
	m := memory{slot: slot}
	for _, data := range a.data[layer] {
		n := len(data) / len(a.slots[layer])
		m.parts = append(m.parts, data[slot*n:][:n:n])
	}
	return m
}

func (a *arrays) mark(layer, slot int, state slotState) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.slots[layer][slot] = state
	select {
	case a.freed <- struct{}{}:
	default:
	}
}

// take returns the lowest free slot of a layer. If none is free but one is retired, it waits for that. Otherwise it fails with errNoSlot.
func (a *arrays) take(ctx context.Context, layer int) (memory, error) {
	for {
		a.mu.Lock()
		slot, soon := slices.Index(a.slots[layer], slotFree), slices.Contains(a.slots[layer], slotRetired)
		if slot >= 0 {
			a.slots[layer][slot] = slotUsed
		}
		a.mu.Unlock()
		switch {
		case slot >= 0:
			return a.at(layer, slot), nil
		case !soon:
			return memory{}, errNoSlot
		}
		select {
		case <-a.freed:
		case <-ctx.Done():
			return memory{}, ctx.Err()
		}
	}
}
