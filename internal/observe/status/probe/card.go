// Package probe takes the picture of a world (package status). Each process shows in its own shared memory who it is and
// what it does; that memory can be read through /proc, whatever its process does or does not do. Other hosts are asked by
// the network: a living process answers for all of its host. The pictures are of people's use: no rank depends on them.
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

// Card is what a process shows of itself. It has the key of the world: who may read the memory of a member may ask all.
type Card struct {
	World, Key     [16]byte
	Slot           int
	Inc            uint32
	Epoch          uint64
	Size, Capacity int
	Members        []Member
	Gone           []Gone
	Change         string // why the view is what it is
	Over           string // why this process is in it no more; empty: it is
	Invite         string // with which others join at this process
}

// Member is a process of a view.
type Member struct {
	Slot  int      `json:"slot"`
	Inc   uint32   `json:"inc"`
	Nonce [16]byte `json:"nonce"`
	Host  uint64   `json:"host"` // mesh.Host
	TCP   string   `json:"tcp"`
}

// Gone is a rank that had a process and has none in the view.
type Gone struct {
	Slot  int    `json:"slot"`
	Epoch uint64 `json:"epoch,omitempty"` // the first without it; 0: before this process came
	Why   string `json:"why,omitempty"`   // in a few words
	Left  bool   `json:"left,omitempty"`  // it went by itself

	// If the rank was evicted several times in a row, Evictions says how often, and Delay how long after the last its replacement must wait.
	Evictions int           `json:"evictions,omitempty"`
	Delay     time.Duration `json:"delay,omitempty"`
}

// A card lies in mesh.Shown, two copies deep, little endian:
//
//	0      number of the last record; record (number & 1) is whole
//	8      the clock that all processes of the host share, when this process's own was 0 (8)
//	16     the Boundary in which its caller is held (8), 0: none; 24 since when, by its own clock (8)
//	32     1 if the process has been evicted, and its program has not been told (8)
//	64     the transport of the link to each rank (1 each)
//	1088   the shares of time that it has waited (shares.go), then its wait for a quorum (quorum.go)
//	4096   record 0, and at half of it all record 1: number (8), length (4), then
//	       version (1), world (16), key (16), slot (4), incarnation (4), epoch (8), size (4), capacity (4),
//	       change, why it is over, invitation (length (2) and bytes, each), members (4); for each: slot (4), incarnation (4),
//	       nonce (16), host (8), where it listens (length (2) and bytes);
//	       ranks that are gone (4); for each: slot (4), epoch (8), it left (1), why (length (2) and bytes),
//	       evictions (4), delay (8)
const (
	cardVersion = 3
	cardHead    = 4096
	recordHead  = 12
	maxText     = 1 << 10
	maxInvite   = 4 << 10
	maxTCP      = 80 // of an address; 1024 members with the longest fit
	maxWhy      = 80 // of who is gone: such a rank takes less than a member
)

// Show is the writer of a process's card. A nil one shows nothing: in a simulation. Its methods may be called from any
// goroutine.
type Show struct {
	mem []byte

	mu   sync.Mutex
	n    uint64
	card Card
}

// NewShow shows things in mem, which is mesh.Shown. now is the process's own clock.
func NewShow(mem []byte, now time.Duration) *Show {
	s := &Show{mem: mem}
	host.Word64(mem, 8).Store(uint64(host.Mono() - int64(now)))
	return s
}

// Change changes the card. What f puts into it must not be changed afterwards.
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
		return // cannot be: see maxTCP
	}
	host.Begin(host.Word64(at, 0), 0)
	binary.LittleEndian.PutUint32(at[8:], uint32(len(b)))
	copy(at[recordHead:], b)
	host.Word64(at, 0).Store(s.n)
	host.Word64(s.mem, 0).Store(s.n)
}

// Held shows that the caller is held in a Boundary since then; 0: in none.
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

// printable keeps a process from writing to the terminal of who looks at it.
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
	if n = u32(); n > slots.Max {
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

// errNoCard: the process is no member yet.
var errNoCard = errors.New("it has not joined a world yet")

// look is what stands around a card.
type look struct {
	Card
	zero     time.Duration // of the process's clock, on that of the host
	boundary uint64
	since    time.Duration
	links    map[string][]int

	unreported bool // see Show.Unreported

	quorum       *status.QuorumWait
	waitShare    float64
	waitShareFor map[int]float64
}

// readCard reads the card of a process that may be writing it, or have been ended while it did.
func readCard(r *io.SectionReader) (l look, err error) {
	le := binary.LittleEndian
	if r.Size() < 2*cardHead || r.Size() > 1<<30 {
		return l, fmt.Errorf("its status page has an invalid size of %d bytes", r.Size())
	}
	for range 100 {
		var h [unreportedAt + 8]byte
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
		l = look{zero: time.Duration(le.Uint64(h[8:])), boundary: le.Uint64(h[16:]), since: time.Duration(le.Uint64(h[24:]))}
		l.unreported = le.Uint64(h[unreportedAt:]) != 0
		l.Card, err = decodeCard(b[recordHead:][:size])
		l.links = readLinks(r, l.Members)
		now := time.Duration(host.Mono()) - l.zero
		l.waitShare, l.waitShareFor = readShares(r, now)
		l.quorum = readQuorum(r, now)
		return l, err
	}
	return l, errors.New("its status page changes too fast to be read")
}
