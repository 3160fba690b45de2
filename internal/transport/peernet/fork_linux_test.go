package peernet

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/rma"
)

// marks returns, for each socket and memfd of the process, whether a forked child would close it.
func marks() map[string]bool {
	all := map[string]bool{}
	paths, _ := filepath.Glob("/proc/self/fd/*")
	for _, path := range paths {
		target, _ := os.Readlink(path)
		fd, _ := strconv.Atoi(filepath.Base(path))
		sig, err := unix.FcntlInt(uintptr(fd), unix.F_GETSIG, 0)
		if err == nil && (strings.HasPrefix(target, "socket:") || strings.HasPrefix(target, "/memfd:")) {
			all[target] = sig != 0
		}
	}
	return all
}

func TestDescriptorsAreMarkedForFork(t *testing.T) {
	configs := []ChannelConfig{{}, {RMA: rma.Options{NoCMA: true}}, {OnlyTCP: true}, {OnlyTCP: true, TLS: testTLS()}}
	before := marks()
	for _, cfg := range configs {
		a, b := pair(t, cfg)
		p := a.Peer(b.Address())
		echoes(t, p)
		key, err := b.Regions().Register(device.Span{Bytes: make([]byte, 1<<20)}, device.RemoteWrite)
		require.NoError(t, err)
		require.NoError(t, move(t, p.Remote(), device.Request{Op: device.Write, Key: key, Local: make([]byte, 1<<20)}))
	}
	require.Greater(t, len(marks()), len(before)+6*len(configs))
	require.EventuallyWithT(t, func(c *assert.CollectT) { // a connection may have been accepted just now
		for target, marked := range marks() {
			_, old := before[target]
			assert.True(c, marked || old, target)
		}
	}, patience, time.Millisecond)
}
