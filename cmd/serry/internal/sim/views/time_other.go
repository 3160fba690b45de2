//go:build !linux

package views

import "time"

var begin = time.Now()

func threadTime() time.Duration { return time.Since(begin) }
