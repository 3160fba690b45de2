//go:build !linux

package disk

const directFlag = 0

func (f *osFile) Allocate(offset, n int64) error { return f.Truncate(offset + n) }
