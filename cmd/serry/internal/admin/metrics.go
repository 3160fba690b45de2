package admin

import (
	"net/http"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/observe/certmetric"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

func metricsHandler(all ...prometheus.Collector) http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(append(all, collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))...)
	return promhttp.HandlerFor(registry, promhttp.HandlerOpts{MaxRequestsInFlight: 8})
}

// samples sends the values of one scrape. Labels are pairs of a name and a value.
type samples chan<- prometheus.Metric

func (out samples) send(kind prometheus.ValueType, name, help string, value float64, labels []string) {
	var names, values []string
	for i := 0; i < len(labels); i += 2 {
		names, values = append(names, labels[i]), append(values, strings.ToValidUTF8(labels[i+1], "\ufffd"))
	}
	out <- prometheus.MustNewConstMetric(prometheus.NewDesc(name, help, names, nil), kind, value, values...)
}

func (out samples) gauge(name, help string, value int64, labels ...string) {
	out.send(prometheus.GaugeValue, name, help, float64(value), labels)
}

func (out samples) counter(name, help string, value uint64, labels ...string) {
	out.send(prometheus.CounterValue, name, help, float64(value), labels)
}

func one(b bool) int64 {
	if b {
		return 1
	}
	return 0
}

// poolCollector turns a master's status into metrics. A standby exports only its role.
type poolCollector struct{ status func() info.Pool }

func (poolCollector) Describe(chan<- *prometheus.Desc) {}

func (c poolCollector) Collect(ch chan<- prometheus.Metric) {
	out, pool := samples(ch), c.status()
	for _, role := range []string{"leader", "recovering", "stale", "standby"} {
		out.gauge("serry_store_role", "1 for the present role: leader, recovering, stale or standby.", one(role == pool.Role), "role", role)
	}
	if pool.Role != "standby" {
		poolMetrics(out, &pool)
		segmentMetrics(out, pool.Segments)
		diskMetrics(out, pool.Segments)
		mooncakeMetrics(out, &pool)
	}
}

