package pg

// sized returns the first value in `make test`, and the second with the build tag long.
func sized[T any](quick, full T) T {
	if long {
		return full
	}
	return quick
}
