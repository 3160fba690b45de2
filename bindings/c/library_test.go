//go:build linux && cgo

package main_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"debug/elf"
	"encoding/pem"
	"net"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/rendezvous"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

func TestExports(t *testing.T) {
	path, err := library()
	require.NoError(t, err)
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.Less(t, info.Size(), int64(30_000_000)) // the largest parts are the etcd client, the KV store and go-nvml
	lib, err := elf.Open(path)
	require.NoError(t, err)
	defer lib.Close()
	name, err := lib.DynString(elf.DT_SONAME)
	require.NoError(t, err)
	require.Equal(t, []string{"libserry.so.0"}, name)

	var header []byte
	for _, name := range []string{"serry.h", "serry_elastic.h", "serry_engine.h", "serry_ep_combine.h", "serry_eplb.h", "serry_failures.h",
		"serry_gpu.h", "serry_kv.h", "serry_weights.h", "mooncake.h", "lanes.h", "steps.h"} {
		text, err := os.ReadFile(name)
		require.NoError(t, err)
		header = append(header, text...)
	}
	var want, got []string
	for _, m := range regexp.MustCompile(`(?m)^SERRY_API [^(]*?\b(serry_\w+)\(`).FindAllSubmatch(header, -1) {
		want = append(want, string(m[1]))
	}
	symbols, err := lib.DynamicSymbols()
	require.NoError(t, err)
	for _, s := range symbols {
		if s.Section != elf.SHN_UNDEF {
			got = append(got, s.Name)
		}
	}
	slices.Sort(want)
	slices.Sort(got)
	require.Equal(t, want, got)
	require.Equal(t, len(want), strings.Count(string(header), "\nSERRY_API "))
}

// TestExamples runs them as they are, and with what the sanitizers see of them.
func TestExamples(t *testing.T) {
	long.Slow(t)
	builds := [][]string{nil, {"-fsanitize=address,undefined"}, {"-fsanitize=thread"}}
	if !long.Enabled {
		builds = builds[:1]
	}
	for _, flags := range builds {
		t.Run(strings.Join(append([]string{"plain"}, flags...), ""), func(t *testing.T) {
			survive, ring, gradients := program(t, "examples/survive.c", flags...), program(t, "examples/ring.c", flags...), program(t, "examples/gradients.cpp", flags...)
			rs := run(t, 3, nil, survive)
			well(t, rs, 1)
			require.Equal(t, "rank 0, step 0: 3 ranks are here\nrank 0, step 500: 2 ranks are here\n", rs[0].out)
			rs = run(t, 3, nil, ring)
			well(t, rs)
			require.Equal(t, "round 0: 3\nround 1: 6\nround 2: 9\n", rs[0].out)
			rs = run(t, 2, nil, gradients)
			well(t, rs)
			require.Equal(t, "the mean rank of 2 is 0.5; meanwhile: 4.99995e+09\n", rs[0].out)
		})
	}
}

