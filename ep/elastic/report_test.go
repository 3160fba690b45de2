package elastic

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRepairThatEndsOnOneHostWarnsOnce(t *testing.T) {
	var log strings.Builder
	m := Manager{cfg: Config{Log: slog.New(slog.NewTextHandler(&log, nil))}, repairing: true}
	m.report(Status{SurvivesRank: true}) // a job on one host
	m.report(Status{SurvivesRank: true, SurvivesHost: true})
	m.repairing = true
	m.report(Status{SurvivesRank: true, Busy: true})
	require.Empty(t, log.String())
	m.report(Status{SurvivesRank: true})
	m.report(Status{SurvivesRank: true})
	require.Equal(t, 1, strings.Count(log.String(), "on one host"))
}
