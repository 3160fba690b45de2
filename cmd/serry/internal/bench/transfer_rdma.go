package bench

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/transport/rails"
)

const perftest = "ib_read_bw"

// rdmaPort is the port that a worker uses in the part "rdma".
type rdmaPort struct {
	device string
	number int
}

// findPort returns the first usable port of a device, or of all devices if it is "".
func findPort(device string) (rdmaPort, error) {
	set, err := rails.Open("rdma", device, slog.New(slog.DiscardHandler))
	if err != nil {
		return rdmaPort{}, err
	}
	defer set.Close()
	p := set.Ports()[0]
	return rdmaPort{p.Device, p.Number}, nil
}

func (p rdmaPort) String() string { return fmt.Sprintf("%s:%d", p.device, p.number) }

// rdma compares batches of 1 MiB reads with ib_read_bw. They take turns on the same ports, with the same number of reads outstanding.
func (t *transferRun) rdma() error {
	names := append(slices.Clone(t.Devices), "")
	var ports [2]rdmaPort
	var places [2]placement
	for side := range ports {
		var err error
		ports[side], err = findPort(names[min(side, max(len(t.Devices)-1, 0))])
		if err != nil && len(t.Devices) == 0 && len(t.Parts) > 1 {
			t.result.note("skipped the part rdma: this host has no usable RDMA port (serry doctor says why)")
			return nil
		}
		if err != nil {
			return err
		}
		places[side].devices = "=" + ports[side].String()
	}
	s := batchShape{"read", 16, 1 << 20}
	p, err := startPair(t.ctx, t.o, engineKind{name: "serry, Go", links: "rdma"}, s.span(), places)
	if err != nil {
		return err
	}
	defer p.close()
	_, missing := exec.LookPath(perftest)
	var ours, theirs, ratios []float64
	for round := range t.Rounds {
		times, err := p.turn(t.result, s, t.Turn, nil)
		if err != nil {
			return err
		}
		ours = append(ours, medianTime(times))
		if missing != nil {
			continue
		}
		bytesPerSecond, err := readBandwidth(t.ctx, ports, s, len(times)*s.Entries)
		if err != nil {
			return err
		}
		theirs = append(theirs, float64(s.Entries*s.Size)/bytesPerSecond*float64(time.Second))
		ratios = append(ratios, theirs[round]/ours[round])
	}
	t.result.note("rdma: %v reads from %v", ports[0], ports[1])
	row := TransferRow{Part: "rdma", batchShape: s, Who: p.name, P50: time.Duration(median(ours))}
	if missing != nil {
		t.result.note("skipped %s, which is not installed (Debian: perftest)", perftest)
		t.rows = append(t.rows, row)
		return nil
	}
	row.Ratio, row.Of = median(ratios), "the speed of "+perftest
	t.rows = append(t.rows, row, TransferRow{Part: "rdma", batchShape: s, Who: perftest, P50: time.Duration(median(theirs))})
	return nil
}

// readBandwidth runs ib_read_bw for the given number of reads, and returns its average in bytes per second.
func readBandwidth(ctx context.Context, ports [2]rdmaPort, s batchShape, reads int) (float64, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return 0, err
	}
	control := l.Addr().(*net.TCPAddr).Port
	l.Close()
	ctx, cancel := context.WithTimeout(ctx, workerTimeout)
	defer cancel()
	command := func(p rdmaPort, more ...string) *exec.Cmd {
		args := strings.Fields(fmt.Sprintf("-F -N -i %d -p %d -s %d -t %d -n %d --output bandwidth", p.number, control, s.Size, s.Entries, reads))
		if index, _ := knob.RDMAGIDIndex.Get(); index >= 0 {
			args = append(args, "-x", strconv.Itoa(index))
		}
		return exec.CommandContext(ctx, perftest, slices.Concat(args, []string{"-d", p.device}, more)...)
	}
	var said strings.Builder
	server := command(ports[1])
	server.Stdout, server.Stderr = &said, &said
	if err := server.Start(); err != nil {
		return 0, err
	}
	ended := make(chan error, 1)
	go func() { ended <- server.Wait() }()
	for {
		out, err := command(ports[0], "127.0.0.1").CombinedOutput()
		if err != nil && strings.Contains(string(out), "Couldn't connect") && len(ended) == 0 && ctx.Err() == nil {
			time.Sleep(50 * time.Millisecond) // the server does not listen yet
			continue
		}
		cancel()
		<-ended
		words := append([]string{""}, strings.Fields(string(out))...)
		mebibytes, bad := strconv.ParseFloat(words[len(words)-1], 64)
		if err = errors.Join(err, bad); err != nil {
			return 0, fmt.Errorf("%s: %w: %s", perftest, err, lastLines(said.String()+string(out)))
		}
		return mebibytes * (1 << 20), nil
	}
}
