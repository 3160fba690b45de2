package doctor

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/transfer"
)

// The listener's scratch region.
const (
	scratchName  = "serry doctor"
	scratchBytes = 4 << 20
)

// Listen starts the transfer engine against which a peer tests its paths. Peers can access only a scratch region.
func Listen(ctx context.Context, address, devices string) (*transfer.Engine, error) {
	e, err := transfer.Open(ctx, transfer.Config{Listen: []string{address}, Devices: devices})
	if err != nil {
		return nil, err
	}
	if _, err := e.Register(make([]byte, scratchBytes), transfer.RegionOptions{Name: scratchName, Listed: true}); err != nil {
		return nil, errors.Join(err, e.Close())
	}
	return e, nil
}

// TestPaths moves data to a listening doctor and back: over TCP, over each RDMA port alone, with the settings that a program
// would have, and from each GPU. It reports each finding as soon as it has it. timeout applies to each of these tests.
func (h *Host) TestPaths(ctx context.Context, address string, timeout time.Duration, report func(checks.Finding)) {
	test := func(name string, cfg transfer.Config, fix string) bool {
		cfg.Timeout, cfg.Log = timeout, slog.New(slog.DiscardHandler)
		r, err := exchange(ctx, cfg, address, memory{bytes: make([]byte, 2*scratchBytes)})
		if ctx.Err() != nil {
			return false
		}
		if errors.Is(err, transfer.ErrSecret) {
			fix = "set the same SERRY_SECRET on both sides"
		}
		switch {
		case err != nil:
			report(failed("path", name, err, fix))
		case cfg.Links == "":
			report(r.ofDefaults(h.ports, fix))
		default:
			r.reportEach(cfg.Links, fix, report)
		}
		return err == nil
	}
	if !test("tcp "+address, transfer.Config{Links: "tcp", Devices: "none"},
		"run serry doctor --listen on the peer, and check the address, the firewall and that the MTU is the same along the path") {
		return // skip the RDMA tests, because RDMA connections are set up over TCP
	}
	for _, p := range h.ports {
		test("rdma "+checks.PortName(p.Device, p.Number), transfer.Config{Links: "rdma", Devices: fmt.Sprintf("%s:%d", p.Device, p.Number)},
			"check the findings on both hosts, and that this port has a route to one of the peer's (RoCE: ping -I, the MTU, UDP port 4791); "+
				"or leave it out with SERRY_RDMA_DEVICES")
	}
	test("default settings", transfer.Config{Devices: h.devices}, "check the findings above on both hosts, SERRY_LINKS and SERRY_TOPOLOGY")
	h.testGPUs(ctx, address, timeout, report)
}

func failed(check, name string, err error, fix string) checks.Finding {
	detail, _, _ := strings.Cut(err.Error(), " (RDMA is forced") // this test has forced RDMA, not the user
	return checks.Finding{Check: check, Level: checks.Failure, Detail: name + ": " + detail, Fix: fix}
}

// testGPUs has the RDMA ports read and write the memory of each GPU.
func (h *Host) testGPUs(ctx context.Context, address string, timeout time.Duration, report func(checks.Finding)) {
	if len(h.ports) == 0 {
		return
	}
	cfg := transfer.Config{Links: "rdma", Devices: h.devices, Timeout: timeout, Log: slog.New(slog.DiscardHandler)}
	for i := range h.Facts.CUDA.GPUs {
		o, err := onGPU(i, func(m memory) (outcome, error) { return exchange(ctx, cfg, address, m) })
		switch name := fmt.Sprint("GPU ", i); {
		case ctx.Err() != nil:
			return
		case err != nil:
			report(failed("gpu path", name, err, "check the findings peer memory, acs and iommu; SERRY_RDMA_GDR_LEVEL=loc stages through host memory"))
		default:
			report(checks.Finding{Check: "gpu path", Level: checks.OK, Detail: fmt.Sprintf("%s: verified; reads at %.2f Gb/s over %s", name, o.gbps, o.shares())})
		}
	}
}

// outcome is the result of a test that has passed.
type outcome struct {
	verified []transfer.PathStatus // the paths' counters after the write and read that were compared
	timed    []transfer.PathStatus // the paths' counters after the timed reads
	gbps     float64
}

// reportEach reports a finding for each path of one transport. A failed path is only a warning, because the data has arrived over others.
func (o outcome) reportEach(links, fix string, report func(checks.Finding)) {
	var names []string
	for _, p := range o.verified {
		if p.Written > 0 {
			report(checks.Finding{Check: "path", Level: checks.OK,
				Detail: fmt.Sprintf("%s %s: wrote %d KiB and read %d KiB, verified", links, p.Name, p.Written>>10, p.Read>>10)})
		}
	}
	for _, p := range o.timed {
		if p.Err != nil {
			report(checks.Finding{Check: "path", Level: checks.Warning, Detail: fmt.Sprintf("%s %s: %v", links, p.Name, p.Err), Fix: fix})
		} else if p.Read > 0 {
			names = append(names, p.Name)
		}
	}
	report(checks.Finding{Check: "speed", Level: checks.OK, Detail: fmt.Sprintf("%s %s: reads at %.2f Gb/s", links, strings.Join(names, ", "), o.gbps)})
}

