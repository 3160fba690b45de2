package proxy

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/serry-project/serry/internal/base/keyfile"
)

// metricsFile is a file in Prometheus' text format that another program keeps up to date, such as the launcher of the engines.
type metricsFile struct{ cfg *Config }

// Gather implements prometheus.Gatherer.
func (m metricsFile) Gather() ([]*dto.MetricFamily, error) {
	if m.cfg.MetricsFile == "" {
		return nil, nil
	}
	families, err := ReadMetrics(m.cfg.MetricsFile)
	if err != nil {
		m.cfg.Log.Warn("leaving the metrics file out", "error", err)
	}
	return families, err
}

// ReadMetrics reads a Config.MetricsFile.
func ReadMetrics(path string) ([]*dto.MetricFamily, error) {
	text, err := keyfile.Read(path)
	if err != nil {
		return nil, err
	}
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(strings.NewReader(text))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return slices.Collect(maps.Values(families)), nil
}
