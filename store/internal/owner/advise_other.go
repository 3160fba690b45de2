//go:build !linux

package owner

import "errors"

func populate([]byte) error { return errors.ErrUnsupported }
