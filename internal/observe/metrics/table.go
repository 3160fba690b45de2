package metrics

import (
	"slices"

	"github.com/prometheus/client_golang/prometheus"
)

// Metric is one row of the table: a name, a help text and labels. Each label has a small set of values that does not grow with time.
type Metric struct {
	Name   string
	Help   string
	Type   prometheus.ValueType // UntypedValue for a histogram
	Labels []string

	desc *prometheus.Desc
}

// At returns a sample of the metric, for a collector. The label values must be in the order of Labels.
func (m *Metric) At(v float64, labels ...string) prometheus.Metric {
	return prometheus.MustNewConstMetric(m.desc, m.Type, v, labels...)
}

// The metrics of a world.
var (
	Epoch = gauge("serry_epoch",
		"Current membership epoch.")
	Member = gauge("serry_member",
		"1 while this process is a member of its world, 0 after it was evicted, lost the quorum or left.")
	QuorumWait = gauge("serry_quorum_wait_seconds",
		"How long this process has been waiting for a quorum, or 0 if it is not waiting.")
	Slot = gauge("serry_slot",
		"World rank of this process.")
	Incarnation = gauge("serry_incarnation",
		"Number of processes that have held this rank, including this one.")
	Active = gauge("serry_active_ranks",
		"Number of active ranks.")
	Size = gauge("serry_world_ranks",
		"Ranks of the world, active or not.")
	Capacity = gauge("serry_world_capacity_ranks",
		"Ranks that the world can grow to.")
	Groups = gauge("serry_groups",
		"Groups that this process has open, the world's own included.")
	InFlight = gauge("serry_operations_in_flight",
		"Operations that this process has issued and that have not ended.")

	Operations = counter("serry_operations_total",
		"Completed operations, by outcome.", "group", "operation", "outcome")
	OperationBytes = counter("serry_operation_bytes_total",
		"Bytes that this process contributed to successful operations.", "group", "operation")
	OperationSeconds = histogram("serry_operation_duration_seconds",
		"Duration of successful operations, from issue to completion.", "group", "operation")

	Waited = counter("serry_wait_seconds_total",
		"Time that this process has waited in operations, sends and receives. The label is its own rank.", "world_rank")
	WaitedFor = counter("serry_wait_for_rank_seconds_total",
		"Time that this process's operations have waited for the rank in the label. A wait for several ranks counts for each.", "world_rank")

	Slowdown = gauge("serry_slowdown",
		"1 for each rank that slows the job down, by cause: slow_rank, hot_expert, busy_source or slow_port. "+
			"Only the lowest active rank reports it.",
		"cause", "world_rank")

	ExpertRows = counter("serry_ep_rows_total",
		"Rows that this process's experts have computed in host memory.")
	ExpertSeconds = counter("serry_ep_compute_seconds_total",
		"Time that this process's experts have taken for the rows in serry_ep_rows_total.")
	MissingExperts = gauge("serry_ep_missing_experts",
		"Experts without a live replica, as a repairer or the latest step of each buffer has found. "+
			"Tokens that choose them wait, or get incomplete output or an error.")
	ExpertsAtRisk = gauge("serry_ep_experts_at_risk",
		"Experts with live replicas on at most one rank or host, in the latest step of each buffer. At 0, all survive one more such loss.",
		"loss")

	Detections = counter("serry_detections_total",
		"Suspected failures of other ranks, by cause. A suspicion alone evicts no rank.", "cause")
	Evictions = counter("serry_evictions_total",
		"Ranks removed by membership changes.")
	Rejoins = counter("serry_rejoins_total",
		"Ranks that rejoined as a new incarnation.")
	Views = counter("serry_views_installed_total",
		"Membership changes that this process has applied.")

	LinkReceived = counter("serry_link_received_bytes_total",
		"Bytes received from other processes, by kind of link.", "link")
	LinkSent = counter("serry_link_sent_bytes_total",
		"Bytes sent to other processes, by kind of link.", "link")
	LinkReconnects = counter("serry_link_reconnects_total",
		"Reconnections, by kind of link.", "link")
)

// table holds the metrics of a world in the order of their declaration.
var table []*Metric

// Table returns all metrics, in the order of the table.
func Table() []*Metric { return slices.Clone(table) }

func add(m *Metric) *Metric {
	m.desc = prometheus.NewDesc(m.Name, m.Help, m.Labels, nil)
	table = append(table, m)
	return m
}

func gauge(name, help string, labels ...string) *Metric {
	return add(&Metric{Name: name, Help: help, Type: prometheus.GaugeValue, Labels: labels})
}

func counter(name, help string, labels ...string) *Metric {
	return add(&Metric{Name: name, Help: help, Type: prometheus.CounterValue, Labels: labels})
}

func histogram(name, help string, labels ...string) *Metric {
	return add(&Metric{Name: name, Help: help, Type: prometheus.UntypedValue, Labels: labels})
}
