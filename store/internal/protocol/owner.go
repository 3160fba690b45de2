package protocol

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
)

// PieceID names a stripe of one version of an object. No two puts of a pool have the same version.
type PieceID struct {
	Version uint64
	Index   uint32
}

// Piece is what an owner knows of a stripe that it holds. A master rebuilds its index from all pieces.
type Piece struct {
	PieceID
	Shape
	Tenant, Key    []byte
	Checksum       uint32 // CRC32C of the stripe
	Offset         uint64 // in a memory segment
	Group          uint64 // 0: none
	Replicas       uint8
	DeviceReplicas uint8
	Pin            info.Pin
	PinSeconds     uint32
	// Replaces says that owners may still hold older versions of the key. It is never set for a disk.
	Replaces bool
}

// Bytes returns the length of the stripe.
func (p *Piece) Bytes() uint64 { return p.Length(p.Index) }

// Encode appends p.
func (p *Piece) Encode(e *codec.Encoder) {
	p.PieceID.Encode(e)
	e.U64(p.Size)
	e.U64(p.Stripe)
	e.Bytes(p.Tenant)
	e.Bytes(p.Key)
	e.U32(p.Checksum)
	e.U64(p.Offset)
	e.U64(p.Group)
	e.U8(p.Replicas)
	e.U8(p.DeviceReplicas)
	e.U8(uint8(p.Pin))
	e.U32(p.PinSeconds)
	e.Bool(p.Replaces)
}

// DecodePiece reads a piece. Its tenant and key point into the input.
func DecodePiece(d *codec.Decoder) Piece {
	p := Piece{
		PieceID: DecodePieceID(d), Shape: Shape{d.U64(), d.U64()}, Tenant: d.Bytes(), Key: d.Bytes(), Checksum: d.U32(), Offset: d.U64(),
		Group: d.U64(), Replicas: d.U8(), DeviceReplicas: d.U8(), Pin: info.Pin(d.U8()), PinSeconds: d.U32(), Replaces: d.Bool(),
	}
	d.Bad = d.Bad || !p.Valid() || int(p.Index) >= p.Stripes() || p.Version == 0 || len(p.Key) == 0 || len(p.Key) > MaxKey ||
		len(p.Tenant) > MaxName || p.Replicas == 0 || max(p.Replicas, p.DeviceReplicas) > MaxReplicas || p.Pin < info.NoPin || p.Pin > info.HardPin
	return p
}

// Encode appends id.
func (id PieceID) Encode(e *codec.Encoder) {
	e.U64(id.Version)
	e.U32(id.Index)
}

// DecodePieceID reads the ID of a piece.
func DecodePieceID(d *codec.Decoder) PieceID { return PieceID{d.U64(), d.U32()} }

// Op is the kind of a Message.
type Op uint8

// What a master tells an owner, and the fields of Message that go with it.
const (
	Accept    Op = 1 + iota // Segment, Pool: report its pieces
	Reject                  // Segment, Pool: what it holds is of another pool, or has been forgotten; mount it empty under a new ID
	Busy                    // Segment is mounted by another owner, which answers
	Ready                   // Segment is in use
	Add                     // Segment, Piece: a client has written it
	Drop                    // Segment, Piece.PieceID: forget it, and end a Fetch of it
	Fetch                   // Segment, Piece, Sources: copy it here, and answer Fetched
	Verify                  // Segment, Piece.PieceID: answer Damaged if it is
	Fence                   // Segment: replace its key, and answer Fenced
	Unmounted               // Segment: the master has taken its replicas out of the index
	Sync                    // Number: answer Synced when all earlier commands have taken effect, on a disk durably
	Revise                  // Segment, Number: remember this revision of the master's state; a disk stores it, and answers Revised
	Outdated                // Segment: the disk is an older copy of itself, and is refused
	Halted                  // Segment is refused, because the master's own state is an older copy
	Drained                 // Segment has been drained: set MountInfo.Drained in every later Mount
	Settled                 // Number: Piece.Replaces no longer holds for this master's versions up to it; needs MinorDrains
)

// What an owner tells a master.
const (
	Mount   Op = 32 + iota // Segment, Pool (zero for a new segment), Mount, Key, Number: its last revision
	Holds                  // Segment, Piece
	Mounted                // Segment: all pieces have been reported
	Unmount                // Segment: a disk may return, memory will not
	Fetched                // Segment, Piece, Status
	Damaged                // Segment, Piece
	Fenced                 // Segment, Key
	Synced                 // Number
	Revised                // Segment, Number
	Located                // Segment, Disk.Path; needs MinorDisks
	Faulty                 // Disk, which need not be mounted; needs MinorDisks
)

func (op Op) hasOnlyNumber() bool { return op == Sync || op == Synced || op == Settled }

// MountInfo describes a segment to the master.
type MountInfo struct {
	Name    string
	Engine  string
	Disk    bool
	Size    uint64
	Device  bool // the disk is a block device; the ledger does not keep this
	Drained bool // the segment takes no new objects; the ledger does not keep this
}

// DiskHealth is what an owner knows of the faults of a disk.
type DiskHealth struct {
	Path    string
	Problem string // why it cannot be written; empty while it can
	Errors  uint64 // reads and writes that have failed
}

