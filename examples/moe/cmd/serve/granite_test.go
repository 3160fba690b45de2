//go:build long

package main

import "testing"

func TestOpenAIClientThroughAKillOnGranite(t *testing.T) {
	testOpenAIClient(t, 2000, "--kv-memory", "256MiB")
}