// Users' programs may be written in older standards than ours.
func TestHeadersCompileInOlderStandards(t *testing.T) {
	headers, _ := filepath.Glob("serry*.h")
	examples, _ := filepath.Glob("examples/*.c")
	require.NotEmpty(t, headers)
	require.NotEmpty(t, examples)
	headers = append(headers, "transfer_engine/transfer_engine_c.h")
	check := func(compiler string, args ...string) {
		if _, err := exec.LookPath(compiler); err != nil {
			t.Skipf("no %s", compiler)
		}
		strict := []string{"-fsyntax-only", "-Wall", "-Wextra", "-Werror", "-pedantic", "-I."}
		out, err := exec.Command(compiler, append(strict, args...)...).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	check("gcc", slices.Concat([]string{"-std=c11", "-xc"}, headers, examples)...)
	check("g++", slices.Concat([]string{"-std=c++17", "-xc++", "examples/gradients.cpp"}, headers)...)
}

func TestArguments(t *testing.T) {
	well(t, run(t, 1, nil, program(t, "testdata/arguments.c")))
}

func TestEngine(t *testing.T) {
	long.Slow(t)
	server := httptest.NewServer(metadata.NewServer())
	defer server.Close()
	bin := program(t, "testdata/engine.c")
	for _, links := range []string{"auto", "tcp"} {
		for _, name := range []string{"batches", "refusals", "stopped", "names", "shared"} {
			t.Run(links+"/"+name, func(t *testing.T) { well(t, run(t, 1, []string{"SERRY_LINKS=" + links}, bin, name, server.URL)) })
		}
	}
	t.Run("tls", func(t *testing.T) { well(t, run(t, 1, []string{"SERRY_LINKS=tcp"}, bin, "tls", certificate(t))) })
}

func TestKV(t *testing.T) {
	bin := program(t, "testdata/kv.c")
	for _, links := range []string{"auto", "tcp"} {
		t.Run(links, func(t *testing.T) { well(t, run(t, 1, []string{"SERRY_LINKS=" + links}, bin, t.TempDir())) })
	}
	rs := run(t, 1, nil, program(t, "examples/cache.c"))
	well(t, rs)
	require.Equal(t, "block 0: keys values\nblock 1: missing\n", rs[0].out)
}

// certificate writes a self-signed certificate for loopback and its key into one file.
func certificate(t *testing.T) string {
	public, private, err := ed25519.GenerateKey(nil)
	require.NoError(t, err)
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	require.NoError(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	require.NoError(t, err)
	text := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	path := filepath.Join(t.TempDir(), "engine.pem")
	require.NoError(t, os.WriteFile(path, text, 0o600))
	return path
}

func TestWitness(t *testing.T) {
	rs := run(t, 1, []string{"SERRY_WITNESS=etcd://me:hunter2@127.0.0.1:1?wish=1"}, program(t, "examples/ring.c"))
	require.Error(t, rs[0].err)
	require.Contains(t, rs[0].out, `"wish"`)
	require.NotContains(t, rs[0].out, "hunter2")
}

func TestRanks(t *testing.T) {
	long.Slow(t)
	bin := program(t, "testdata/rank.c")
	for name, c := range map[string]struct {
		ranks  int
		killed []int
	}{
		"operations":  {3, nil},
		"bursts":      {1, nil},
		"works":       {2, nil},
		"environment": {1, nil},
		"messages":    {3, nil},
		"interrupted": {2, nil},
		"forks":       {2, []int{0}},
		"signals":     {1, nil},
		"bugs":        {3, nil},
		"memory":      {3, nil},
		"floats":      {2, nil},
		"losses":      {3, []int{2}},
	} {
		t.Run(name, func(t *testing.T) { well(t, run(t, c.ranks, nil, bin, name), c.killed...) })
	}
}

func TestConnections(t *testing.T) {
	long.Slow(t)
	st, err := rendezvous.Listen(t.Context(), "127.0.0.1:0", nil)
	require.NoError(t, err)
	defer func() { _ = st.Close() }()
	well(t, run(t, 1, []string{"SERRY_RENDEZVOUS=" + st.URL()}, program(t, "testdata/rank.c"), "leaves"))
}

// TestThreads has ranks in one process, which find each other in a store of the program's.
func TestThreads(t *testing.T) {
	long.Slow(t)
	for _, flags := range [][]string{nil, {"-fsanitize=thread"}} {
		bin := program(t, "testdata/world.c", flags...)
		for _, name := range []string{"losses", "experts", "reroutes", "continues"} {
			t.Run(strings.Join(append([]string{name}, flags...), ""), func(t *testing.T) { well(t, run(t, 1, nil, bin, name)) })
		}
	}
}

// TestNoAllocation: in a million calls the Go runtime has nothing to collect. GOGC puts the first collection at 6 MB, which joining
// does not reach, and which 8 bytes in each call would pass.
func TestNoAllocation(t *testing.T) {
	long.Slow(t)
	rs := run(t, 1, []string{"GODEBUG=gctrace=1", "GOGC=150"}, program(t, "testdata/rank.c"), "loop")
	well(t, rs)
	_, out, begun := strings.Cut(rs[0].out, "begin\n")
	out, _, ended := strings.Cut(out, "end\n")
	require.True(t, begun && ended)
	require.Empty(t, out)
}
