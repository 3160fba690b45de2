package host

import "sync/atomic"

// A death region is shared memory in which a process keeps one futex word per
// peer that watches it:
//
//	offset 0               word of watcher 0   4 bytes, then 12 unused
//	offset RobustStride    word of watcher 1
//	...
//
// While the owner lives, each word is 0 (not yet registered) or the id of the owner's agent thread with the FUTEX_WAITERS bit. When that
// thread dies, the kernel sets FUTEX_OWNER_DIED in every word, long before it has freed the process's memory. It wakes only one waiter per
// word, which is why each watcher has its own. Watchers map the region read-only.
//
// The kernel finds the words through the linked list of its robust-futex interface. That list is in the owner's private memory, and its
// nodes have the same stride as the words. A single offset therefore leads from every node to its word, and shared memory never contains a
// pointer.

// RobustStride is the distance between two words of a death region.
const RobustStride = 16

// RobustMax is the largest number of words in a death region. The kernel does not walk a longer robust list.
const RobustMax = 2048

const (
	futexWaiters   = 0x80000000
	futexOwnerDied = 0x40000000
	futexTidMask   = 0x3fffffff
)

// RobustBytes returns the size of a death region for n watchers.
func RobustBytes(n int) int { return n * RobustStride }

// RobustWord returns the word of watcher i in a death region.
func RobustWord(region []byte, i int) *atomic.Uint32 { return Word32(region, i*RobustStride) }

// OwnerDied reports whether v, the value of a death word, shows that the word's owner has died.
func OwnerDied(v uint32) bool { return v&futexOwnerDied != 0 }
