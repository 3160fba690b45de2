package pg

// sized returns its first argument normally, and its second with the build tag long.
func sized[T any](quick, full T) T {
	if long {
		return full
	}
	return quick
}
