//go:build !linux || !cgo

package gpu

import "errors"

func openLibrary(string, bool) error { return errors.New("GPUs need Linux and a build with cgo") }

func libraries() uint64 { return 0 }

func errorName(code) string { return "" }

func invoke(op, uint64, []byte, ...uint64) result { return result{code: codeNotInitialized} }

func invokeBatch(uint64, []command, []byte, poll) result { return result{code: codeNotInitialized} }

func keepFromChildren(int) {}

func closeFD(int) {}

func newPipe() ([2]int, error) { return [2]int{}, errors.ErrUnsupported }
