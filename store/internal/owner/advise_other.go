//go:build !linux

package owner

import "errors"

func advise([]byte) {}

func populate([]byte) error { return errors.ErrUnsupported }
