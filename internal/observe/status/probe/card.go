// Package probe collects the snapshot of a world for package status. Each process publishes its identity and its current activity in its
// own shared memory. That memory can be read through /proc even if the process hangs or is stopped. Other hosts are asked over the network,
// where one live process answers for its whole host. The snapshots are for diagnosis only: no rank depends on them.
package probe

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/observe/status"
)

// Card is what a process publishes about itself. It includes the world's key, so whoever may read one member's memory may query all
// members.
type Card struct {
	World, Key     [16]byte
	Slot           int
	Inc            uint32
	Epoch          uint64
	Size, Capacity int
	Members        []Member
	Gone           []Gone
	Change         string // the reason for the current view
	Over           string // why this process is no longer a member; empty while it is one
	Invite         string // the invitation with which others join through this process
}

// Member is a process of a view.
type Member struct {
	Slot  int      `json:"slot"`
	Inc   uint32   `json:"inc"`
	Nonce [16]byte `json:"nonce"`
	Host  uint64   `json:"host"` // mesh.Host
	TCP   string   `json:"tcp"`
}

// Gone is a rank that has lost its process, and has none in the current view.
type Gone struct {
	Slot  int    `json:"slot"`
	Epoch uint64 `json:"epoch,omitempty"` // the first epoch without it, or 0 if that was before this process joined
	Why   string `json:"why,omitempty"`   // a short reason
	Left  bool   `json:"left,omitempty"`  // it left cleanly

	// If the rank was evicted several times in a row, Evictions is that number. Delay is then how long after the last eviction its
	// replacement must wait.
	Evictions int           `json:"evictions,omitempty"`
	Delay     time.Duration `json:"delay,omitempty"`
}

// The status page is in mesh.Shown. It has two records for the card, so that one is complete while the other is written. Numbers
// are little endian, and sizes in parentheses are bytes:
//
//	0      the number of the newest record (8); record (number & 1) is complete
//	8      the host's monotonic clock at the time when this process's clock was 0 (8)
//	16     the Boundary in which the program waits, or 0 (8)
//	24     since when it waits there, on the process's clock (8)
//	32     1 if the process has been evicted, and its program has not been told (8)
//	40     the number of experts without a live replica (8)
//	64     the transport of the link to each rank (1 each)
//	1088   the shares of time that it has waited (shares.go), then its wait for a quorum (quorum.go) and its work (work.go)
//	4096   record 0; record 1 starts in the middle of the remaining space
//
// A record has its number (8) and length (4), and then these fields. A text is its length (2) and its bytes.
//
//	version (1), world (16), key (16), slot (4), incarnation (4), epoch (8), size (4), capacity (4)
//	the texts Change, Over and Invite
//	the number of members (4), and for each: slot (4), incarnation (4), nonce (16), host (8), address (text)
//	the number of gone ranks (4), and for each: slot (4), epoch (8), left (1), reason (text), evictions (4), delay (8)
const (
	cardVersion = 3
	cardHead    = 4096
	recordHead  = 12
	maxText     = 1 << 10
	maxInvite   = 4 << 10
	maxTCP      = 80 // bytes of an address; 1024 members with the longest one fit
	maxWhy      = 80 // bytes of a Gone's reason, so that it takes no more space than a Member
)

// Show writes a process's card. A nil Show, as in a simulation, writes nothing. It is safe for concurrent use.
type Show struct {
	mem []byte

	mu   sync.Mutex
	n    uint64
	card Card
}

// NewShow returns a Show that writes to mem, which is mesh.Shown. now is the time on the process's own clock.
func NewShow(mem []byte, now time.Duration) *Show {
	s := &Show{mem: mem}
	host.Word64(mem, 8).Store(uint64(host.Mono() - int64(now)))
	return s
}

