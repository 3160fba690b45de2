package pg

import (
	"cmp"
	"maps"
	"slices"
	"sync"
)

// groupDirectory holds this process's groups, in an order of creation on which all members agree (see World.Groups). It also counts
// the uses of each name of World.Named. A closed group stays in it until the other members need nothing more of it.
//
// Only the event loop adds new groups, and it also installs the views. A group is therefore either added before a view change and gets
// its cut, or added after it and finds the cut in the viewHistory. Any goroutine may call the other methods. mu guards all fields.
type groupDirectory struct {
	mu      sync.Mutex
	byID    map[uint64]*Group
	order   []uint64          // the keys of byID, sorted by creation time and then by ID
	created map[uint64]uint64 // creation times, by ID
	clock   uint64            // a Lamport clock: at least every creation time that this process knows of
	uses    map[string]uint64 // see lastUse
}

func newGroupDirectory() *groupDirectory {
	return &groupDirectory{byID: map[uint64]*Group{}, created: map[uint64]uint64{}, uses: map[string]uint64{}}
}

// get returns a group, or nil.
func (d *groupDirectory) get(id uint64) *Group {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.byID[id]
}

// add inserts a group with its creation time. If the group is there already, it moves to the place of the new time.
func (d *groupDirectory) add(g *Group, created uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.created, func(id, _ uint64) bool { return d.byID[id] == nil })
	d.order = slices.DeleteFunc(d.order, func(id uint64) bool { return id == g.id })
	d.byID[g.id], d.created[g.id] = g, created
	d.clock = max(d.clock, created)
	at, _ := slices.BinarySearchFunc(d.order, created, func(id, created uint64) int {
		return cmp.Or(cmp.Compare(d.created[id], created), cmp.Compare(id, g.id))
	})
	d.order = slices.Insert(d.order, at, g.id)
}

// remove deletes a group. Its creation time stays until the next add, for a caller that listed the group just before.
func (d *groupDirectory) remove(id uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.byID, id)
	d.order = slices.DeleteFunc(d.order, func(x uint64) bool { return x == id })
}

// all returns the groups in order, including closed ones. A map's random order would make simulations unrepeatable.
func (d *groupDirectory) all() []*Group {
	d.mu.Lock()
	defer d.mu.Unlock()
	gs := make([]*Group, 0, len(d.byID))
	for _, id := range d.order {
		gs = append(gs, d.byID[id])
	}
	return gs
}

// open returns the groups that this process has not closed, in order.
func (d *groupDirectory) open() (gs []*Group) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, id := range d.order {
		if g := d.byID[id]; g != nil && !g.closedHere.Load() {
			gs = append(gs, g)
		}
	}
	return gs
}

func (d *groupDirectory) createdAt(id uint64) uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.created[id]
}

// advanceClock raises the clock to at least the given time, and returns it.
func (d *groupDirectory) advanceClock(least uint64) uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.clock = max(d.clock, least)
	return d.clock
}

// lastUse returns the use number of the last group that Named created or found under a name, or 0.
func (d *groupDirectory) lastUse(name string) uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.uses[name]
}

func (d *groupDirectory) setLastUse(name string, use uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.uses[name] = use
}
