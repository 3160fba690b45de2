package rendezvous

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
)

// The protocol of torch.distributed's TCPStore, as torch 2.13 speaks it on both of its backends (libuv and the older one). All integers are
// little-endian. A client sends a u8 query code and the arguments. Some queries have no answer. In the table, "bytes" is a u64 length
// followed by that many bytes, and "keys" is a u64 count followed by that many "bytes".
//
//	 0 validate     u32 magic               -             must come first; a wrong magic closes the connection
//	 1 set          bytes key, bytes value  -
//	 2 compare_set  bytes key, bytes expected, bytes desired
//	                                        bytes         the value afterwards; expected if the key is missing
//	 3 get          bytes key               bytes         does not wait, so clients send a wait first
//	 4 add          bytes key, i64 delta    i64 sum       the value is decimal text
//	 5 check        keys                    u8            0 if all keys exist, else 1
//	 6 wait         keys                    u8 0          sent once all keys exist
//	 7 num_keys                             i64
//	 8 delete       bytes key               i64           the number of keys deleted
//	 9 append       bytes key, bytes value  -
//	10 multi_get    keys                    n x bytes
//	11 multi_set    u64 n, n x (bytes key, bytes value)
//	                                        -
//	12 cancel_wait                          u8 1          the wait itself then has no answer
//	13 ping         u32 nonce               u32 nonce
//	14 queue_push   bytes key, bytes value  -
//	15 queue_pop    bytes key               i64 n         the queue's length before; then bytes, if n > 0
//	16 queue_len    bytes key               i64
//	17 list_keys                            keys
//	18 barrier      bytes key, i64 world    u8 0          sent once world clients have arrived; counts like add
//
// Torch's client puts "/" before every key that its user passes. A non-empty queue counts as an existing key for check and wait, but not
// for the other queries. The protocol has no error answer, so the server closes the connection instead.
const (
	torchValidate = iota
	torchSet
	torchCompareSet
	torchGet
	torchAdd
	torchCheck
	torchWait
	torchNumKeys
	torchDelete
	torchAppend
	torchMultiGet
	torchMultiSet
	torchCancelWait
	torchPing
	torchQueuePush
	torchQueuePop
	torchQueueLen
	torchListKeys
	torchBarrier
)

const (
	torchMagic    = 0x3C85F7CE
	torchReady    = 0 // the answer to check and wait if all keys exist
	torchNotReady = 1 // the answer to check if a key is missing, and to a wait that was cancelled

	torchMaxKey      = 8 << 10   // the limit of torch's server, including the "/"
	torchMaxKeys     = 128 << 10 // the most keys in one query, as in torch's server
	torchMaxKeyBytes = 16 << 20  // the most bytes of all keys in one query
	torchMaxAnswer   = 1 << 30   // the most bytes in the answer to one multi_get
)

var errTorchFrame = errors.New("not a message of torch's TCPStore protocol")

func torchBytes(b, s []byte) []byte {
	b = binary.LittleEndian.AppendUint64(b, uint64(len(s)))
	return append(b, s...)
}

func torchKeys(b []byte, keys []string) []byte {
	b = binary.LittleEndian.AppendUint64(b, uint64(len(keys)))
	for _, k := range keys {
		b = torchBytes(b, []byte(k))
	}
	return b
}

func torchInt(b []byte, n int64) []byte { return binary.LittleEndian.AppendUint64(b, uint64(n)) }

// torchReader reads fields from a stream. After the first failure, err is set and all further fields are zero.
type torchReader struct {
	r    io.Reader
	err  error
	keys int // the bytes of keys read so far in this query
}

func (t *torchReader) fixed(b []byte) []byte {
	if t.err == nil {
		_, err := io.ReadFull(t.r, b)
		t.err = unexpected(err)
	}
	if t.err != nil {
		clear(b)
	}
	return b
}

func (t *torchReader) u8() byte    { return t.fixed(make([]byte, 1))[0] }
func (t *torchReader) u32() uint32 { return binary.LittleEndian.Uint32(t.fixed(make([]byte, 4))) }
func (t *torchReader) u64() uint64 { return binary.LittleEndian.Uint64(t.fixed(make([]byte, 8))) }

func (t *torchReader) bytes(most uint64) []byte {
	n := t.u64()
	if t.err == nil && n > most {
		t.err = fmt.Errorf("%w: a length of %d where at most %d are allowed", errTorchFrame, n, most)
	}
	if t.err != nil {
		return nil
	}
	b, err := readBytes(t.r, n)
	t.err = err
	return b
}

func (t *torchReader) value() []byte { return t.bytes(MaxValue) }

func (t *torchReader) key() string {
	k := t.bytes(torchMaxKey)
	t.keys += len(k)
	if t.keys > torchMaxKeyBytes {
		t.err = fmt.Errorf("%w: more than %d bytes of keys", errTorchFrame, torchMaxKeyBytes)
	}
	return string(k)
}

func (t *torchReader) count() int {
	n := t.u64()
	if n > torchMaxKeys {
		t.err = fmt.Errorf("%w: %d keys where at most %d are allowed", errTorchFrame, n, torchMaxKeys)
		return 0
	}
	return int(n)
}

func (t *torchReader) keyList() []string {
	var keys []string
	for range t.count() {
		keys = append(keys, t.key())
		if t.err != nil {
			return nil
		}
	}
	return keys
}
