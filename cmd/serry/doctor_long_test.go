package main

import (
	"fmt"
	"net/http/httptest"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/transfer"
)

func TestRDMADoctor(t *testing.T) {
	long.Only(t)
	adapters := rdma.Discover(rdma.Config{}).Adapters
	if len(adapters) == 0 {
		t.Skip("this host has no usable RDMA port")
	}
	const env = "SERRY_SOCKET_IFNAME=127.0.0.1"
	first := adapters[0].Port()
	require.Regexp(t, `(?m)^cpu:\d+ .*`+first.Device, printed(t, 0, "topo", "--devices", first.Device))
	if os.Getenv("SERRY_TEST_RDMA_VM") == "" {
		address := doctorAddress(t, startDoctor(t, env, "--listen 127.0.0.1:0"))
		require.Regexp(t, `ok +path +rdma `+first.Device, doctorOutput(t, startDoctor(t, env, "--devices "+first.Device+" "+address), 0))
		return
	}

	address := doctorAddress(t, startDoctor(t, env, "--devices rxe1,rxe3 --listen 127.0.0.1:0"))
	visit := func(code int) string {
		text := doctorOutput(t, startDoctor(t, env, "--devices rxe0,rxe2 --timeout 30s "+address), code)
		t.Log("\n" + text)
		return text
	}
	text := visit(0)
	for _, path := range []string{"tcp " + address, "rdma rxe0 -> rxe1", "rdma rxe2 -> rxe3"} {
		require.Contains(t, text, path+": wrote 4096 KiB and read 4096 KiB, verified")
	}
	e, err := transfer.Open(t.Context(), transfer.Config{Listen: []string{"127.0.0.1"}})
	require.NoError(t, err)
	defer e.Close()
	page := httptest.NewRecorder()
	e.Metrics().ServeHTTP(page, httptest.NewRequest("GET", "/metrics", nil))
	for i := range 4 {
		require.Regexp(t, fmt.Sprintf(`serry_rdma_port_counter_total\{counter="sent_pkts",device="rxe%d",port="1"\} [1-9]\d{2}`, i), page.Body.String())
	}

	require.NoError(t, exec.Command("tc", args("qdisc add dev veth0 root netem loss 100%")...).Run())
	t.Cleanup(func() { require.NoError(t, exec.Command("tc", args("qdisc del dev veth0 root")...).Run()) })
	text = visit(exitFailed)
	require.Regexp(t, `failure +path +rdma rxe0`, text)
	require.Regexp(t, `ok +path +rdma rxe2 -> rxe3`, text)
}
