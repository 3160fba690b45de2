package faultpoint

import (
	"bytes"
	"fmt"
)

// poisonByte makes a NaN in every floating-point type, and an invalid length or offset.
const poisonByte = 0xff

// Poison overwrites memory that has been given back, so that a stale reader gets a result that is clearly
// wrong. It does nothing unless Enabled.
func Poison(b []byte) {
	if !Enabled || len(b) == 0 {
		return
	}
	b[0] = poisonByte
	for n := 1; n < len(b); n *= 2 {
		copy(b[n:], b[:n])
	}
}

// CheckPoison panics if memory has been written since Poison. It does nothing unless Enabled.
func CheckPoison(b []byte, what string) {
	if !Enabled {
		return
	}
	if changed := len(b) - bytes.Count(b, []byte{poisonByte}); changed > 0 {
		panic(fmt.Sprintf("faultpoint: %d bytes of %s were written after it was given back", changed, what))
	}
}
