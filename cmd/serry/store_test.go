package main

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

// testPool runs serry master and serry store against it.
type testPool struct {
	t *testing.T
	masterAddresses
	master *exec.Cmd
	output *output
	flags  []string // of every command
}

func (p *testPool) startMaster(flags ...any) {
	p.master, p.output = process(p.t, args("master --json --http 127.0.0.1:0", p.flags, args(flags...)))
	p.output.await(p.t, "}\n", 1)
	_, line, _ := strings.Cut(p.output.String(), `{"address"`)
	require.NoError(p.t, json.NewDecoder(strings.NewReader(`{"address"`+line)).Decode(&p.masterAddresses))
}

func (p *testPool) serve(flags string) (*exec.Cmd, *output) {
	cmd, out := process(p.t, args("store serve --master", p.Address, p.flags, flags))
	p.t.Cleanup(func() { _, _ = cmd.Process.Kill(), cmd.Wait() })
	out.await(p.t, " serves ", 1)
	return cmd, out
}

func (p *testPool) stop(cmd *exec.Cmd, out *output) {
	require.NoError(p.t, cmd.Process.Signal(syscall.SIGTERM))
	require.Zero(p.t, exitCodeOf(p.t, cmd, out), out)
}

// store runs a subcommand, checks its exit code, and returns its stdout, or after a failure its stderr.
func (p *testPool) store(code int, stdin string, argv ...any) string {
	p.t.Helper()
	cmd := exec.Command(self(p.t), args("--as serry store --timeout 1m --master", p.Address, p.flags, args(argv...))...)
	var stdout, stderr bytes.Buffer
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(stdin), &stdout, &stderr
	_ = cmd.Run()
	require.Equal(p.t, code, cmd.ProcessState.ExitCode(), "%v: %s", argv, &stderr)
	if code != 0 {
		return stderr.String()
	}
	return stdout.String()
}

func httpStatus(t *testing.T, method, url, token string) int {
	r, err := http.NewRequest(method, url, nil)
	require.NoError(t, err)
	r.Header.Set("Authorization", "Bearer "+token)
	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(r)
	require.NoError(t, err)
	defer response.Body.Close()
	_, _ = io.Copy(io.Discard, response.Body)
	return response.StatusCode
}

func TestStoreCommands(t *testing.T) {
	long.Slow(t)
	p, dir := &testPool{t: t}, t.TempDir()
	token := filepath.Join(dir, "token")
	require.NoError(t, os.WriteFile(token, []byte("\ufeffsesame\r\n"), 0o600))
	p.startMaster("--listen 127.0.0.1:0 --metadata 127.0.0.1:0 --quota team=1GB --token-file", token)
	require.Empty(t, p.State)
	require.Contains(t, p.store(0, "", "stat"), "serry store serve")
	p.serve("--memory 160MB --name first")

	p.store(0, "one", "put a")
	require.Contains(t, p.store(exitKey, "two", "put a"), "--replace")
	require.Equal(t, "one", p.store(0, "", "get a"))
	require.Contains(t, p.store(0, "three", "put a - --replace --pin hard --json"), `"size": 5`)
	require.Contains(t, p.store(1, "", "put empty"), "the input is empty")
	p.store(0, "binary", `put --quoted "b\x00\xff"`)
	p.store(0, "other tenant", "put c --tenant team")
	require.Equal(t, "a\n"+`"b\x00\xff"`+"\n", p.store(0, "", "ls"))
	require.Equal(t, "5 1 hard a", strings.Join(strings.Fields(p.store(0, "", "ls -l ^a")), " "))
	require.Contains(t, p.store(0, "", "ls --json --tenant team"), `"key_text":"c"`)
	require.Contains(t, p.store(exitUsage, "", "ls ("), "missing closing )")
	require.Equal(t, "binary", p.store(0, "", `get --quoted "b\x00\xff"`))
	require.Regexp(t, `first +memory`, p.store(0, "", "stat a"))
	require.Regexp(t, `team +1 .* 1 GiB`, p.store(0, "", "stat"))

	large, in, out := make([]byte, chunkBytes+12345), filepath.Join(dir, "in"), filepath.Join(dir, "out")
	_, _ = rand.Read(large)
	require.NoError(t, os.WriteFile(in, large, 0o600))
	p.store(0, "", "put large", in)
	p.store(0, "", "get large", out)
	p.store(exitKey, "", "get missing", out)
	got, err := os.ReadFile(out)
	require.NoError(t, err)
	require.True(t, bytes.Equal(large, got))

	require.Contains(t, p.store(exitKey, "", "rm a missing"), "missing")
	require.Equal(t, "removed 1 key\n", p.store(0, "", "rm --match ^lar"))
	require.Contains(t, p.store(0, "", "rm --all --json"), `"removed": 1`)
	require.Equal(t, "c\n", p.store(0, "", "ls --tenant team"))

	require.Equal(t, 404, httpStatus(t, "GET", p.Metadata+"?key=x", ""))
	require.Equal(t, 401, httpStatus(t, "POST", p.HTTP+"api/v1/remove_all", "wrong"))
	require.Equal(t, 200, httpStatus(t, "POST", p.HTTP+"api/v1/remove_all", "sesame"))
	p.stop(p.master, p.output)
	require.NotContains(t, p.output.String(), "sesame")
}

