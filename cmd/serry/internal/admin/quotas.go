package admin

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

func quotaFields(t info.Tenant) fields {
	return fields{"tenant_id": t.Name, "requested_quota_bytes": t.Quota, "effective_quota_bytes": t.Quota, "charged_bytes": t.Used,
		"admission_closed": false, "over_quota": t.Quota > 0 && t.Used > t.Quota, "has_explicit_policy": t.Quota > 0}
}

func findTenant(pool *info.Pool, name string) (info.Tenant, error) {
	at := slices.IndexFunc(pool.Tenants, func(t info.Tenant) bool { return t.Name == name })
	if at < 0 {
		return info.Tenant{Name: name}, store.ErrNotFound
	}
	return pool.Tenants[at], nil
}

func (s *Server) getQuotas(w http.ResponseWriter, r *http.Request) error {
	pool, err := leading(s.master)
	if err != nil {
		return err
	}
	if name := r.URL.Query().Get("tenant_id"); name != "" {
		t, err := findTenant(&pool, name)
		if err != nil {
			return err
		}
		return writeJSON(w, fields{"success": true, "data": quotaFields(t)})
	}
	all := []fields{}
	for _, t := range pool.Tenants {
		all = append(all, quotaFields(t))
	}
	return writeJSON(w, fields{"success": true, "data": all})
}

func (s *Server) setQuota(r *http.Request, bytes int64) (tenant string, err error) {
	query, err := parameters(r, "tenant_id")
	if err != nil {
		return "", err
	}
	tenant = query.Get("tenant_id")
	if tenant == "" {
		return "", invalid("want ?tenant_id=NAME")
	}
	return tenant, s.master.SetQuota(r.Context(), tenant, bytes)
}

func (s *Server) putQuota(w http.ResponseWriter, r *http.Request) error {
	var request struct {
		Bytes json.RawMessage `json:"requested_quota_bytes"`
	}
	warnings, err := readJSON(w, r, &request, "requested_quota_bytes")
	if err != nil {
		return err
	}
	bytes, ok := bytesize.Parse(strings.Trim(string(request.Bytes), `"`))
	if !ok || bytes < 1 {
		return invalid(`requested_quota_bytes: want at least 1 byte, as a number or a size such as "4GB"; DELETE removes a quota`)
	}
	name, err := s.setQuota(r, bytes)
	if err != nil {
		return err
	}
	pool := s.master.Status()
	t, _ := findTenant(&pool, name)
	t.Quota = bytes
	return writeJSON(w, withWarnings(fields{"success": true, "data": quotaFields(t)}, warnings))
}

func (s *Server) deleteQuota(w http.ResponseWriter, r *http.Request) error {
	if _, err := s.setQuota(r, 0); err != nil {
		return err
	}
	return writeJSON(w, fields{"success": true, "data": nil})
}
