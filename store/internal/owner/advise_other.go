//go:build !linux

package owner

import "errors"

func populate([]byte, int) error { return errors.ErrUnsupported }