func TestStoreKeepsObjectsThroughRestarts(t *testing.T) {
	p, state, disk, port := &testPool{t: t}, t.TempDir(), t.TempDir(), strings.TrimPrefix(freePort(t), "127.0.0.1:")
	t.Setenv("XDG_STATE_HOME", state)
	p.startMaster("--listen", ":"+port)
	require.Equal(t, "127.0.0.1:"+port, p.Address)
	require.Equal(t, filepath.Join(state, "serry", "master-"+port), p.State)
	first, firstOutput := p.serve("--memory 8MiB")
	p.store(0, "value", "put a")

	require.NoError(t, p.master.Process.Kill())
	exitCodeOf(t, p.master, p.output)
	p.startMaster("--listen", ":"+port)
	require.Equal(t, "value", p.store(0, "", "get a"))

	second, secondOutput := p.serve("--memory 8MiB --disk-size 8MiB --disk " + disk)
	p.stop(first, firstOutput)
	require.Equal(t, "value", p.store(0, "", "get a"))
	p.stop(second, secondOutput)
	require.NotContains(t, firstOutput.String()+secondOutput.String(), "before all objects were moved")
	p.store(exitKey, "", "get a")
	_, third := p.serve("--memory 0 --metrics 127.0.0.1:0 --disk " + disk)
	require.Equal(t, "value", p.store(0, "", "get a"))
	third.await(t, "/metrics\n", 1)
	_, url, _ := strings.Cut(third.String(), "metrics: ")
	require.Equal(t, 200, httpStatus(t, "GET", strings.Fields(url)[0], ""))
	p.stop(p.master, p.output)
}

func TestStoreSavesToSeveralDisksAfterTheMaster(t *testing.T) {
	long.Slow(t)
	p, listen := &testPool{t: t}, freePort(t)
	masterFlags, disks := "--offload-on-evict --dir "+t.TempDir(), " --disk "+t.TempDir()+" --disk-size 1MiB --disk "+t.TempDir()+" --disk-size 2MiB"
	p.startMaster(masterFlags, "--listen", listen)
	owner, out := p.serve("--memory 8MiB --grace 1h" + disks)
	out.await(t, " 3 MiB of disk", 1)
	p.store(0, "value", "put a")
	p.stop(p.master, p.output)
	p.stop(owner, out)
	p.startMaster(masterFlags, "--listen", listen)
	p.serve("--memory 0" + disks)
	require.Equal(t, "value", p.store(0, "", "get a"))
	p.stop(p.master, p.output)
}

func TestStoreWarnsOfDisksThatShareAFileSystem(t *testing.T) {
	p := &testPool{t: t}
	p.startMaster("--listen 127.0.0.1:0")
	defer func() { p.stop(p.master, p.output) }()
	_, out := p.serve("--memory 0 --disk " + t.TempDir() + " --disk " + t.TempDir())
	out.await(t, "give --disk-size", 1)
}

func TestStoreStartsWithoutADiskThatHasFailed(t *testing.T) {
	p, dir := &testPool{t: t}, t.TempDir()
	p.startMaster("--listen 127.0.0.1:0")
	defer func() { p.stop(p.master, p.output) }()
	require.NoError(t, os.WriteFile(dir+"/dead", nil, 0o600))
	require.Contains(t, p.store(1, "", "serve --memory 0 --disk", dir+"/dead/a"), "not a directory")
	_, out := p.serve("--memory 0 --disk-size 1MiB --disk " + dir + "/dead/a," + dir + "/good")
	out.await(t, "starting without a disk", 1)
	out.await(t, "1 MiB of the disk "+dir+"/good", 1)
	require.Eventually(t, func() bool { return strings.Contains(p.store(0, "", "stat"), "the disk "+dir+"/dead/a of ") }, time.Minute, time.Millisecond)
	require.Regexp(t, `disk +ok .* `+dir+"/good\n", p.store(0, "", "stat"))
}

