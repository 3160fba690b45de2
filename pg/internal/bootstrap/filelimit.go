package bootstrap

import (
	"fmt"
	"os"
	"syscall"
)

// checkFileLimit returns an error if this process cannot open the file descriptors that a world of size ranks needs. It counts
// two sockets per peer, one for frames and one for reads. The first few also need shared memory and a pidfd, because
// they may share its host.
func checkFileLimit(size int) error {
	const fixed, localPeers = 12, 7
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil || limit.Cur > 1<<16 {
		return nil
	}
	open, _ := os.ReadDir("/proc/self/fd") // without /proc, count none
	peers := max(size-1, 0)
	if need := len(open) + fixed + 2*peers + min(peers, localPeers); uint64(need) > limit.Cur {
		return &Mismatch{fmt.Sprintf("a world of %d ranks needs at least %d open files in this process, and the limit is %d: raise it with ulimit -n",
			size, need, limit.Cur)}
	}
	return nil
}
