// Package epport gives serry's own packages access to parts of a process group that are not public API.
package epport

// Key is the argument of pg.Group.Internal. No other module can name its type.
type Key struct{ _ struct{} }
