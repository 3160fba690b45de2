//go:build long && cgo

package transfer_test

func init() { portCounts = append(portCounts, 32) }
