package metrics

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/serry-project/serry/internal/hardware/sysfs"
)

var (
	rdmaCounter = prometheus.NewDesc("serry_rdma_port_counter_total",
		"Hardware counter of an RDMA port, for all processes of the host, under the driver's name and in its unit.", []string{"device", "port", "counter"}, nil)
	rdmaActive = prometheus.NewDesc("serry_rdma_port_active",
		"1 while an RDMA port is active.", []string{"device", "port"}, nil)
)

// RDMA collects the state and the hardware counters of the host's RDMA ports from sysfs. Without a device it has no series.
type RDMA struct{}

// Describe implements prometheus.Collector.
func (RDMA) Describe(ch chan<- *prometheus.Desc) {
	ch <- rdmaCounter
	ch <- rdmaActive
}

// Collect implements prometheus.Collector.
func (RDMA) Collect(ch chan<- prometheus.Metric) {
	send := func(m prometheus.Metric, err error) {
		if err == nil { // a device's name need not be UTF-8
			ch <- m
		}
	}
	for _, name := range sysfs.Devices() {
		for _, port := range sysfs.Ports(name) {
			active := 0.0
			if port.Active() {
				active = 1
			}
			send(prometheus.NewConstMetric(rdmaActive, prometheus.GaugeValue, active, name, strconv.Itoa(port.Number)))
		}
	}
	for _, c := range sysfs.Counters() {
		send(prometheus.NewConstMetric(rdmaCounter, prometheus.CounterValue, float64(c.Value), c.Device, c.Port, c.Name))
	}
}
