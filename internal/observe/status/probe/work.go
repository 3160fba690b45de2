package probe

import (
	"io"
	"math"
	"time"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/observe/status"
)

// workAt is the offset in mesh.Shown of the time at which a status.Work expires (8 bytes), and then that Work.
const (
	workAt    = quorumAt + quorumBytes
	workBytes = 8 + 8 + 4 + 1
)

// EncodeWork appends w to e.
func EncodeWork(e *codec.Encoder, w status.Work) {
	e.U64(uint64(math.Round(w.Share * 1e9)))
	e.U64(uint64(math.Round(w.RowsPerSecond * 1e3)))
	if w.OneSource {
		w.Busiest = epport.OneSource
	}
	e.U32(uint32(w.Busiest))
	e.U8(uint8(w.Speed))
}

// DecodeWork undoes EncodeWork.
func DecodeWork(d *codec.Decoder) status.Work {
	w := status.Work{
		Share: float64(d.U64()) / 1e9, RowsPerSecond: float64(d.U64()) / 1e3,
		Busiest: int(int32(d.U32())), Speed: int(d.U8()),
	}
	w.OneSource = w.Busiest == epport.OneSource
	if w.OneSource {
		w.Busiest = -1
	}
	return w
}

// Work publishes w, which is valid until a time on the process's clock. Calls must not overlap.
func (s *Show) Work(w status.Work, until time.Duration) {
	e := codec.Encoder(s.mem[workAt+8:][:0:workBytes])
	EncodeWork(&e, w)
	host.Word64(s.mem, workAt).Store(uint64(until))
}

// readWork returns the zero Work if it has expired at now, a time on the process's clock.
func readWork(r io.ReaderAt, now time.Duration) status.Work {
	var b [8 + workBytes]byte
	_, err := r.ReadAt(b[:], workAt)
	d := codec.Decoder{Rest: b[:]}
	until := time.Duration(d.U64())
	if err != nil || now > until {
		return status.Work{}
	}
	return DecodeWork(&d)
}
