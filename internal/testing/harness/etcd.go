package harness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// ErrNoEtcd means that no etcd binary is installed.
var ErrNoEtcd = errors.New("there is no etcd in PATH: apt-get install etcd-server has one")

// Etcd is one member of an etcd cluster, run from the unmodified binary in PATH, such as that of Debian's etcd-server.
type Etcd struct {
	*Proc
	Addr string // host:port for clients
}

// dieWithParentScript is a shell script that runs a program and kills it when this process ends, however it ends. Our exit closes the program's standard
// input, and a background reader then kills its own process group. Since the reader is in the program's group, it cannot kill an unrelated
// process, even if the program has already ended.
const dieWithParentScript = `exec 3<&0; { read -r _ <&3; kill -9 0; } >/dev/null 2>&1 & exec "$@"`

// StartEtcd starts n members with their data under dir, on the host on, or on loopback if that is nil. It returns when all of them serve
// clients, which requires a leader. args are extra flags for every member.
func StartEtcd(ctx context.Context, on *Host, dir string, n int, args ...string) (members []*Etcd, err error) {
	bin, err := exec.LookPath("etcd")
	if err != nil {
		return nil, ErrNoEtcd
	}
	ip, scheme, opts := "127.0.0.1", "http", []Option(nil)
	if on != nil {
		ip, opts = on.IP, []Option{on.In()}
	}
	if slices.Contains(args, "--cert-file") {
		scheme = "https"
	}
	ports, err := freePorts(2 * n)
	if err != nil {
		return nil, err
	}
	peers, cluster := make([]string, n), make([]string, n)
	for i := range n {
		peers[i] = fmt.Sprintf("http://127.0.0.1:%d", ports[n+i])
		cluster[i] = fmt.Sprintf("m%d=%s", i, peers[i])
	}
	defer func() {
		if err != nil {
			for _, e := range members {
				e.Kill()
				said := e.Stderr()
				err = fmt.Errorf("%w; %s said: %s", err, e.Addr, said[max(0, len(said)-1000):])
			}
			members = nil
		}
	}()
	for i := range n {
		name, addr := fmt.Sprintf("m%d", i), fmt.Sprintf("%s:%d", ip, ports[i])
		cmd := exec.Command("sh", append([]string{"-c", dieWithParentScript, "sh", bin, "--name", name, "--data-dir", filepath.Join(dir, name),
			"--listen-client-urls", scheme + "://" + addr, "--advertise-client-urls", scheme + "://" + addr,
			"--listen-peer-urls", peers[i], "--initial-advertise-peer-urls", peers[i], "--initial-cluster", strings.Join(cluster, ","),
			"--logger", "zap", "--log-outputs", "stderr"}, args...)...)
		cmd.Env = append(os.Environ(), "ETCD_UNSUPPORTED_ARCH=arm64") // some etcd releases refuse to start on arm64 without it
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		p, err := Spawn("etcd "+name, cmd, opts...)
		if err != nil {
			return members, err
		}
		members = append(members, &Etcd{p, addr})
	}
	for _, e := range members {
		for !strings.Contains(e.Stderr(), "serving client traffic") {
			select {
			case <-e.Done():
				return members, errors.New("an etcd ended at its start")
			case <-ctx.Done():
				return members, fmt.Errorf("an etcd does not serve: %w", ctx.Err())
			case <-time.After(10 * time.Millisecond):
			}
		}
	}
	return members, nil
}

// freePorts returns n ports that are free on loopback. They are also free on a Host, where no other program listens.
func freePorts(n int) (ports []int, err error) {
	for range n {
		port, err := freePort()
		if err != nil {
			return nil, err
		}
		ports = append(ports, port)
	}
	return ports, nil
}

// Kill kills the member, and waits until it has exited.
func (e *Etcd) Kill() {
	e.Signal(syscall.SIGKILL)
	<-e.Done()
}

// EtcdURL returns the etcd:// URL of the members.
func EtcdURL(members []*Etcd) string {
	var addrs []string
	for _, e := range members {
		addrs = append(addrs, e.Addr)
	}
	return "etcd://" + strings.Join(addrs, ",")
}
