package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
)

// The test's binary is also the program, as a rank.
func TestMain(m *testing.M) {
	if os.Getenv("RANK") != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

func TestKillRepairAndReplace(t *testing.T) {
	require.Contains(t, harness.RepairAndReplace(t, os.Args[0]), "repairing")
}
