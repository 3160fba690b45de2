package main

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/transfer"
)

// swapFile replaces a file in one step, as Kubernetes does, and waits until each reader has logged that.
func swapFile(t *testing.T, path, text string, readers ...*output) {
	line, before := " file="+path+"\n", map[*output]int{}
	for _, out := range readers { // an output is listed once for each process that writes to it
		before[out] = max(before[out], strings.Count(out.String(), line)) + 1
	}
	require.NoError(t, os.WriteFile(path+".new", []byte(text), 0o600))
	require.NoError(t, os.Rename(path+".new", path))
	for out, times := range before {
		out.await(t, line, times)
	}
}

// load puts, gets and transfers through lasting connections and through new ones, and keeps every object.
type load struct {
	t      *testing.T
	cfg    store.Config
	client *store.Client
	rounds atomic.Int64
	stop   context.CancelFunc
	ended  chan error
}

func valueOf(n int64) []byte { return bytes.Repeat(fmt.Append(nil, n, " "), 500) }

func startLoad(t *testing.T, master string, certificates *tls.Config, log *slog.Logger) *load {
	l := &load{t: t, cfg: store.Config{Master: master, TLS: certificates, Log: log, Timeout: time.Minute}, ended: make(chan error, 1)}
	var err error
	l.client, err = store.Open(t.Context(), l.cfg)
	require.NoError(t, err)
	source, err := transfer.Open(t.Context(), transfer.Config{TLS: certificates, Log: log})
	require.NoError(t, err)
	key, err := source.Register(valueOf(0), transfer.RegionOptions{})
	require.NoError(t, err)
	var ctx context.Context
	ctx, l.stop = context.WithCancel(t.Context())
	t.Cleanup(func() { _, _, _ = <-l.ended, source.Close(), l.client.Close() })
	go func() {
		defer close(l.ended)
		for ; ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
			if err := l.round(l.rounds.Load(), source.Addr(), key); err != nil {
				l.ended <- err
				return
			}
			l.rounds.Add(1)
		}
	}()
	return l
}

func (l *load) round(n int64, source string, key transfer.Key) error {
	ctx := context.Background()
	if err := l.client.Put(ctx, fmt.Sprint(n), valueOf(n), store.PutOptions{}); err != nil {
		return err
	}
	fresh, err := store.Open(ctx, l.cfg)
	if err != nil {
		return err
	}
	defer fresh.Close()
	if got, err := fresh.Get(ctx, fmt.Sprint(n/2)); !bytes.Equal(got, valueOf(n/2)) {
		return errors.Join(fmt.Errorf("object %d is wrong", n/2), err)
	}
	peer, err := fresh.Engine().Connect(ctx, source)
	if err != nil {
		return err
	}
	read := transfer.Request{Op: transfer.Read, Key: key, Local: make([]byte, len(valueOf(0)))}
	if _, err := fresh.Engine().Register(read.Local, transfer.RegionOptions{}); err != nil {
		return err
	}
	if err := peer.Transfer(ctx, []transfer.Request{read}, transfer.BatchOptions{}); !bytes.Equal(read.Local, valueOf(0)) {
		return errors.Join(errors.New("the transfer is wrong"), err)
	}
	return nil
}

// await waits for some more rounds.
func (l *load) await() {
	want := l.rounds.Load() + 5
	require.Eventually(l.t, func() bool { return l.rounds.Load() >= want || len(l.ended) > 0 }, 2*time.Minute, time.Millisecond)
	if len(l.ended) > 0 {
		require.NoError(l.t, <-l.ended)
	}
}

// finish stops the load. Then it restarts the master and drains an owner, which needs new connections between the
// processes that have lived through the rotation, and reads every object.
func (l *load) finish(p *testPool, restart string, drain func()) {
	l.stop()
	require.NoError(l.t, <-l.ended)
	p.stop(p.master, p.output)
	p.startMaster(restart)
	drain()
	for n := range l.rounds.Load() {
		got, err := l.client.Get(l.t.Context(), fmt.Sprint(n))
		require.NoError(l.t, err)
		require.Equal(l.t, valueOf(n), got)
	}
	l.t.Logf("%d rounds of a put, a get and a transfer", l.rounds.Load())
}

