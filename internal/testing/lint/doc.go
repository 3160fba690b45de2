// Package lint enforces the project's rules as tests: which package may import which, which packages must be pure, where unsafe, cgo and
// environment variables may be used, how long a file may be, and what git may track. The rules apply to all packages in the module.
package lint
