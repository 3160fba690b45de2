package chaos

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// rankGPU gives a rank's calls GPU memory in place of their host buffers. With a nil *rankGPU the calls stay in host memory.
// A rank cannot go on without its GPU, so failures panic.
type rankGPU struct {
	ctx     context.Context // carries stream
	stream  gpu.Stream
	pool    *gpu.Pool
	retired []mirror // the buffers of the last calls, which must not change any more
	changed error    // reports the first of them that has changed
}

// mirror is a copy of a host buffer on the GPU.
type mirror struct {
	host, device []byte
	sum          uint64
}

func openGPU(ctx context.Context, rank int) (*rankGPU, error) {
	if err := gpu.Load(); err != nil {
		return nil, err
	}
	d, err := gpu.Open(rank % len(gpu.Devices()))
	if err != nil {
		return nil, err
	}
	stream, err := d.NewStream()
	if err != nil {
		return nil, err
	}
	return &rankGPU{ctx: gpu.WithStream(ctx, stream.Handle()), stream: stream, pool: d.NewPool()}, nil
}

func mustOnGPU(err error) {
	if err != nil {
		panic(err)
	}
}

// upload queues a copy to the GPU on the rank's stream. It does not wait, because the call under test must do that.
func (g *rankGPU) upload(host []byte) mirror {
	if g == nil {
		return mirror{device: host}
	}
	device, _, err := g.pool.Get(len(host))
	mustOnGPU(err)
	mustOnGPU(g.stream.Copy(device, host))
	return mirror{host: host, device: device}
}

// copy waits for the rank's stream only.
func (g *rankGPU) copy(dst, src []byte) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	mustOnGPU(g.stream.CopyAndWait(ctx, dst, src))
}

func (g *rankGPU) read(device []byte) []byte {
	b := make([]byte, len(device))
	g.copy(b, device)
	return b
}

// download copies the buffers of a call that has returned back to the host. It keeps them for some more calls, to see whether they change.
func (g *rankGPU) download(mirrors ...mirror) {
	for _, m := range mirrors {
		if len(m.host) == 0 {
			continue
		}
		g.copy(m.host, m.device)
		m.host, m.sum = nil, sum(m.host)
		g.retired = append(g.retired, m)
		if len(g.retired) > canaryCount {
			old := g.retired[0]
			if sum(g.read(old.device)) != old.sum && g.changed == nil {
				g.changed = fmt.Errorf("a GPU buffer of %d bytes changed after its call returned", len(old.device))
			}
			g.pool.Put(old.device)
			g.retired = g.retired[1:]
		}
	}
}

// call returns a copy of c whose buffers are on the GPU. At least one of c's buffers is a part of whole.
func (g *rankGPU) call(c *collectives.Call, whole []byte) (*collectives.Call, []mirror) {
	if g == nil {
		return c, nil
	}
	d, mirrors := *c, []mirror{g.upload(whole)}
	d.Stream, d.GPU = g.stream.Handle(), true
	for _, b := range []*[]byte{&d.In, &d.Out} {
		if at := gpu.Address(*b) - gpu.Address(whole); at < uint64(len(whole)) {
			*b = mirrors[0].device[at:][:len(*b)]
		} else {
			mirrors = append(mirrors, g.upload(*b))
			*b = mirrors[len(mirrors)-1].device
		}
	}
	return &d, mirrors
}
