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

	"github.com/serry-project/serry/cmd/serry/internal/doctor/checks"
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

// TestPaths moves data to a listening doctor and back, over TCP and then over each RDMA port alone. It reports each finding as
// soon as it has it. timeout applies to each of these tests.
func (h *Host) TestPaths(ctx context.Context, address string, timeout time.Duration, report func(checks.Finding)) {
	test := func(name string, cfg transfer.Config, fix string) bool {
		cfg.Timeout, cfg.Log = timeout, slog.New(slog.DiscardHandler)
		paths, err := exchange(ctx, cfg, address)
		if ctx.Err() != nil {
			return false
		}
		if errors.Is(err, transfer.ErrSecret) {
			fix = "set the same SERRY_SECRET on both sides"
		}
		for _, p := range paths {
			switch {
			case (p.Transport == "rdma") != (cfg.Links == "rdma"):
			case p.Err != nil && err == nil:
				report(checks.Finding{Check: "path", Level: checks.Failure, Detail: fmt.Sprintf("%s %s: %v", cfg.Links, p.Name, p.Err), Fix: fix})
			case p.Written > 0 && err == nil:
				report(checks.Finding{Check: "path", Level: checks.OK,
					Detail: fmt.Sprintf("%s %s: wrote %d KiB and read %d KiB, verified", cfg.Links, p.Name, p.Written>>10, p.Read>>10)})
			}
		}
		if err != nil {
			detail, _, _ := strings.Cut(err.Error(), " (RDMA is forced") // by this test, not by the user
			report(checks.Finding{Check: "path", Level: checks.Failure, Detail: name + ": " + detail, Fix: fix})
		}
		return err == nil
	}
	if !test("tcp "+address, transfer.Config{Links: "tcp", Devices: "none"},
		"run serry doctor --listen on the peer, and check the address, the firewall and that the MTU is the same along the path") {
		return // RDMA connections are set up over TCP
	}
	for _, p := range h.ports {
		test("rdma "+checks.PortName(p.Device, p.Number), transfer.Config{Links: "rdma", Devices: fmt.Sprintf("%s:%d", p.Device, p.Number)},
			"check the findings on both hosts, and that this port has a route to one of the peer's (RoCE: ping -I, the MTU, UDP port 4791); "+
				"or leave it out with SERRY_RDMA_DEVICES")
	}
}

// exchange writes random bytes to the scratch region, reads them back and compares them. It returns the paths that it used.
func exchange(ctx context.Context, cfg transfer.Config, address string) ([]transfer.PathStatus, error) {
	ctx, cancel := context.WithTimeout(ctx, cfg.Timeout+time.Second) // the engine's own timeouts say more
	defer cancel()
	e, err := transfer.Open(ctx, cfg)
	if err != nil {
		return nil, err
	}
	defer e.Close()
	peer, err := e.Connect(ctx, address)
	if err != nil {
		return nil, err
	}
	regions, err := peer.Regions(ctx)
	if err != nil {
		return nil, err
	}
	at := slices.IndexFunc(regions, func(r transfer.RegionInfo) bool { return r.Name == scratchName })
	if at < 0 {
		return nil, errors.New("the peer is a transfer engine, but not serry doctor --listen")
	}
	local := make([]byte, 2*scratchBytes)
	if _, err := e.Register(local, transfer.RegionOptions{}); err != nil {
		return nil, err
	}
	sent, received := local[:scratchBytes], local[scratchBytes:]
	rand.Read(sent)
	for _, r := range []transfer.Request{{Op: transfer.Write, Key: regions[at].Key, Local: sent}, {Op: transfer.Read, Key: regions[at].Key, Local: received}} {
		if err := peer.Transfer(ctx, []transfer.Request{r}, transfer.BatchOptions{}); err != nil {
			return nil, err
		}
	}
	if !bytes.Equal(sent, received) {
		return nil, errors.New("the data came back changed: the path corrupts it, or another doctor uses the same listener")
	}
	paths := peer.Paths()
	for _, p := range paths {
		if cfg.Links == "rdma" && p.Transport != "rdma" && p.Read+p.Written > 0 {
			err = errors.New("the data fell back to TCP")
			for _, p := range paths {
				if p.Err != nil {
					err = fmt.Errorf("%w: %s: %w", err, p.Name, p.Err)
				}
			}
			return nil, err
		}
	}
	return paths, nil
}
