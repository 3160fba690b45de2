package rdma

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
	"net/netip"
)

// queueAddress describes a queue pair. The two ends of a verbs connection exchange it in order to connect.
type queueAddress struct {
	Version  uint8
	Fabric   Fabric
	V2       bool  // RoCE v2
	NeedsGRH bool  // InfiniBand: the port needs a global route header even within its subnet
	MTU      uint8 // in the encoding of verbs: 1 is 256 bytes, 5 is 4096
	ReadsOut uint8 // the number of reads that this end can have outstanding
	ReadsIn  uint8 // the number of reads that this end can serve at once
	LID      uint16
	QPN, PSN uint32
	GID      [16]byte
}

const queueAddressVersion = 1

// mtuCode returns the verbs encoding of the largest MTU that does not exceed bytes. 0 bytes means no limit.
func mtuCode(bytes int) uint8 {
	if bytes <= 0 {
		return 5
	}
	return uint8(min(max(bits.Len(uint(bytes))-8, 1), 5))
}

func (a queueAddress) encode() []byte {
	a.Version = queueAddressVersion
	b, _ := binary.Append(nil, binary.LittleEndian, a) // cannot fail with fields of fixed size
	return b
}

var errBadAddress = errors.New("the peer's RDMA address is malformed; do both sides run the same release and the same kind of adapter?")

func decodeQueueAddress(b []byte) (a queueAddress, err error) {
	n, err := binary.Decode(b, binary.LittleEndian, &a)
	if err != nil || n != len(b) || a.Version != queueAddressVersion || a.Fabric != InfiniBand && a.Fabric != RoCE ||
		a.MTU < 1 || a.MTU > 5 || a.ReadsOut == 0 || a.ReadsIn == 0 || a.QPN < 2 || a.QPN >= 1<<24 || a.PSN >= 1<<24 {
		return queueAddress{}, errBadAddress
	}
	return a, nil
}

func (a queueAddress) ip() netip.Addr { return netip.AddrFrom16(a.GID).Unmap() }

func (a queueAddress) String() string {
	if a.Fabric == InfiniBand {
		return fmt.Sprintf("LID %d", a.LID)
	}
	return a.ip().String()
}

// path holds those settings of a queue pair that are negotiated between the two ends.
type path struct {
	mtu, readsOut, readsIn uint8
	global                 bool // packets carry a global route header
}

// negotiatePath returns the local end's path settings, or an error if the ends are incompatible. The remote end computes matching ones.
func negotiatePath(local, remote queueAddress) (path, error) {
	const remedy = "set SERRY_RDMA_GID_INDEX to entries of one kind on both hosts"
	switch {
	case local.Fabric != remote.Fabric:
		return path{}, fmt.Errorf("%v cannot be connected to %v", local.Fabric, remote.Fabric)
	case local.V2 != remote.V2:
		return path{}, errors.New("RoCE v1 cannot be connected to RoCE v2; " + remedy)
	case local.V2 && local.ip().Is4() != remote.ip().Is4():
		return path{}, fmt.Errorf("%v cannot be connected to %v; %s", local, remote, remedy)
	}
	return path{
		mtu:      min(local.MTU, remote.MTU),
		readsOut: min(local.ReadsOut, remote.ReadsIn),
		readsIn:  min(local.ReadsIn, remote.ReadsOut),
		global:   local.Fabric == RoCE || local.NeedsGRH || remote.NeedsGRH || [8]byte(local.GID[:8]) != [8]byte(remote.GID[:8]),
	}, nil
}
