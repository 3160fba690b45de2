//go:build long && !race

package mutate

func init() { all = true }
