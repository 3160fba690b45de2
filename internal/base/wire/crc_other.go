//go:build !amd64 || noasm

package wire

import "hash/crc32"

func update(crc uint32, b []byte) uint32 { return crc32.Update(crc, castagnoli, b) }

func streamBlocks(crc uint32, dst, src []byte) (uint32, int) { return crc, 0 }
