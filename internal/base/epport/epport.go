// Package epport gives package ep access to parts of a process group that are not public API.
package epport

// Of returns the port of a *pg.Group. Package pg sets it; package ep declares the port's methods.
var Of func(group any) any
