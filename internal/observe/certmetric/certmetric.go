// Package certmetric exports the expiry of a server's certificate, under one name for all servers.
package certmetric

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/serry-project/serry/internal/base/keyfile"
)

// Of returns a collector that has no sample if files is nil.
func Of(files *keyfile.TLS) prometheus.Collector {
	if files == nil {
		return prometheus.CollectorFunc(func(chan<- prometheus.Metric) {})
	}
	return gauge("serry_certificate_expiry_timestamp_seconds",
		"When the TLS certificate expires, in Unix time, or its authority if that is earlier.",
		func() float64 { return float64(files.Expiry().Unix()) })
}

func gauge(name, help string, value func() float64) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, value)
}
