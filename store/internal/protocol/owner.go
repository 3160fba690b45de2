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

// Piece is an owner's description of a stripe that it holds. A new master rebuilds its index from the pieces that the owners report.
type Piece struct {
	PieceID
	Shape
	Tenant, Key    []byte
	Checksum       uint32 // CRC32C of the stripe
	Offset         uint64 // the offset within the segment, if that is memory
	Group          uint64 // the hash of the object's group, or 0
	Replicas       uint8
	DeviceReplicas uint8
	Pin            info.Pin
	PinSeconds     uint32
	// Replaces is true if owners may still hold older versions of the key. A disk never stores it.
	Replaces bool
}

// AlwaysSaved reports whether an owner without a master saves the piece even while Replaces holds. A disk
// cannot store that field, so it must be assumed for every such piece that a disk reports.
func (p *Piece) AlwaysSaved() bool { return p.Pin == info.HardPin }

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

// The commands from a master to an owner. Each comment lists the fields of Message that the command uses, and then its meaning.
const (
	Accept    Op = 1 + iota // Segment, Pool: the mount is accepted; report the segment's pieces
	Reject                  // Segment, Pool: the segment is from another pool, or was given up; mount it empty under a new ID
	Busy                    // Segment: another owner has it mounted, and still answers
	Ready                   // Segment: the mount is complete
	Add                     // Segment, Piece: record this piece, which a client has written
	Drop                    // Segment, Piece.PieceID: forget the piece, and cancel any Fetch of it
	Fetch                   // Segment, Piece, Sources: copy the piece into the segment, and answer Fetched
	Verify                  // Segment, Piece.PieceID: check the piece, and answer Damaged if it is corrupt
	Fence                   // Segment: replace the segment's access key, and answer Fenced
	Unmounted               // Segment: the master has taken the segment's replicas out of the index
	Sync                    // Number: answer Synced when all earlier commands have taken effect (durably, for a disk)
	Revise                  // Segment, Number: remember this revision of the master's state; a disk stores it, and answers Revised
	Outdated                // Segment: the mount is refused, because the disk was restored from an older copy
	Halted                  // Segment: the mount is refused, because the master's state was restored from an older copy
	Drained                 // Segment: the drain is complete; set MountInfo.Drained in every later Mount
	Settled                 // Number: this master's versions up to Number no longer count as Piece.Replaces; needs MinorDrains
)

// The reports from an owner to a master, described in the same way.
const (
	Mount   Op = 32 + iota // Segment, Pool (zero for a new segment), Mount, Key, Number (its last revision): offers a segment
	Holds                  // Segment, Piece: the segment holds this piece
	Mounted                // Segment: all pieces have been reported
	Unmount                // Segment: the segment is withdrawn; a disk may return, memory will not
	Fetched                // Segment, Piece, Status: answers Fetch
	Damaged                // Segment, Piece: the piece is corrupt
	Fenced                 // Segment, Key: answers Fence with the new key
	Synced                 // Number: answers Sync
	Revised                // Segment, Number: answers Revise
	Located                // Segment, Disk.Path: gives the path of a disk; needs MinorDisks
	Faulty                 // Disk: gives the health of a disk, which need not be mounted; needs MinorDisks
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

// Message is a command to an owner, or a report from one. A frame carries any number of messages.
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
	e.U8(uint8(m.Op))
	if m.Op.hasOnlyNumber() {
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
	m.Op = Op(d.U8())
	if m.Op.hasOnlyNumber() {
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
	// MethodStage reads a range of a piece from a disk into registered memory. It takes a StageRequest, and returns a Status. OK is
	// followed by a Staged, and Corrupt may be followed by an error text.
	MethodStage = 1 + iota
	// MethodUnstage frees the memory of a MethodStage. It takes the ticket, and returns whether the memory was still reserved.
	MethodUnstage
	// MethodCheck takes the ID of a memory segment and a list of RangeCheck. It returns the Status and the Sum of each.
	MethodCheck
	// MethodKeep takes a ticket, and returns the result of mover.Stager.Keep. Owners of release 0.4.0 do not have it.
	MethodKeep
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

// Staged says where in the owner's registered memory a staged range can be read, and has the ticket that frees it.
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