// Two files change one after the other, so that in each step some processes are ahead of the others.
func TestRotationOfTheSecret(t *testing.T) {
	long.Slow(t)
	for _, encrypt := range []string{"off", "on"} {
		t.Run("encrypt_"+encrypt, func(t *testing.T) {
			t.Setenv("SERRY_ENCRYPT", encrypt)
			rotateSecret(t, strings.Repeat("old #,=", 5)+"\n", strings.Repeat("new", 11)+"\n")
		})
	}
}

func rotateSecret(t *testing.T, old, next string) {
	a, b, mine := filepath.Join(t.TempDir(), "a"), filepath.Join(t.TempDir(), "b"), &output{}
	swapFile(t, a, old)
	swapFile(t, b, old)
	t.Setenv("SERRY_LINKS", "tcp")
	t.Setenv("SERRY_LOG", "info")
	t.Setenv("SERRY_SECRET_FILE", a)
	p, master := &testPool{t: t}, fmt.Sprintf("--listen %s --dir %s", freePort(t), t.TempDir())
	p.startMaster(master)
	first, firstOut := p.serve("--memory 32MiB")
	w := newWorld(t)
	launcher, job := process(t, args("run -n 3 --max-restarts -1 --backoff 0s",
		ranks(t, "set=SERRY_SECRET_FILE="+b+"@2", "set=SERRY_SOCKET_DIR="+t.TempDir()+"@2", "steps="+w.dir)))
	t.Cleanup(func() { _, _ = launcher.Process.Signal(syscall.SIGTERM), launcher.Wait() })
	t.Setenv("SERRY_SECRET_FILE", b)
	_, secondOut := p.serve("--memory 32MiB")
	l := startLoad(t, p.Address, nil, slog.New(slog.NewTextHandler(mine, nil)))

	replaceRank := func(rank int) {
		was := w.awaitAll(job, rank, 0)
		require.NoError(t, syscall.Kill(was, syscall.SIGKILL))
		w.awaitAll(job, rank, was)
	}
	w.awaitAll(job, 2, 0)
	for _, text := range []string{old + next, next + old, next} {
		swapFile(t, a, text, p.output, firstOut, job, job)
		replaceRank(2)
		l.await()
		swapFile(t, b, text, secondOut, mine, job)
		l.await()
	}
	replaceRank(1)
	_, picture := asked(t, 0, fmt.Sprint(w.awaitAll(job, 0, 0))) // rank 0 has joined with the old secret
	require.Len(t, picture.Ranks, 3)
	require.NotContains(t, job.String(), "ends:")
	l.finish(p, master, func() { p.stop(first, firstOut) })

	t.Setenv("SERRY_SECRET_FILE", "")
	t.Setenv("SERRY_SECRET", old)
	require.Contains(t, p.store(1, "", "get 0"), "authentication failed")
	require.NotContains(t, p.output.String()+job.String()+secondOut.String(), "newnew")
}

