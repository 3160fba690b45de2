package mesh

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/wire"
)

// Address is the decoded form of Mesh.Addr.
type Address struct {
	Major, Minor uint8 // the version of the wire protocol
	Nonce        Nonce
	Name         string
	Host         uint64 // see Mesh.Host
	BootID       string
	Hostname     string
	PID          int
	StartTime    uint64
	NetNS, PidNS uint64
	Unix         string         // the unix socket: "@" and an abstract name, or a path; empty if the process shares no memory
	TCP          []string       // the TCP addresses at which it listens, the preferred one first
	OnlyTCP      bool           // Config.Links is "tcp" or "rdma": it shares no memory
	NoChecksum   bool           // from Config.NoChecksum; a link omits checksums if either side sets it
	Cores        int            // the number of cores that it may use
	Costs        plan.Costs     // the measured costs of its host; addresses are part of the view, so all members plan with the same costs
	RDMA         plan.RDMACosts // zero if it has no RDMA
	ForcesRDMA   bool           // Config.Links is "rdma"

	HeartbeatEvery, HeartbeatLimit time.Duration // as in Config
}

// beatsTo returns how often a process sends heartbeats to another, which may have a shorter limit.
func (a *Address) beatsTo(other *Address) time.Duration {
	if other.HeartbeatLimit < a.HeartbeatLimit {
		return max(min(a.HeartbeatEvery, other.HeartbeatLimit/10), 100*time.Microsecond)
	}
	return a.HeartbeatEvery
}

const (
	addrMagic   = "serryAD"
	addrVersion = 5
	maxAddr     = 4096
)

func (a *Address) encode() []byte {
	var e codec.Encoder
	e = append(e, addrMagic...)
	e.U8(addrVersion)
	e.U8(a.Major)
	e.U8(a.Minor)
	e.ID(a.Nonce)
	e.Text(a.Name)
	e.U64(a.Host)
	e.Text(a.BootID)
	e.Text(a.Hostname)
	e.U64(uint64(a.PID))
	e.U64(a.StartTime)
	e.U64(a.NetNS)
	e.U64(a.PidNS)
	e.Text(a.Unix)
	e.U8(uint8(len(a.TCP)))
	for _, t := range a.TCP {
		e.Text(t)
	}
	e.Bool(a.OnlyTCP)
	e.Bool(a.NoChecksum)
	e.U32(uint32(a.Cores))
	e.Bool(a.ForcesRDMA)
	e.U64(uint64(a.HeartbeatEvery))
	e.U64(uint64(a.HeartbeatLimit))
	for _, c := range a.costs() {
		e.U32(math.Float32bits(float32(*c)))
	}
	return e
}

func (a *Address) costs() []*float64 {
	fields := a.Costs.Fields()
	return append(fields[:], &a.RDMA.Wire, &a.RDMA.Register, &a.RDMA.Pin)
}

// ParseAddr decodes the address of a process.
func ParseAddr(b []byte) (*Address, error) {
	d := codec.Decoder{Rest: b}
	if m := d.Take(len(addrMagic)); string(m) != addrMagic || len(b) > maxAddr {
		return nil, fmt.Errorf("mesh: address: %d bytes that start with %q are not a serry address", len(b), b[:min(len(b), 8)])
	}
	if v := d.U8(); v != addrVersion {
		return nil, fmt.Errorf("mesh: the address has format %d, this process uses %d: use the same serry version on all ranks", v, addrVersion)
	}
	a := &Address{
		Major: d.U8(), Minor: d.U8(), Nonce: d.ID(), Name: d.Text(), Host: d.U64(), BootID: d.Text(), Hostname: d.Text(),
		PID: int(d.U64()), StartTime: d.U64(), NetNS: d.U64(), PidNS: d.U64(), Unix: d.Text(),
	}
	for n := d.U8(); n > 0 && !d.Bad; n-- {
		a.TCP = append(a.TCP, d.Text())
	}
	a.OnlyTCP, a.NoChecksum = d.U8() != 0, d.U8() != 0
	a.Cores = int(d.U32())
	a.ForcesRDMA = d.Bool()
	a.HeartbeatEvery, a.HeartbeatLimit = time.Duration(d.U64()), time.Duration(d.U64())
	for _, c := range a.costs() {
		*c = float64(math.Float32frombits(d.U32()))
		d.Bad = d.Bad || math.IsNaN(*c)
	}
	if d.Bad || len(d.Rest) > 0 {
		return nil, errors.New("mesh: the address is truncated or has trailing bytes")
	}
	if a.Major != wire.Major || a.Minor != wire.Minor {
		return nil, fmt.Errorf("mesh: %s uses protocol version %d.%d, this process uses %d.%d: use the same serry version on all ranks", a.Name, a.Major, a.Minor, wire.Major, wire.Minor)
	}
	return a, nil
}

// HostOf returns Mesh.Host of the process with this address.
func HostOf(addr []byte) (uint64, error) {
	a, err := ParseAddr(addr)
	if err != nil {
		return 0, err
	}
	return a.Host, nil
}