func TestListsOfDisks(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("HOME", "home")
	require.NoError(t, os.Mkdir("empty,b", 0o700))
	require.NoError(t, os.Mkdir("filled,b", 0o700))
	require.NoError(t, os.WriteFile("filled,b/serry.volume", nil, 0o600))
	v, warnings := serveFlags{disks: []string{"empty,b", "filled,b", "~/c; d,"}, diskSizes: []int64{1, 2, 3}}, new(strings.Builder)
	v.splitDisks(warnings)
	require.Equal(t, []string{"empty", "b", "filled,b", "home/c", "d"}, v.disks)
	require.Equal(t, []int64{1, 1, 2, 3, 3}, v.diskSizes)
	require.Contains(t, warnings.String(), `"filled,b" as one directory`)
}

func TestStoreOnDevices(t *testing.T) {
	p, disk, memory := &testPool{t: t}, filepath.Join(t.TempDir(), "disk"), filepath.Join(t.TempDir(), "memory")
	for _, path := range []string{disk, memory} {
		require.NoError(t, os.WriteFile(path, make([]byte, 8<<20), 0o600))
	}
	p.startMaster("--listen 127.0.0.1:0")
	defer func() { p.stop(p.master, p.output) }()
	require.Contains(t, p.store(1, "", "serve --disk", disk), "--format")
	flags := "--disk " + disk + " --memory-file " + memory
	owner, out := p.serve(flags + " --format")
	require.Contains(t, out.String(), "serves 6")
	require.Contains(t, p.store(1, "", "serve --memory-file", memory), "another owner")
	require.Contains(t, p.store(1, "", "serve --disk", disk), "another owner")
	p.store(0, "hello", "put key --device-replicas 1")
	require.Eventually(t, func() bool { return strings.Contains(p.store(0, "", "stat key"), "disk") }, time.Minute, 10*time.Millisecond)
	require.NoError(t, owner.Process.Kill())
	_ = owner.Wait()
	p.serve(flags)
	require.Equal(t, "hello", p.store(0, "", "get key"))
}

func TestStoreOverTLS(t *testing.T) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, IsCA: true, BasicConstraintsValid: true}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	require.NoError(t, err)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	require.NoError(t, err)
	file := filepath.Join(t.TempDir(), "both.pem")
	both := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private})...)
	require.NoError(t, os.WriteFile(file, both, 0o600))
	t.Setenv("SERRY_LINKS", "tcp")
	p := &testPool{t: t, flags: []string{"--tls-cert", file, "--tls-key", file, "--tls-ca", file}}
	p.startMaster("--listen 127.0.0.1:0")
	p.serve("--memory 8MiB")
	p.store(0, "value", "put a")
	require.Equal(t, "value", p.store(0, "", "get a"))
	p.flags = nil
	p.store(1, "", "get a --timeout 500ms")
	p.stop(p.master, p.output)
}

func TestStoreUsage(t *testing.T) {
	for line, want := range map[string]string{
		"master --listen 50051":                  "want host, host:port or :port",
		"master --listen :99999":                 "want host, host:port or :port",
		"master --dir a --etcd etcd://a:1":       "only one of",
		"master --quota 4GB":                     "such as team-a=4GB",
		"master --lease-time 0":                  "must be above 0",
		"master --listen :0 --tls-ca x":          "needs all of",
		"master --listen :0 --http nowhere":      "want host:port",
		"store serve --memory lots":              "want a size such as",
		"store serve --memory 0":                 "nothing to contribute",
		"store serve --memory 4":                 "without a unit",
		"store serve --disk-size 1G":             "needs --disk",
		"store serve --format":                   "needs --disk",
		"store serve --format --disk missing":    "only a block device",
		"store put a --pin firm":                 "want none, soft or hard",
		"store get a --json":                     "needs a FILE",
		`store get --quoted "a`:                  "not a quoted key",
		"store get " + strings.Repeat("k", 4097): "want 1 to 4096",
		"store rm":                               "give one of",
		"store rm a --all":                       "give one of",
		"store rm a --match b":                   "give one of",
		"store ls --master=":                     "must name a master",

		"master --listen :0 --http off --high-watermark 95": "want shares above 0 and up to 1",

		"store serve --disk a --disk b --disk c --disk-size 1G --disk-size 2G": "or one for each",
	} {
		var out bytes.Buffer
		require.Equal(t, exitUsage, run(strings.Fields(line), &out, &out), "%s: %s", line, &out)
		require.Contains(t, out.String(), want, line)
	}
}

func TestStoreServeFailsIfItLosesAHardPin(t *testing.T) {
	p := &testPool{t: t}
	p.startMaster("--dir", t.TempDir(), "--listen", freePort(t))
	owner, out := p.serve("--memory 8MiB --grace 0")
	p.store(0, "value", "put a --pin hard")
	require.NoError(t, owner.Process.Signal(syscall.SIGTERM))
	require.Equal(t, exitFailed, exitCodeOf(t, owner, out), out)
	require.Contains(t, out.String(), "hard pins were lost: 1 in the memory of")
	p.stop(p.master, p.output)
}