func TestAnOwnerThatMissesARotation(t *testing.T) {
	old, next := strings.Repeat("old", 11)+"\n", strings.Repeat("new", 11)+"\n"
	common, own := filepath.Join(t.TempDir(), "common"), filepath.Join(t.TempDir(), "own")
	swapFile(t, common, old)
	swapFile(t, own, old)
	t.Setenv("SERRY_LINKS", "tcp")
	t.Setenv("SERRY_LOG", "info")
	t.Setenv("SERRY_SECRET_FILE", common)
	p := &testPool{t: t}
	p.startMaster(fmt.Sprintf("--listen %s --dir %s", freePort(t), t.TempDir()))
	t.Setenv("SERRY_SECRET_FILE", own)
	p.serve("--memory 32MiB --name behind")
	t.Setenv("SERRY_SECRET_FILE", common)
	p.store(0, "value", "put key")
	stat := func() string {
		out, err := exec.Command(self(t), args("--as serry store stat --timeout 1m --master", p.Address)...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	require.NotContains(t, stat(), "refuses")

	swapFile(t, common, next+old, p.output)
	require.Contains(t, p.store(0, "", "get key"), "value")
	require.Contains(t, stat(), "refuses the first line of SERRY_SECRET_FILE")
	swapFile(t, common, next, p.output)
	require.Regexp(t, "new connections to the owner behind fail: .*authentication failed", stat())
}

// A master that an owner refuses must not conclude that the owner has exited.
func TestARestartedMasterKeepsAnOwnerWithAnotherSecret(t *testing.T) {
	long.Slow(t)
	old, next := strings.Repeat("old", 11)+"\n", strings.Repeat("new", 11)+"\n"
	for _, encrypt := range []string{"off", "on"} {
		t.Run("encrypt="+encrypt, func(t *testing.T) {
			common, own := filepath.Join(t.TempDir(), "common"), filepath.Join(t.TempDir(), "own")
			swapFile(t, common, old)
			swapFile(t, own, old)
			t.Setenv("SERRY_ENCRYPT", encrypt)
			t.Setenv("SERRY_SECRET_FILE", common)
			p, flags := &testPool{t: t}, fmt.Sprintf("--listen %s --dir %s", freePort(t), t.TempDir())
			p.startMaster(flags)
			t.Setenv("SERRY_SECRET_FILE", own)
			p.serve("--memory 32MiB --name late")
			dying, _ := p.serve("--memory 32MiB --name dying")
			t.Setenv("SERRY_SECRET_FILE", common)
			for _, key := range []string{"kept", "removed"} {
				p.store(0, "value", "put --pin hard --replicas 2", key)
			}

			p.stop(p.master, p.output)
			swapFile(t, common, next)
			p.startMaster(flags)
			p.output.await(t, "the handshake with an owner failed", 2)
			require.Regexp(t, `late +memory +away`, p.store(0, "", "stat"))
			p.store(3, "", "rm removed") // the master knows no such key now, but records the removal

			// The master still notices an exit.
			require.NoError(t, dying.Process.Kill())
			awaitStat := func(pattern string, want bool) {
				for deadline := time.Now().Add(2 * time.Minute); regexp.MustCompile(pattern).MatchString(p.store(0, "", "stat")) != want; {
					require.True(t, time.Now().Before(deadline), pattern)
				}
			}
			awaitStat("dying", false)

			swapFile(t, own, next)
			awaitStat(`late +memory +ok`, true)
			require.Equal(t, "value", p.store(0, "", "get kept"))
			p.store(3, "", "get removed")
		})
	}
}

// awaitAll waits until a rank's process, other than the one given, is in a view of three, and returns it.
func (w *world) awaitAll(out *output, rank, other int) (pid int) {
	require.Eventually(w.t, func() bool {
		text, _ := os.ReadFile(filepath.Join(w.dir, fmt.Sprint(rank)))
		_, _ = fmt.Sscan(string(text), &pid)
		return pid != other && strings.HasSuffix(string(text), "[0 1 2]")
	}, time.Minute, time.Millisecond, "%s", out)
	return pid
}

// authority signs certificates.
type authority struct {
	*x509.Certificate
	key ed25519.PrivateKey
	pem string
}

// issue returns a certificate of parent, or an authority if that is nil.
func issue(t *testing.T, parent *authority, ip string, life time.Duration) *authority {
	public, key, err := ed25519.GenerateKey(rand.Reader)
	require.NoError(t, err)
	c := &authority{key: key, Certificate: &x509.Certificate{
		Subject: pkix.Name{CommonName: rand.Text()}, NotAfter: time.Now().Add(life), PublicKey: public,
		IPAddresses: []net.IP{net.ParseIP(ip)}, IsCA: parent == nil, BasicConstraintsValid: true,
	}}
	if parent == nil {
		parent = c
	}
	der, err := x509.CreateCertificate(rand.Reader, c.Certificate, parent.Certificate, public, parent.key)
	require.NoError(t, err)
	c.pem = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	return c
}

// signed returns a file with a new certificate and its key.
func (a *authority) signed(t *testing.T, ip string, life time.Duration) string {
	c := issue(t, a, ip, life)
	der, err := x509.MarshalPKCS8PrivateKey(c.key)
	require.NoError(t, err)
	return c.pem + string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
}

const loopbackIP = "127.0.0.1"

func tlsArgs(cert, ca string) []string {
	return args("--tls-cert", cert, "--tls-key", cert, "--tls-ca", ca)
}

func TestRotationOfCertificates(t *testing.T) {
	long.Slow(t)
	t.Setenv("SERRY_LINKS", "tcp")
	t.Setenv("SERRY_LOG", "info")
	dir, mine := t.TempDir(), &output{}
	servers, clients, ca := filepath.Join(dir, "servers"), filepath.Join(dir, "clients"), filepath.Join(dir, "ca")
	old, next := issue(t, nil, loopbackIP, time.Hour), issue(t, nil, loopbackIP, time.Hour)
	swapFile(t, ca, old.pem)
	swapFile(t, servers, old.signed(t, loopbackIP, time.Hour))
	swapFile(t, clients, old.signed(t, loopbackIP, time.Hour))
	p, master := &testPool{t: t, flags: tlsArgs(servers, ca)}, fmt.Sprintf("--listen %s --dir %s", freePort(t), t.TempDir())
	p.startMaster(master)
	first, firstOut := p.serve("--memory 32MiB")
	_, secondOut := p.serve("--memory 32MiB")
	log := slog.New(slog.NewTextHandler(mine, nil))
	files, err := keyfile.OpenTLS(clients, clients, ca, log)
	require.NoError(t, err)
	l := startLoad(t, p.Address, files.Mutual(), log)

	swapFile(t, ca, old.pem+next.pem, p.output, firstOut, secondOut, mine)
	l.await()
	swapFile(t, servers, next.signed(t, loopbackIP, time.Hour), p.output, firstOut, secondOut)
	l.await()
	swapFile(t, clients, next.signed(t, loopbackIP, time.Hour), mine)
	l.await()
	swapFile(t, ca, next.pem, p.output, firstOut, secondOut, mine)
	l.await()
	l.finish(p, master, func() { p.stop(first, firstOut) })

	p.flags = tlsArgs(clients, ca)
	swapFile(t, clients, old.signed(t, loopbackIP, time.Hour))
	require.Contains(t, p.store(1, "", "get 0"), "TLS handshake")
	swapFile(t, clients, next.signed(t, loopbackIP, time.Hour))
	for text, want := range map[string]string{
		old.signed(t, loopbackIP, time.Hour):   "unknown authority",
		next.signed(t, "127.0.0.2", time.Hour): "not 127.0.0.1",
	} {
		swapFile(t, servers, text, p.output)
		require.Contains(t, p.store(1, "", "get 0"), want)
	}
}

func TestAnExpiredCertificateIsShownAndFailsNoProbe(t *testing.T) {
	long.Slow(t)
	t.Setenv("SERRY_LOG", "info")
	dir, root := t.TempDir(), issue(t, nil, loopbackIP, 2*time.Hour)
	cert, ca, token := filepath.Join(dir, "cert"), filepath.Join(dir, "ca"), filepath.Join(dir, "token")
	swapFile(t, ca, root.pem)
	swapFile(t, cert, root.signed(t, loopbackIP, time.Hour))
	swapFile(t, token, "first\n")
	p, owner, proxy := &testPool{t: t, flags: tlsArgs(cert, ca)}, freePort(t), freePort(t)
	p.startMaster("--listen 127.0.0.1:0 --token-file", token)
	_, ownerOut := p.serve("--memory 8MiB --metrics " + owner)
	_, proxyOut := process(t, args("proxy --instance", "http://"+freePort(t), "--tls-cert", cert, "--tls-key", cert,
		"--port", strings.TrimPrefix(proxy, loopbackIP+":")))
	proxyOut.await(t, "https://", 1)
	get := func(url string) string {
		client := http.Client{Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
		response, err := client.Get(url)
		require.NoError(t, err)
		defer response.Body.Close()
		require.Equal(t, http.StatusOK, response.StatusCode, url)
		body, _ := io.ReadAll(response.Body)
		return string(body)
	}
	check := func(expired bool) {
		for _, url := range []string{p.HTTP + "health", p.HTTP + "api/v1/status", "http://" + owner + "/healthz", "https://" + proxy + "/health"} {
			require.Equal(t, expired, strings.Contains(get(url), "certificate expired at"), url)
		}
		for _, url := range []string{p.HTTP, "http://" + owner + "/", "https://" + proxy + "/"} {
			var expiry float64
			_, line, _ := strings.Cut(get(url+"metrics"), "\nserry_certificate_expiry_timestamp_seconds ")
			_, err := fmt.Sscan(line, &expiry)
			require.NoError(t, err)
			require.Equal(t, expired, int64(expiry) < time.Now().Unix(), url)
		}
	}
	check(false)
	swapFile(t, cert, root.signed(t, loopbackIP, -time.Minute))
	for _, out := range []*output{p.output, ownerOut, proxyOut} {
		out.await(t, "renew it in place", 1)
	}
	check(true)
	swapFile(t, cert, root.signed(t, loopbackIP, time.Hour), p.output, ownerOut, proxyOut)
	check(false)

	swapFile(t, token, "second\n", p.output)
	require.Equal(t, 401, httpStatus(t, "POST", p.HTTP+"api/v1/remove_all", "first"))
	require.Equal(t, 200, httpStatus(t, "POST", p.HTTP+"api/v1/remove_all", "second"))
}

func TestStatNamesAnOwnerWithAnExpiredCertificate(t *testing.T) {
	long.Slow(t)
	dir, root := t.TempDir(), issue(t, nil, loopbackIP, time.Hour)
	good, owner, ca := filepath.Join(dir, "good"), filepath.Join(dir, "owner"), filepath.Join(dir, "ca")
	swapFile(t, ca, root.pem)
	swapFile(t, good, root.signed(t, loopbackIP, time.Hour))
	swapFile(t, owner, root.signed(t, loopbackIP, time.Hour))
	p := &testPool{t: t, flags: tlsArgs(good, ca)}
	p.startMaster("--listen 127.0.0.1:0")
	p.flags = tlsArgs(owner, ca)
	_, ownerOut := p.serve("--memory 8MiB --name first")
	stat := func() string {
		var out bytes.Buffer
		require.Zero(t, run(args("store stat --timeout 1m --master", p.Address, tlsArgs(good, ca)), &out, &out), &out)
		return out.String()
	}
	require.NotContains(t, stat(), "fail")
	swapFile(t, owner, root.signed(t, loopbackIP, -time.Minute))
	ownerOut.await(t, "renew it in place", 1)
	require.Regexp(t, "new connections to the owner first fail: .*certificate has expired", stat())
}

func TestAnUnusableSecretIsReportedAtOnce(t *testing.T) {
	fifo := filepath.Join(t.TempDir(), "fifo")
	require.NoError(t, syscall.Mkfifo(fifo, 0o600))
	for _, c := range []struct{ command, file, encrypt, want string }{
		{"env", "sesame", "off", "no such file"},
		{"env", "", "on", "32 characters"},
		{"run -n 2 -- true", "sesame", "off", "no such file"},
		{"run -n 2 -- true", fifo, "off", "is a pipe"},
		{"master --listen :0 --http off", "/sesame", "off", "no such file"},
		{"store ls", "", "on", "32 characters"},
	} {
		t.Setenv("SERRY_SECRET_FILE", c.file)
		t.Setenv("SERRY_ENCRYPT", c.encrypt)
		var out bytes.Buffer
		require.NotZero(t, run(args(c.command), &out, &out), c)
		require.Contains(t, out.String(), c.want, c)
		require.NotContains(t, out.String(), "sesame", c)
	}
}