// Message is a command to an owner, or its report. A frame has any number of them.
type Message struct {
	Op      Op
	Segment ID
	Pool    ID
	Piece   Piece
	Sources []Location
	Mount   MountInfo
	Disk    DiskHealth
	Key     device.Key
	Number  uint64
	Status  Status
}

// Encode appends the fields that go with m.Op.
func (m *Message) Encode(e *codec.Encoder) {
	if e.U8(uint8(m.Op)); m.Op.hasOnlyNumber() {
		e.U64(m.Number)
		return
	}
	e.ID(m.Segment)
	switch m.Op {
	case Accept, Reject:
		e.ID(m.Pool)
	case Add, Holds, Damaged:
		m.Piece.Encode(e)
	case Drop, Verify:
		m.Piece.PieceID.Encode(e)
	case Fetch:
		m.Piece.Encode(e)
		e.U32(uint32(len(m.Sources)))
		for i := range m.Sources {
			m.Sources[i].Encode(e)
		}
	case Fetched:
		m.Piece.Encode(e)
		e.U8(uint8(m.Status))
	case Mount:
		e.ID(m.Pool)
		e.Text(m.Mount.Name)
		e.Text(m.Mount.Engine)
		e.Bool(m.Mount.Disk)
		e.U64(m.Mount.Size)
		e.Bool(m.Mount.Device)
		e.Bool(m.Mount.Drained)
		encodeKey(e, m.Key)
		e.U64(m.Number)
	case Revise, Revised:
		e.U64(m.Number)
	case Fenced:
		encodeKey(e, m.Key)
	case Located, Faulty:
		e.Text(m.Disk.Path[:min(len(m.Disk.Path), MaxText)])
		e.Text(m.Disk.Problem[:min(len(m.Disk.Problem), MaxText)])
		e.U64(m.Disk.Errors)
	}
}

// Decode reads the next message. Fields that do not go with its Op keep their values.
func (m *Message) Decode(d *codec.Decoder) {
	if m.Op = Op(d.U8()); m.Op.hasOnlyNumber() {
		m.Number = d.U64()
		return
	}
	m.Segment = d.ID()
	switch m.Op {
	case Accept, Reject:
		m.Pool = d.ID()
	case Add, Holds, Damaged:
		m.Piece = DecodePiece(d)
	case Drop, Verify:
		m.Piece.PieceID = DecodePieceID(d)
	case Fetch:
		m.Piece, m.Sources = DecodePiece(d), nil
		for range Count(d, locationBytes) {
			m.Sources = append(m.Sources, decodeLocation(d))
		}
	case Fetched:
		m.Piece, m.Status = DecodePiece(d), Status(d.U8())
	case Mount:
		m.Pool, m.Mount, m.Key, m.Number = d.ID(), MountInfo{d.Text(), d.Text(), d.Bool(), d.U64(), d.Bool(), d.Bool()}, decodeKey(d), d.U64()
		d.Bad = d.Bad || len(m.Mount.Name) > MaxName || !m.Mount.Disk && m.Mount.Size > MaxSegment
	case Fenced:
		m.Key = decodeKey(d)
	case Located, Faulty:
		m.Disk = DiskHealth{d.Text(), d.Text(), d.U64()}
		d.Bad = d.Bad || max(len(m.Disk.Path), len(m.Disk.Problem)) > MaxText
	case Revise, Revised:
		m.Number = d.U64()
	case Busy, Outdated, Halted, Drained, Ready, Fence, Mounted, Unmount, Unmounted:
	default:
		d.Bad = true
	}
}

// The calls that a client makes on the channel of an owner.
const (
	// MethodStage reads a range of a piece into registered memory: StageRequest, and a Status that is followed by Staged if it is OK.
	// After Corrupt, a text may follow.
	MethodStage = 1 + iota
	// MethodUnstage frees that memory: the ticket, and a flag that says whether the memory was still reserved.
	MethodUnstage
	// MethodCheck has a memory segment and a list of RangeCheck. For each it returns the Status and the Sum.
	MethodCheck
)

// MaxStaged is the most bytes that one MethodStage reads.
const MaxStaged = 4 << 20

// StageRequest names a range of a piece on a disk.
type StageRequest struct {
	Segment        ID
	Piece          PieceID
	Offset, Length uint64
	Sum            bool // return the checksum of the range
}

// Encode appends r.
func (r *StageRequest) Encode(e *codec.Encoder) {
	e.ID(r.Segment)
	r.Piece.Encode(e)
	e.U64(r.Offset)
	e.U64(r.Length)
	e.Bool(r.Sum)
}

// Decode reads r.
func (r *StageRequest) Decode(d *codec.Decoder) {
	*r = StageRequest{d.ID(), DecodePieceID(d), d.U64(), d.U64(), d.Bool()}
	d.Bad = d.Bad || r.Length > MaxStaged || r.Offset > MaxStripe
}

// Staged says where the range is.
type Staged struct {
	Ticket   uint64
	Key      device.Key
	Offset   uint64
	Checksum uint32
}

// Encode appends s.
func (s *Staged) Encode(e *codec.Encoder) {
	e.U64(s.Ticket)
	encodeKey(e, s.Key)
	e.U64(s.Offset)
	e.U32(s.Checksum)
}

// Decode reads s.
func (s *Staged) Decode(d *codec.Decoder) { *s = Staged{d.U64(), decodeKey(d), d.U64(), d.U32()} }
