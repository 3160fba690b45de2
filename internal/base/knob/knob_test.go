package knob

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// bare unsets every knob for the test.
func bare(t *testing.T) {
	t.Helper()
	for _, s := range List() {
		for _, name := range append([]string{s.Name}, s.Aliases...) {
			t.Setenv(name, "") // restores it afterwards
		}
	}
}

func TestTable(t *testing.T) {
	bare(t)
	seen := map[string]bool{}
	for _, s := range List() {
		require.False(t, seen[s.Name], s.Name)
		seen[s.Name] = true
		require.NotEmpty(t, s.Doc, s.Name)
		require.NotEmpty(t, s.Allowed, s.Name)
		require.NotEmpty(t, s.Type, s.Name)
		require.NoError(t, s.Err, "the default of %s can be used", s.Name)
		require.Equal(t, s.Default, s.Value)
		require.Empty(t, s.From)
	}
	for _, name := range []string{
		"SERRY_LOG", "SERRY_RENDEZVOUS", "SERRY_PEERS", "SERRY_REJOIN", "SERRY_SOCKET_IFNAME", "SERRY_SOCKET_DIR",
		"SERRY_SHM_BYTES", "SERRY_LINKS", "SERRY_HEARTBEAT", "SERRY_HEARTBEAT_LIMIT", "SERRY_RETAIN_BYTES", "SERRY_DEPTH",
		"SERRY_CRC", "RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID",
	} {
		require.True(t, seen[name], name)
	}
}

func TestDefaults(t *testing.T) {
	bare(t)
	equal(t, "warn", Log)
	equal(t, 0, ShmBytes)
	equal(t, 64<<10, RetainBytes)
	equal(t, 100*time.Millisecond, Heartbeat)
	equal(t, time.Second, HeartbeatLimit)
	equal(t, 4, Depth)
	equal(t, true, CRC)
	equal(t, 0, Rejoin)
	equal(t, "auto", Links)
	equal(t, nil, Peers)
	_, set, err := Rank.Lookup()
	require.NoError(t, err)
	require.False(t, set)
}

func equal[T any](t *testing.T, want T, k *Knob[T]) {
	t.Helper()
	got, err := k.Get()
	require.NoError(t, err)
	require.Equal(t, want, got)
}

func TestValues(t *testing.T) {
	bare(t)
	t.Setenv("SERRY_SHM_BYTES", "3 MiB")
	equal(t, 3<<20, ShmBytes)
	t.Setenv("SERRY_RETAIN_BYTES", "0")
	equal(t, 0, RetainBytes)
	t.Setenv("SERRY_LOG", "INFO")
	equal(t, "info", Log)
	t.Setenv("SERRY_CRC", "0")
	equal(t, false, CRC)
	t.Setenv("SERRY_HEARTBEAT", "1.5s")
	equal(t, 1500*time.Millisecond, Heartbeat)
	t.Setenv("SERRY_PEERS", "a:1, b:2,,")
	equal(t, []string{"a:1", "b:2"}, Peers)
	t.Setenv("RANK", "0")
	v, set, err := Rank.Lookup()
	require.NoError(t, err)
	require.True(t, set)
	require.Zero(t, v)
	require.Equal(t, "0", Getenv("RANK"))
	require.Panics(t, func() { Getenv("HOME") })
}

func TestFrom(t *testing.T) {
	bare(t)
	t.Setenv("SERRY_LINKS", "tcp")
	From([]string{"SERRY_LOG=info", "SERRY_LOOG=info"})
	defer given.Store(nil)
	equal(t, "info", Log)
	equal(t, "auto", Links)
	require.Empty(t, Check())
	require.Len(t, Warnings(), 1)
}

func TestAliases(t *testing.T) {
	bare(t)
	t.Setenv("NCCL_SOCKET_IFNAME", "eth1")
	equal(t, "eth1", SocketIfname)
	t.Setenv("GLOO_SOCKET_IFNAME", "eth2")
	equal(t, "eth2", SocketIfname)
	t.Setenv("SERRY_SOCKET_IFNAME", "eth0")
	equal(t, "eth0", SocketIfname)
	require.Equal(t, "eth2", Getenv("GLOO_SOCKET_IFNAME"))
	i := slices.IndexFunc(List(), func(s Setting) bool { return s.Name == "SERRY_SOCKET_IFNAME" })
	require.Equal(t, "SERRY_SOCKET_IFNAME", List()[i].From)
}

func TestBadValuesNameAllThree(t *testing.T) {
	for kv, want := range map[string]string{
		"SERRY_LOG=loud":                       `environment: SERRY_LOG="loud": want debug, info, warn, error or off`,
		"SERRY_LINKS=pigeon":                   `environment: SERRY_LINKS="pigeon": want auto, shm, tcp or rdma`,
		"SERRY_CRC=maybe":                      `environment: SERRY_CRC="maybe": want on or off (1, 0, true, false, yes, no)`,
		"SERRY_DEPTH=0":                        `environment: SERRY_DEPTH="0": want a number from 1 to 64`,
		"RANK=-1":                              `environment: RANK="-1": want a number from 0 to 1048576`,
		"MASTER_PORT=70000":                    `environment: MASTER_PORT="70000": want a number from 1 to 65535`,
		"SERRY_HEARTBEAT=100":                  `environment: SERRY_HEARTBEAT="100": want a duration such as 100ms or 1.5s (a bare number is seconds), from 1ms to 1m0s`,
		"SERRY_SHM_BYTES=64X":                  `environment: SERRY_SHM_BYTES="64X": want a size such as 65536, 64KiB or 1G, from 1MiB to 1024GiB`,
		"SERRY_SHM_BYTES=1KiB":                 `from 1MiB to 1024GiB`,
		"SERRY_SHM_BYTES=-5":                   `from 1MiB to 1024GiB`,
		"SERRY_RETAIN_BYTES=99GiB":             `from 0 to 1GiB`,
		"SERRY_RETAIN_BYTES=99999999999999GiB": `from 0 to 1GiB`,
	} {
		t.Run(kv, func(t *testing.T) {
			bare(t)
			name, value, _ := strings.Cut(kv, "=")
			t.Setenv(name, value)
			i := slices.IndexFunc(List(), func(s Setting) bool { return s.Name == name })
			require.ErrorContains(t, List()[i].Err, want)
			if strings.HasPrefix(name, prefix) {
				require.Contains(t, Check(), List()[i].Err)
			} else {
				require.Empty(t, Check(), "another program's variable is checked only where it is used")
			}
			var e *Error
			require.True(t, errors.As(List()[i].Err, &e))
			require.Equal(t, name, e.Name)
		})
	}
}