func poolMetrics(out samples, p *info.Pool) {
	c := &p.Counters
	out.gauge("serry_store_leader_seconds", "Time for which this master has led.", int64(p.Uptime.Seconds()))
	out.gauge("serry_store_clients", "Connected clients.", p.Clients)
	out.gauge("serry_store_objects", "Objects in the pool.", p.Objects)
	out.gauge("serry_store_pinned_objects", "Objects by pin: soft or hard.", p.SoftPinned, "pin", "soft")
	out.gauge("serry_store_pinned_objects", "Objects by pin: soft or hard.", p.HardPinned, "pin", "hard")
	out.gauge("serry_store_under_replicated_objects", "Objects in memory or on block devices with fewer replicas than were asked for.", p.UnderReplicated)
	out.gauge("serry_store_extra_replicas", "Copies that hot objects have beyond those asked for.", p.ExtraReplicas)
	out.gauge("serry_store_extra_bytes", "Memory that extra replicas take.", p.ExtraBytes)
	out.gauge("serry_store_tombstones", "Removals that are recorded for segments that are away.", p.Tombstones)
	out.gauge("serry_store_index_bytes", "Memory of the master's index.", p.IndexBytes)
	out.gauge("serry_store_state_writable", "0 while writes of the master's state fail, or one has taken over 3 s.", one(p.StateError == ""))
	out.gauge("serry_store_refused_peers", "Peers of another protocol version that have tried to connect in the last 5 minutes.", int64(len(p.Refused)))
	out.counter("serry_store_version_refusals_total", "Connections refused for their protocol version.", c.VersionRefusals)
	out.counter("serry_store_drain_evictions_total", "Objects that the pool has lost to make room for drains.", c.DrainEvictions)
	out.counter("serry_store_puts_total", "Completed puts.", c.Puts)
	out.counter("serry_store_put_bytes_total", "Bytes of completed puts.", c.PutBytes)
	out.counter("serry_store_puts_refused_total", "Puts refused for lack of space or quota.", c.PutsRefused)
	out.counter("serry_store_puts_waited_total", "Put calls that waited for space.", c.PutsWaited)
	out.counter("serry_store_puts_contended_total", "Put calls that waited for another put of their keys.", c.PutsContended)
	out.counter("serry_store_puts_fenced_total", "Puts that their writers abandoned.", c.PutsFenced)
	for result, n := range map[string]uint64{"memory": c.MemoryHits, "disk": c.DiskHits, "miss": c.Misses} {
		out.counter("serry_store_gets_total", "Lookups for a read, by result: memory, disk or miss.", n, "result", result)
	}
	for result, n := range map[string]uint64{"hit": c.ExistsHits, "miss": c.ExistsMisses} {
		out.counter("serry_store_exists_total", "Tests for a key, by result: hit or miss.", n, "result", result)
	}
	out.counter("serry_store_usable_hits_total", "Hits of tests for keys that came before the first miss of their batch.", c.UsableHits)
	out.counter("serry_store_removes_total", "Removed keys.", c.Removes)
	for tier, n := range map[string]uint64{"memory": c.Evictions, "disk": c.DiskEvictions} {
		out.counter("serry_store_evictions_total", "Evicted objects, by tier: memory or disk.", n, "tier", tier)
	}
	out.counter("serry_store_replica_evictions_total", "Objects that lost a replica to a full segment, and kept another.", c.ReplicaEvictions)
	out.counter("serry_store_extras_made_total", "Extra replicas made for hot objects.", c.ExtrasMade)
	out.counter("serry_store_extras_dropped_total", "Extra replicas that gave their room away.", c.ExtrasDropped)
	out.counter("serry_store_evicted_bytes_total", "Bytes evicted from memory.", c.EvictedBytes)
	for reason, n := range map[string]uint64{"offload": c.Offloads, "promotion": c.Promotions, "restore": c.Restores} {
		out.counter("serry_store_stripe_copies_total",
			"Stripes copied, by reason: offload to a disk, promotion from one, or restore.", n, "reason", reason)
	}
	out.counter("serry_store_corrupt_copies_total", "Copies that did not match their checksum.", c.CorruptCopies)
	out.counter("serry_store_segments_given_up_total", "Segments that were away for too long, or had missed too many removals.", c.SegmentsGivenUp)
	d := &c.MountDrops
	for reason, n := range map[string]uint64{"removed": d.Removed, "unknown": d.Unknown, "surplus": d.Surplus, "invalid": d.Invalid} {
		out.counter("serry_store_mount_drops_total",
			"Copies dropped from segments that returned, by reason: removed, surplus, unknown or invalid.", n, "reason", reason)
	}
	if r := p.Recovery; r != nil {
		out.gauge("serry_store_recovery_pending_segments", "Segments that a recovering master still waits for.", int64(r.Segments-r.Mounted))
		out.gauge("serry_store_recovery_copies", "Copies that owners have reported to a recovering master.", r.Copies)
	}
	for _, t := range p.Tenants {
		out.gauge("serry_store_tenant_quota_bytes", "Quota of a tenant; 0 without a limit.", t.Quota, "tenant", t.Name)
		out.gauge("serry_store_tenant_used_bytes", "Memory of a tenant's objects, replicas included.", t.Used, "tenant", t.Name)
		out.gauge("serry_store_tenant_objects", "Objects of a tenant.", t.Objects, "tenant", t.Name)
	}
}

func segmentMetrics(out samples, segments []info.Segment) {
	states := map[string]int64{"ok": 0, "mounting": 0, "draining": 0, "slow": 0, "failing": 0, "away": 0}
	byName := map[[2]string]Usage{}
	for _, s := range segments {
		states[s.State]++
		if s.State != "away" {
			key := [2]string{s.Name, Tier(s.Disk)}
			u := byName[key]
			u.add(&s)
			byName[key] = u
		}
	}
	for state, n := range states {
		out.gauge("serry_store_segments", "Segments by state: ok, mounting, draining, slow, failing or away.", n, "state", state)
	}
	for key, u := range byName {
		labels := []string{"segment", key[0], "tier", key[1]}
		out.gauge("serry_store_capacity_bytes", "Size, by tier and segment, which is the owner's name.", u.Size, labels...)
		out.gauge("serry_store_used_bytes", "Used bytes, by tier and segment.", u.Used, labels...)
		out.gauge("serry_store_fragmented_bytes", "Memory that large objects cannot use, by tier and segment.", u.Fragmented, labels...)
		if key[1] == Tier(false) {
			out.gauge("segment_total_capacity_bytes", mooncakeHelp, u.Size, labels[:2]...)
			out.gauge("segment_allocated_bytes", mooncakeHelp, u.Used, labels[:2]...)
		}
	}
}

