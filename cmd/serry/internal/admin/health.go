package admin

import (
	"fmt"
	"net/http"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/store/info"
)

func (s *Server) status(w http.ResponseWriter, _ *http.Request) error {
	return writeJSON(w, struct {
		info.Pool
		CertificateError string `json:"certificate_error,omitempty"`
	}{s.master.Status(), s.certificate.Problem()})
}

// haState returns a master's role and state in Mooncake's terms.
func haState(pool *info.Pool) (role, state string) {
	switch pool.Role {
	case "standby":
		return "standby", "standby"
	case "recovering":
		return "leader", "recovering"
	case "stale": // Mooncake has no such state
		return "stale", "stale"
	}
	return "leader", "serving"
}

// leaderAddress returns the leader's address, or nil on a standby, which does not track the leader.
func leaderAddress(pool *info.Pool) any {
	if pool.Role == "standby" {
		return nil
	}
	return pool.Address
}

func (s *Server) health(w http.ResponseWriter, _ *http.Request) error {
	body := healthOf(s.master.Status())
	if problem := s.certificate.Problem(); problem != "" {
		body["certificate_error"] = problem
		if body["status"] == "ok" {
			body["status"] = "degraded"
		}
	}
	return writeJSON(w, body)
}

func healthOf(pool info.Pool) fields {
	role, state := haState(&pool)
	body := fields{"status": "ok", "role": role, "ha_state": state, "service_ready": state == "serving",
		"leader_address": leaderAddress(&pool), "view_version": nil}
	switch { // the HTTP status is 200 in all these cases, because a restart would not help
	case role == "stale":
		body["status"] = role
	case pool.StateError != "":
		body["status"], body["state_error"] = "degraded", pool.StateError
	}
	if pool.Recovery != nil {
		body["recovery"] = pool.Recovery
	}
	var failing []fields
	for _, s := range pool.Segments {
		if s.Error != "" {
			failing = append(failing, fields{"segment": s.Name, "path": s.Path, "error": s.Error})
		}
	}
	if len(failing) > 0 && role != "stale" {
		body["status"], body["failing_disks"] = "degraded", failing
	}
	if len(pool.Refused) > 0 {
		body["refused_peers"] = len(pool.Refused)
	}
	return body
}

func (s *Server) role(w http.ResponseWriter, _ *http.Request) error {
	pool := s.master.Status()
	role, _ := haState(&pool)
	return writeText(w, role)
}

func (s *Server) haStatus(w http.ResponseWriter, _ *http.Request) error {
	pool := s.master.Status()
	_, state := haState(&pool)
	return writeText(w, state)
}

func (s *Server) leader(w http.ResponseWriter, _ *http.Request) error {
	pool := s.master.Status()
	return writeJSON(w, fields{"present": leaderAddress(&pool) != nil, "leader_address": leaderAddress(&pool), "view_version": nil})
}

func (s *Server) summary(w http.ResponseWriter, _ *http.Request) error {
	pool := s.master.Status()
	role, state := haState(&pool)
	memory, disk := Tiers(pool.Segments)
	return writeText(w, fmt.Sprintf("role=%s, state=%s, service_ready=%t, master={Mem Storage: %s / %s | SSD Storage: %s / %s | "+
		"Keys: %d (soft-pinned: %d) | Clients: %d | Evictions: %d}", role, state, state == "serving", bytesize.Text(memory.Used), bytesize.Text(memory.Size),
		bytesize.Text(disk.Used), bytesize.Text(disk.Size), pool.Objects, pool.SoftPinned, pool.Clients, pool.Counters.Evictions))
}