// Values that can be used alone, but not with each other.
func TestValuesTogether(t *testing.T) {
	bare(t)
	require.Empty(t, together())
	t.Setenv("SERRY_HEARTBEAT", "600ms")
	require.EqualError(t, together()[0], `environment: SERRY_HEARTBEAT="600ms": want at most half of SERRY_HEARTBEAT_LIMIT, which is 1s`)
	t.Setenv("SERRY_HEARTBEAT_LIMIT", "1.1s")
	require.EqualError(t, together()[0], `environment: SERRY_HEARTBEAT_LIMIT="1.1s": want at least twice SERRY_HEARTBEAT, which is 600ms`)
	require.Equal(t, together(), Check())
	t.Setenv("SERRY_HEARTBEAT_LIMIT", "1.2s")
	require.Empty(t, together())
	t.Setenv("SERRY_HEARTBEAT_LIMIT", "soon")
	require.Len(t, Check(), 1, "said once")
}

func TestMisspeltNames(t *testing.T) {
	require.Equal(t, []string{
		"ignoring unknown variable SERRY_HEARTBEAT_LIMT; did you mean SERRY_HEARTBEAT_LIMIT?",
		"ignoring unknown variable SERRY_HOME; serry env lists the known ones",
		"ignoring unknown variable SERRY_IFNAME; did you mean SERRY_SOCKET_IFNAME?",
		"ignoring unknown variable SERRY_LOOG; did you mean SERRY_LOG?",
	}, unknown([]string{
		"SERRY_LOG=info", "SERRY_LOOG=info", "PATH=x", "SERRY_HOME=1", "SERRY_TEST_PYTHON=x", "SERRY_HARNESS_ARGS=x",
		"SERRY_HEARTBEAT_LIMT=1", "SERRY_IFNAME=eth0",
	}))
	service := []string{"SERRY_RENDEZVOUS_SERVICE_HOST=x", "SERRY_SERVICE_PORT_STORE=1", "SERRY_PORT=x", "SERRY_PORT_29500_TCP_ADDR=x"}
	require.Len(t, unknown(service), 4)
	require.Empty(t, unknown(append(service, "KUBERNETES_SERVICE_HOST=x")), "Kubernetes sets these in every pod")
}

func spellings[T any](t *testing.T, k *Knob[T], want T, texts ...string) {
	t.Helper()
	for _, text := range texts {
		got, set, err := k.LookupIn(func(string) string { return text })
		require.NoError(t, err)
		require.True(t, set)
		require.Equal(t, want, got, "%s=%q", k.name, text)
	}
}

func TestValuesAsTyped(t *testing.T) {
	spellings(t, ShmBytes, 1<<30, "1G", "1g", "1Gi", "1gb", "1 GiB", "1024M", "1073741824", "1G ", "1G\r", `"1G"`)
	spellings(t, ShmBytes, 3<<29, "1.5G")
	spellings(t, HeartbeatLimit, 5*time.Second, "5", "5.0", "5s", "5 s", "5S", "5sec", "5 seconds", "5000ms", "5\r\n")
	spellings(t, HeartbeatLimit, 2*time.Minute, "2m", "2min", "120")
	spellings(t, CRC, false, "0", "False", "NO", "n", "off ", "'off'")
	spellings(t, Rejoin, 1, "1", "true", "yes", "ON")
	spellings(t, Rejoin, 0, "0", "false", "0\r")
	spellings(t, Rejoin, 3, " 3")
	spellings(t, Log, "warn", "WARNING", "warn\r")
	spellings(t, Log, "off", "none", "0")
	spellings(t, CMA, "off", "0", "false", "never")
	spellings(t, CMA, "auto", "1", "on")
	spellings(t, CMA, "always", "always")
	spellings(t, ZeroCopy, "on", "true", "1", "always")
	spellings(t, Plan, "one-shot", "ONE_SHOT")
	spellings(t, Tape, "/tmp/a b", "/tmp/a b\r")
}

func TestSecretsAreNotListed(t *testing.T) {
	bare(t)
	t.Setenv("SERRY_SECRET", "hunter2")
	t.Setenv("SERRY_PEERS", "serry1:hunter2")
	t.Setenv("SERRY_WITNESS", "etcd://root:hunter2@a:2379")
	for _, s := range List() {
		require.NotContains(t, s.Value, "hunter2", s.Name)
	}
	equal(t, "hunter2", Secret)
}

func TestSuggestionsForSwapsAndSynonyms(t *testing.T) {
	require.Equal(t, "SERRY_LOG", nearest("SERRY_LGO"))
	require.Equal(t, "SERRY_HEARTBEAT_LIMIT", nearest("SERRY_HEARTBEAT_TIMEOUT"))
}