// shares lists the paths that carried the timed reads, each with its percentage of the bytes.
func (o outcome) shares() string {
	var total uint64
	for _, p := range o.timed {
		total += p.Read
	}
	var shares []string
	for _, p := range o.timed {
		if p.Read > 0 {
			shares = append(shares, fmt.Sprintf("%s %s (%.0f%%)", p.Transport, p.Name, 100*float64(p.Read)/float64(total)))
		}
	}
	return strings.Join(shares, ", ")
}

// ofDefaults returns the finding for the default settings. It names the paths used, and is a warning if they include TCP although the host
// has RDMA ports.
func (o outcome) ofDefaults(ports []rdma.Port, fix string) checks.Finding {
	f := checks.Finding{Check: "default path", Level: checks.OK, Detail: fmt.Sprintf("reads of host memory at %.2f Gb/s over %s", o.gbps, o.shares())}
	if len(ports) > 0 && slices.ContainsFunc(o.timed, func(p transfer.PathStatus) bool { return p.Transport == "tcp" && p.Read > 0 }) {
		f.Level, f.Fix, f.Detail = checks.Warning, fix, f.Detail+", although this host has RDMA ports"
	}
	return f
}

// measure doubles the number of reads in each round, until a round is long enough to time. It returns the best speed
// in Gb/s. Each half of local has one read at a time, because the destinations of reads must not overlap.
func measure(ctx context.Context, peer *transfer.Peer, scratch transfer.Key, local []byte, enough time.Duration) (gbps float64, err error) {
	for n, took := 1, time.Duration(0); took < enough && n <= 512; n *= 2 {
		start := time.Now()
		var readers errgroup.Group
		for half := range slices.Chunk(local, scratchBytes) {
			read := []transfer.Request{{Op: transfer.Read, Key: scratch, Local: half}}
			readers.Go(func() (err error) {
				for i := 0; i < n && err == nil; i++ {
					err = peer.Transfer(ctx, read, transfer.BatchOptions{})
				}
				return err
			})
		}
		if err := readers.Wait(); err != nil {
			return 0, err
		}
		took = time.Since(start)
		gbps = max(gbps, float64(8*n*len(local))/float64(took))
	}
	return gbps, nil
}

// exchange writes random bytes to the scratch region, reads them back and compares them. It then times reads.
func exchange(ctx context.Context, cfg transfer.Config, address string, local memory) (o outcome, err error) {
	ctx, cancel := context.WithTimeout(ctx, 2*cfg.Timeout+time.Second) // let the engine time out first, because its errors say more
	defer cancel()
	e, err := transfer.Open(ctx, cfg)
	if err != nil {
		return o, err
	}
	defer e.Close()
	peer, err := e.Connect(ctx, address)
	if err != nil {
		return o, err
	}
	regions, err := peer.Regions(ctx)
	if err != nil {
		return o, err
	}
	at := slices.IndexFunc(regions, func(r transfer.RegionInfo) bool { return r.Name == scratchName })
	if at < 0 {
		return o, errors.New("the peer is a transfer engine, but not serry doctor --listen")
	}
	if _, err := e.Register(local.bytes, transfer.RegionOptions{}); err != nil {
		return o, err
	}
	sent, received := local.bytes[:scratchBytes], local.bytes[scratchBytes:]
	want, got := make([]byte, scratchBytes), make([]byte, scratchBytes)
	rand.Read(want)
	if err := local.copy(sent, want); err != nil {
		return o, err
	}
	for _, r := range []transfer.Request{{Op: transfer.Write, Key: regions[at].Key, Local: sent}, {Op: transfer.Read, Key: regions[at].Key, Local: received}} {
		if err := peer.Transfer(ctx, []transfer.Request{r}, transfer.BatchOptions{}); err != nil {
			return o, err
		}
	}
	if err := local.copy(got, received); err != nil {
		return o, err
	}
	if !bytes.Equal(want, got) {
		return o, errors.New("the data came back changed: the path corrupts it, or another doctor uses the same listener")
	}
	o.verified = peer.Paths()
	o.gbps, err = measure(ctx, peer, regions[at].Key, local.bytes, min(100*time.Millisecond, cfg.Timeout/8))
	if err != nil {
		return o, err
	}
	paths := peer.Paths()
	o.timed = paths
	for _, p := range paths {
		if cfg.Links == "rdma" && p.Transport != "rdma" && p.Read+p.Written > 0 {
			err = errors.New("the data fell back to TCP")
			for _, p := range paths {
				if p.Err != nil {
					err = fmt.Errorf("%w: %s: %w", err, p.Name, p.Err)
				}
			}
			return o, err
		}
	}
	return o, nil
}