// Change lets f change the card, and publishes it. The caller must not modify slices that f has put into it.
func (s *Show) Change(f func(*Card)) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	f(&s.card)
	b := s.card.encode(nil)
	s.n++
	at := record(s.mem, s.n)
	if recordHead+len(b) > len(at) {
		return // impossible with the limits above
	}
	host.Begin(host.Word64(at, 0), 0)
	binary.LittleEndian.PutUint32(at[8:], uint32(len(b)))
	copy(at[recordHead:], b)
	host.Word64(at, 0).Store(s.n)
	host.Word64(s.mem, 0).Store(s.n)
}

// Held publishes that the program has waited in a Boundary since the given time. Boundary 0 means that it waits in none.
func (s *Show) Held(boundary uint64, since time.Duration) {
	if s != nil {
		host.Word64(s.mem, 24).Store(uint64(since))
		host.Word64(s.mem, 16).Store(boundary)
	}
}

// unreportedAt is the offset of the word that Unreported sets.
const unreportedAt = 32

// Unreported shows whether the process has been evicted without its program having been told.
func (s *Show) Unreported(is bool) {
	if s == nil {
		return
	}
	word := uint64(0)
	if is {
		word = 1
	}
	host.Word64(s.mem, unreportedAt).Store(word)
}

// missingAt is the offset of the word that MissingExperts sets.
const missingAt = 40

// MissingExperts shows how many experts have no live replica.
func (s *Show) MissingExperts(n int) {
	if s != nil {
		host.Word64(s.mem, missingAt).Store(uint64(n))
	}
}

// IsUnreported returns what Unreported has shown last.
func (s *Show) IsUnreported() bool { return s != nil && host.Word64(s.mem, unreportedAt).Load() != 0 }

func record(mem []byte, n uint64) []byte {
	half := (len(mem) - cardHead) / 2 &^ 7
	return mem[cardHead+int(n&1)*half:][:half]
}

func text(b []byte, s string, most int) []byte {
	s = s[:min(len(s), most)]
	return append(binary.LittleEndian.AppendUint16(b, uint16(len(s))), s...)
}

func (c Card) encode(b []byte) []byte {
	le := binary.LittleEndian
	b = append(append(append(b, cardVersion), c.World[:]...), c.Key[:]...)
	b = le.AppendUint32(le.AppendUint32(b, uint32(c.Slot)), c.Inc)
	b = le.AppendUint32(le.AppendUint32(le.AppendUint64(b, c.Epoch), uint32(c.Size)), uint32(c.Capacity))
	b = text(text(text(b, c.Change, maxText), c.Over, maxText), c.Invite, maxInvite)
	b = le.AppendUint32(b, uint32(len(c.Members)))
	for i := range c.Members {
		m := &c.Members[i]
		b = append(le.AppendUint32(le.AppendUint32(b, uint32(m.Slot)), m.Inc), m.Nonce[:]...)
		b = text(le.AppendUint64(b, m.Host), m.TCP, maxTCP)
	}
	b = le.AppendUint32(b, uint32(len(c.Gone)))
	for _, g := range c.Gone {
		left := byte(0)
		if g.Left {
			left = 1
		}
		b = text(append(le.AppendUint64(le.AppendUint32(b, uint32(g.Slot)), g.Epoch), left), g.Why, maxWhy)
		b = le.AppendUint64(le.AppendUint32(b, uint32(g.Evictions)), uint64(g.Delay))
	}
	return b
}

// printable replaces control characters, so that a process cannot send escape sequences to the reader's terminal.
func printable(r rune) rune {
	switch {
	case r == '\n':
		return ' '
	case !unicode.IsPrint(r):
		return unicode.ReplacementChar
	}
	return r
}

