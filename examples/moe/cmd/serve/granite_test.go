package main

import (
	"testing"

	"github.com/serry-project/serry/internal/testing/long"
)

func TestOpenAIClientThroughAKillOnGranite(t *testing.T) {
	long.Only(t)
	testOpenAIClient(t, 2000, "--kv-memory", "256MiB")
}
