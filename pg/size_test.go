package pg

import "github.com/serry-project/serry/internal/testing/long"

// sized returns its first argument normally, and its second with the build tag long.
func sized[T any](quick, full T) T {
	if long.Enabled {
		return full
	}
	return quick
}