func decodeCard(b []byte) (c Card, err error) {
	le, bad := binary.LittleEndian, false
	take := func(n int) []byte {
		if n > len(b) {
			bad, b = true, nil
			return make([]byte, n)
		}
		x := b[:n]
		b = b[n:]
		return x
	}
	u32 := func() int { return int(le.Uint32(take(4))) }
	str := func() string { return strings.Map(printable, string(take(int(le.Uint16(take(2)))))) }
	if v := take(1)[0]; v != cardVersion && !bad {
		return c, fmt.Errorf("its status page has version %d, this command reads %d: use the same serry version as the ranks", v, cardVersion)
	}
	c = Card{World: [16]byte(take(16)), Key: [16]byte(take(16)), Slot: u32(), Inc: uint32(u32()), Epoch: le.Uint64(take(8)),
		Size: u32(), Capacity: u32(), Change: str(), Over: str(), Invite: str()}
	n := u32()
	if c.Slot >= slots.Max || n > slots.Max {
		bad = true
	}
	for ; n > 0 && !bad; n-- {
		m := Member{Slot: u32(), Inc: uint32(u32()), Nonce: [16]byte(take(16)), Host: le.Uint64(take(8)), TCP: str()}
		bad = bad || m.Slot >= slots.Max
		c.Members = append(c.Members, m)
	}
	n = u32()
	if n > slots.Max {
		bad = true
	}
	for ; n > 0 && !bad; n-- {
		g := Gone{Slot: u32(), Epoch: le.Uint64(take(8)), Left: take(1)[0] != 0, Why: str(), Evictions: u32(), Delay: time.Duration(le.Uint64(take(8)))}
		bad = bad || g.Slot >= slots.Max
		c.Gone = append(c.Gone, g)
	}
	if bad || len(b) > 0 {
		return Card{}, errors.New("its status page is damaged")
	}
	return c, nil
}

// errNoCard means that the process has not published a card yet.
var errNoCard = errors.New("it has not joined a world yet")

// statusPage is a card together with the other fields of a process's status page.
type statusPage struct {
	Card
	zero     time.Duration // the host's clock at the time when the process's clock was 0
	boundary uint64
	since    time.Duration
	links    map[string][]int

	unreported     bool // see Show.Unreported
	missingExperts int

	quorum       *status.QuorumWait
	work         status.Work
	waitShare    float64
	waitShareFor map[int]float64
}

// readCard reads a process's status page. The process may be writing it meanwhile, or may have died while writing it.
func readCard(r *io.SectionReader) (l statusPage, err error) {
	le := binary.LittleEndian
	if r.Size() < 2*cardHead || r.Size() > 1<<30 {
		return l, fmt.Errorf("its status page has an invalid size of %d bytes", r.Size())
	}
	for range 100 {
		var h [missingAt + 8]byte
		if _, err := r.ReadAt(h[:], 0); err != nil {
			return l, err
		}
		n := le.Uint64(h[:])
		if n == 0 {
			return l, errNoCard
		}
		half := (r.Size() - cardHead) / 2 &^ 7
		at, b := cardHead+int64(n&1)*half, make([]byte, half)
		if _, err := r.ReadAt(b, at); err != nil {
			return l, err
		}
		var again [8]byte
		if _, err := r.ReadAt(again[:], at); err != nil {
			return l, err
		}
		size := int64(le.Uint32(b[8:]))
		if le.Uint64(b) != n || le.Uint64(again[:]) != n || size > half-recordHead {
			continue
		}
		l = statusPage{zero: time.Duration(le.Uint64(h[8:])), boundary: le.Uint64(h[16:]), since: time.Duration(le.Uint64(h[24:]))}
		l.unreported = le.Uint64(h[unreportedAt:]) != 0
		l.missingExperts = int(le.Uint32(h[missingAt:]))
		l.Card, err = decodeCard(b[recordHead:][:size])
		l.links = readLinks(r, l.Members)
		now := time.Duration(host.Mono()) - l.zero
		l.waitShare, l.waitShareFor = readShares(r, now)
		l.quorum, l.work = readQuorum(r, now), readWork(r, now)
		return l, err
	}
	return l, errors.New("its status page changes too fast to be read")
}
