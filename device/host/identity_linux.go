package host

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// Identity returns the Ident of this process.
func Identity() (Ident, error) {
	id := Ident{PID: os.Getpid()}
	var err error
	if id.Hostname, err = os.Hostname(); err != nil {
		return id, fmt.Errorf("host: identity: hostname: %w", err)
	}
	id.BootID = bootID("/proc/sys/kernel/random/boot_id", id.Hostname)
	if id.StartTime, err = startTimeOf("self"); err != nil {
		return id, fmt.Errorf("host: identity: start time: %w", err)
	}
	for _, ns := range []struct {
		name string
		ino  *uint64
	}{{"net", &id.NetNS}, {"pid", &id.PidNS}, {"ipc", &id.IpcNS}} {
		var st unix.Stat_t
		// Do not use /proc/self, which describes the main thread. A program may have moved that thread into another namespace and left it
		// there.
		if err := unix.Stat("/proc/thread-self/ns/"+ns.name, &st); err != nil && err != unix.ENOENT { // ENOENT: the kernel lacks this kind of namespace
			return id, fmt.Errorf("host: identity: stat of the %s namespace: %w", ns.name, err)
		}
		*ns.ino = st.Ino
	}
	if id.NetNS != 0 {
		id.NetNS = networkID("/proc/thread-self/ns/net", id.NetNS)
	}
	return id, nil
}

// networkID returns the inode of a network namespace's file, if that identifies the namespace. Older gVisor has no file system for
// namespaces, and gives each thread's file a different inode. There it returns a hash of the interface addresses instead.
func networkID(path string, inode uint64) uint64 {
	var fs unix.Statfs_t
	if unix.Statfs(path, &fs) == nil && fs.Type == unix.NSFS_MAGIC {
		return inode
	}
	addrs, _ := net.InterfaceAddrs()
	return binary.LittleEndian.Uint64(digestOf("", addrs))
}

// digestOf hashes a name and a set of addresses. gVisor lists addresses in a random order.
func digestOf(name string, addrs []net.Addr) []byte {
	var texts []string
	for _, a := range addrs {
		texts = append(texts, a.String())
	}
	slices.Sort(texts)
	sum := sha256.Sum256(fmt.Append(nil, name, texts))
	return sum[:]
}

// bootID reads the kernel's boot id. Sandboxes such as older gVisor have none, so there it returns a hash of the host's name and addresses.
// Two hosts that share both cannot reach each other anyway.
func bootID(path, hostname string) string {
	b, _ := os.ReadFile(path)
	if id := strings.TrimSpace(string(b)); id != "" {
		return id
	}
	addrs, _ := net.InterfaceAddrs()
	return fmt.Sprintf("%.16x", digestOf(hostname, addrs))
}

// StartTime returns the start time of a process, as in Ident.StartTime.
func StartTime(pid int) (uint64, error) { return startTimeOf(strconv.Itoa(pid)) }

func startTimeOf(process string) (uint64, error) {
	stat, err := os.ReadFile("/proc/" + process + "/stat")
	if err != nil {
		return 0, err
	}
	return startTime(stat)
}

// startTime returns field 22 of a /proc/PID/stat line. The second field, the name, may contain spaces and parentheses.
func startTime(stat []byte) (uint64, error) {
	f := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
	if len(f) < 20 {
		return 0, fmt.Errorf("/proc/PID/stat has %d fields behind the name, want 20", len(f))
	}
	return strconv.ParseUint(string(f[19]), 10, 64)
}
