package bench

import (
	"crypto/rand"
	"fmt"
	"hash/crc32"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/transfer"
)

// A worker of serry bench transfer registers one buffer, prints "ready ADDRESS", and then answers each order with "done ...".
// Entry i of a batch begins at byte 2*i*SIZE of both buffers, so that no two entries can be merged.
//
//	fill ENTRIES SIZE                     puts random bytes into the entries, and returns their CRC-32
//	sum ENTRIES SIZE                      returns their CRC-32
//	run PEER OP ENTRIES SIZE NANOSECONDS  runs one batch, prints "begun", and returns the times of at least 3 more, run back to back
//
// OP is read, write, or for the Go worker also memcpy. peers/transfer.py is the same worker in Python.

// batchShape is one kind of batch.
type batchShape struct {
	Op      string `json:"op"`
	Entries int    `json:"entries"`
	Size    int    `json:"entry_bytes"`
}

func (s batchShape) String() string {
	if s.Entries == 1 {
		return fmt.Sprintf("%s %s", s.Op, bytesize.Text(s.Size))
	}
	return fmt.Sprintf("%s %d x %s", s.Op, s.Entries, bytesize.Text(s.Size))
}

func (s batchShape) span() int { return (2*s.Entries - 1) * s.Size }

// touchedMemory returns memory outside the Go heap whose pages are already faulted in, like the Python worker's. If allocated is set, the
// transfer engine allocates it.
func touchedMemory(size int, allocated bool) (b []byte, err error) {
	if allocated {
		b, err = transfer.Alloc(size)
	} else {
		b, err = syscall.Mmap(-1, 0, size, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	}
	for i := 0; i < len(b); i += 4096 {
		b[i] = 1
	}
	return b, err
}

// transfer is the program of the Go worker.
func (r *rank) transfer() error {
	memory, err := touchedMemory(r.Bytes, r.Allocated)
	if err != nil {
		return err
	}
	e, err := transfer.Open(r.ctx, transfer.Config{Listen: strings.Split(r.Listen, ","), Links: r.Links})
	if err != nil {
		return err
	}
	defer e.Close()
	if _, err := e.Register(memory, transfer.RegionOptions{Listed: true}); err != nil {
		return err
	}
	r.say("ready %s", e.Addr())
	for line := range r.told {
		var s batchShape
		var order, peer string
		var duration time.Duration
		if _, err := fmt.Sscanf(line, "run %s %s %d %d %d", &peer, &s.Op, &s.Entries, &s.Size, &duration); err == nil {
			if err := r.runBatches(e, memory, peer, s, duration); err != nil {
				return err
			}
			continue
		}
		if _, err := fmt.Sscan(line, &order, &s.Entries, &s.Size); err != nil {
			return nil // any other line ends the worker cleanly, which completes its profile
		}
		if order == "fill" {
			n, _ := rand.Read(memory[:min(4099, s.span())])
			for n < s.span() {
				n += copy(memory[n:s.span()], memory[:n])
			}
		}
		var sum uint32
		for at := 0; at < s.span(); at += 2 * s.Size {
			sum = crc32.Update(sum, crc32.IEEETable, memory[at:at+s.Size])
		}
		r.say("done %d", sum)
	}
	return nil
}

func (r *rank) runBatches(e *transfer.Engine, memory []byte, name string, s batchShape, duration time.Duration) error {
	var call func() error
	if s.Op == opMemcpy {
		other, err := touchedMemory(s.Size, false)
		if err != nil {
			return err
		}
		defer func() { _ = syscall.Munmap(other) }()
		call = func() error {
			copy(other, memory)
			return nil
		}
	} else {
		peer, err := e.Connect(r.ctx, name)
		if err != nil {
			return err
		}
		regions, err := peer.Regions(r.ctx)
		if err != nil {
			return err
		}
		requests := make([]transfer.Request, s.Entries)
		for i := range requests {
			at := 2 * i * s.Size
			requests[i] = transfer.Request{Op: transfer.Read, Key: regions[0].Key, Offset: uint64(at), Local: memory[at : at+s.Size]}
			if s.Op == "write" {
				requests[i].Op = transfer.Write
			}
		}
		call = func() error { return peer.Transfer(r.ctx, requests, transfer.BatchOptions{}) }
	}
	if err := call(); err != nil {
		return err
	}
	r.say("begun")
	var answer []byte
	start := time.Now()
	for n, last := 0, time.Duration(0); last < duration || n < 3; n++ {
		if err := call(); err != nil {
			return err
		}
		now := time.Since(start)
		answer, last = strconv.AppendInt(append(answer, ' '), int64(now-last), 10), now
	}
	r.say("done%s", answer)
	return nil
}