// diskMetrics exports one series for each disk path. It sums the segments by path, because a disk that is away may have the same labels as
// its replacement.
func diskMetrics(out samples, segments []info.Segment) {
	type sums struct {
		Usage
		failing bool
		errors  uint64
	}
	byPath := map[[2]string]sums{}
	for _, s := range segments {
		if s.Path == "" || s.State == "away" && s.Error == "" {
			continue
		}
		key := [2]string{s.Name, strings.ToValidUTF8(s.Path, "\ufffd")}
		x := byPath[key]
		x.failing, x.errors = x.failing || s.Error != "", x.errors+s.IOErrors
		if s.State != "away" {
			x.add(&s)
		}
		byPath[key] = x
	}
	for key, x := range byPath {
		labels := []string{"segment", key[0], "path", key[1]}
		out.gauge("serry_store_disk_failing", "1 while a disk fails its writes, or its owner runs without it.", one(x.failing), labels...)
		out.counter("serry_store_disk_errors_total", "Reads and writes of a disk that have failed since its owner started.", x.errors, labels...)
		out.gauge("serry_store_disk_capacity_bytes", "Size of a disk.", x.Size, labels...)
		out.gauge("serry_store_disk_used_bytes", "Used bytes of a disk.", x.Used, labels...)
	}
}

const mooncakeHelp = "Mooncake's name for a value of the serry_store metrics."

// mooncakeMetrics also exports some values under Mooncake's metric names, so that existing dashboards work.
func mooncakeMetrics(out samples, p *info.Pool) {
	memory, disk := Tiers(p.Segments)
	for name, value := range map[string]int64{
		"master_allocated_bytes": memory.Used, "master_total_capacity_bytes": memory.Size,
		"master_allocated_file_size_bytes": disk.Used, "master_total_file_capacity_bytes": disk.Size,
		"master_key_count": p.Objects, "master_soft_pin_key_count": p.SoftPinned, "master_active_clients": p.Clients,
		"mem_cache_nums_": memory.Copies, "file_cache_nums_": disk.Copies,
	} {
		out.gauge(name, mooncakeHelp, value)
	}
	c := &p.Counters
	hits := c.MemoryHits + c.DiskHits
	for name, value := range map[string]uint64{
		"master_put_start_requests_total": c.Puts + c.PutsRefused + c.PutsFenced, "master_put_start_failures_total": c.PutsRefused,
		"master_put_start_alloc_failures_total": c.PutsRefused, "master_put_start_discard_cnt": c.PutsFenced, "master_put_end_requests_total": c.Puts,
		"master_get_replica_list_requests_total": hits + c.Misses, "master_get_replica_list_failures_total": c.Misses,
		"master_exist_key_requests_total": c.ExistsHits + c.ExistsMisses, "master_remove_requests_total": c.Removes,
		"master_evicted_key_count": c.Evictions, "master_evicted_size_bytes": c.EvictedBytes,
		"mem_cache_hit_nums_": c.MemoryHits, "file_cache_hit_nums_": c.DiskHits, "valid_get_nums_": hits, "total_get_nums_": hits + c.Misses,
	} {
		out.counter(name, mooncakeHelp, value)
	}
	for _, t := range p.Tenants {
		out.gauge("mooncake_tenant_quota_requested_bytes", mooncakeHelp, t.Quota, "tenant_id", t.Name)
		out.gauge("mooncake_tenant_quota_effective_bytes", mooncakeHelp, t.Quota, "tenant_id", t.Name)
		out.gauge("mooncake_tenant_quota_charged_bytes", mooncakeHelp, t.Used, "tenant_id", t.Name)
	}
}

// ownerCollector exports the metrics of a client that contributes segments.
type ownerCollector struct{ client *store.Client }

func (ownerCollector) Describe(chan<- *prometheus.Desc) {}

func (c ownerCollector) Collect(ch chan<- prometheus.Metric) {
	out, sizes := samples(ch), map[bool]int64{false: 0, true: 0}
	out.gauge("serry_store_owner_connected", "1 while the master answers.", one(c.client.Connected()))
	for _, s := range c.client.Segments() {
		sizes[s.Disk()] += s.Size()
	}
	for disk, size := range sizes {
		out.gauge("serry_store_owner_capacity_bytes", "What this process contributes, by tier.", size, "tier", Tier(disk))
	}
}

// Owner returns the HTTP handler of a process that contributes segments. It serves /metrics, the transfer engine's metrics at
// /metrics/transfer, and /healthz.
func Owner(client *store.Client, certificate *keyfile.TLS) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", metricsHandler(ownerCollector{client}, certmetric.Of(certificate)))
	mux.Handle("GET /metrics/transfer", client.Engine().Metrics())
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) {
		switch problem := certificate.Problem(); {
		case problem != "": // a restart would lose the objects, and would not help
			_ = writeText(w, "degraded: "+problem+"\n")
		case client.Connected():
			_ = writeText(w, "ok\n")
		default:
			http.Error(w, "the master does not answer", http.StatusServiceUnavailable)
		}
	})
	return mux
}
