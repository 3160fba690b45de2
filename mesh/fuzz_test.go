//go:build linux

package mesh

import (
	"encoding/binary"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/tcp"
)

// FuzzReady parses arbitrary ready messages from an authenticated dialler.
func FuzzReady(f *testing.F) {
	for _, n := range []int{0, 8, 32, 40, 41, 8 + 32*(tcp.MaxStreams-1), 8 + 32*tcp.MaxStreams} {
		f.Add(make([]byte, n))
	}
	f.Fuzz(func(t *testing.T, in []byte) {
		var tk handshake
		_, err := tk.parseReady(in, true)
		if good := len(in)%32 == 8 && len(in)/32 < tcp.MaxStreams; good != (err == nil) || good && len(tk.streams) != len(in)/32 {
			t.Errorf("%d bytes: %d streams, %v", len(in), len(tk.streams), err)
		}
	})
}

// FuzzPeerSegment maps segments with arbitrary headers.
func FuzzPeerSegment(f *testing.F) {
	s, err := createSegment(host.Ident{}, Nonce{7}, 8192)
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { _ = s.Close() })
	mem := s.Bytes()
	good := append([]byte(nil), mem[48:96]...)
	f.Add(good, uint32(0))
	bad := append([]byte(nil), good...)
	binary.LittleEndian.PutUint64(bad, 1<<63)
	f.Add(bad, uint32(1<<31))
	f.Fuzz(func(t *testing.T, in []byte, watch uint32) {
		copy(mem[48:96], in)
		fd, err := unix.FcntlInt(uintptr(s.FD()), unix.F_DUPFD_CLOEXEC, 3)
		if err != nil {
			t.Fatal(err)
		}
		g, err := openPeerSegment(&Address{Nonce: Nonce{7}}, s.size, watch, fd, -1)
		if err != nil {
			return
		}
		g.ownerDead()
		sum := byte(0)
		for _, part := range [][]byte{g.board, g.arena, g.death} {
			for _, v := range part {
				sum += v
			}
		}
		_ = sum
		g.close()
	})
}
