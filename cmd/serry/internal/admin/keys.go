package admin

import (
	"bufio"
	"cmp"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
)

// maxObjects is the most objects that one answer describes.
const maxObjects = 1000

func tenantOf(query url.Values) string { return cmp.Or(query.Get("tenant_id"), "default") }

// objects answers the key search of the status page.
func (s *Server) objects(w http.ResponseWriter, r *http.Request) error {
	query := r.URL.Query()
	limit, err := strconv.Atoi(cmp.Or(query.Get("limit"), "100"))
	if err != nil || limit < 1 || limit > maxObjects {
		return invalid("limit %q: want a number from 1 to %d", query.Get("limit"), maxObjects)
	}
	found, more := []Object{}, false
	for o, err := range s.master.List(r.Context(), tenantOf(query), query.Get("pattern")) {
		if err != nil {
			return err
		}
		more = len(found) == limit
		if more {
			break
		}
		if o, err = s.master.Stat(r.Context(), tenantOf(query), o.Key); err == nil {
			found = append(found, Show(o))
		} else if !errors.Is(err, store.ErrNotFound) {
			return err
		}
	}
	slices.SortFunc(found, func(a, b Object) int { return strings.Compare(a.Key, b.Key) })
	return writeJSON(w, fields{"success": true, "data": found, "more": more})
}

// descriptors returns the copies in one tier as Mooncake's buffer descriptors. The address is an offset in the segment.
func descriptors(o *info.Object, disk bool) []fields {
	all := []fields{}
	for _, c := range o.Copies {
		if c.Disk == disk {
			all = append(all, fields{"size_": c.Size, "buffer_address_": c.Offset, "protocol_": "tcp", "transport_endpoint_": c.Address})
		}
	}
	return all
}

func (s *Server) queryKey(w http.ResponseWriter, r *http.Request) error {
	query := r.URL.Query()
	if query.Get("key") == "" {
		return store.ErrNotFound
	}
	o, err := s.master.Stat(r.Context(), tenantOf(query), query.Get("key"))
	if err != nil {
		return err
	}
	return writeJSON(w, fields{"success": true, "data": descriptors(&o, false)})
}

func (s *Server) queryKeys(w http.ResponseWriter, r *http.Request) error {
	query := r.URL.Query()
	keys := strings.FieldsFunc(query.Get("keys"), func(r rune) bool { return r == ',' })
	if len(keys) == 0 || len(keys) > maxObjects {
		return invalid("want 1 to %d keys, as in ?keys=a,b", maxObjects)
	}
	if _, err := leading(s.master); err != nil {
		return err
	}
	data := fields{}
	for _, key := range keys {
		o, err := s.master.Stat(r.Context(), tenantOf(query), key)
		entry := fields{"ok": err == nil, "error": nil, "values": nil, "disk_values": nil, "local_disk_values": nil, "nof_values": nil}
		data[key] = entry
		if err != nil {
			entry["error"] = classify(err).text
			continue
		}
		entry["values"] = descriptors(&o, false)
		if onDisk := descriptors(&o, true); len(onDisk) > 0 {
			entry["local_disk_values"] = onDisk
		}
	}
	return writeJSON(w, fields{"success": true, "data": data})
}

func (s *Server) allKeys(w http.ResponseWriter, r *http.Request) error {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	out, begun := bufio.NewWriter(w), false
	for o, err := range s.master.List(r.Context(), tenantOf(r.URL.Query()), "") {
		if err != nil && !begun {
			return err
		}
		begun = true
		if err == nil {
			_, err = out.WriteString(KeyText(o.Key) + "\n")
		}
		if err != nil {
			panic(http.ErrAbortHandler) // The client must not take a part of the list for all of it.
		}
	}
	_ = out.Flush()
	return nil
}

// removeAll empties one tenant, or all of them if none is named.
func (s *Server) removeAll(w http.ResponseWriter, r *http.Request) error {
	query, err := parameters(r, "force", "tenant_id")
	if err != nil {
		return err
	}
	force, err := strconv.ParseBool(cmp.Or(query.Get("force"), "false"))
	if err != nil {
		return invalid("force %q: want true or false", query.Get("force"))
	}
	pool, err := leading(s.master)
	if err != nil {
		return err
	}
	tenants := []string{tenantOf(query)}
	for _, t := range pool.Tenants {
		if query.Get("tenant_id") == "" && t.Name != tenants[0] {
			tenants = append(tenants, t.Name)
		}
	}
	removed := 0
	for _, tenant := range tenants {
		n, err := s.master.RemoveMatching(r.Context(), tenant, "", !force)
		removed += n
		if err != nil {
			return err
		}
	}
	return writeJSON(w, fields{"success": true, "removed_count": removed})
}
