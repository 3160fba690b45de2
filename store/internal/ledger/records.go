package ledger

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Format is the version of the records:
//
//	pool              JSON: the format, the pool's ID, a bound on all versions, and the ranges of revisions that were skipped
//	revision          the revision of the last write, in decimal
//	quota/TENANT      bytes, in decimal
//	segment/ID        JSON: a segment, the version of the first wipe that it has missed, and the revision that a disk has confirmed
//	wipe/VERSION[/ID] JSON: a tenant and a pattern; with an ID, it applies to that segment alone
//	filter/ID/I/N     part I of N of the Bloom filter of an absent segment; without all parts, it may hold any key
//	keys/OWNER/SERIAL/I/N  part I of N of the Bloom filter of a keyLog; OWNER is the hash of its address
//	keys/OWNER/SERIAL      KeyHashes that were added to a keyLog, as little-endian 64-bit numbers
//	tombstones/SERIAL a stamp, and pairs of KeyHash and version, as little-endian 64-bit numbers
//
// Format 1 had a list of wipes in each segment's record. Load turns those into wipes with an ID. Release 0.2.0 ignores the records
// of keys and the path of a segment, and neither is needed to read a state safely.
const Format = 2

const (
	poolName        = "pool"
	revisionName    = "revision"
	quotaPrefix     = "quota/"
	segmentPrefix   = "segment/"
	wipePrefix      = "wipe/"
	filterPrefix    = "filter/"
	keysPrefix      = "keys/"
	tombstonePrefix = "tombstones/"
)

// poolRecord is the JSON of the journal record "pool".
type poolRecord struct {
	Format   int    `json:"format"`
	ID       string `json:"id"`
	Reserved uint64 `json:"reserved"`
	Gaps     []gap  `json:"gaps,omitempty"`
}

// segmentRecord is the JSON of a journal record "segment/ID".
type segmentRecord struct {
	Name   string `json:"name"`
	Engine string `json:"engine"`
	Disk   bool   `json:"disk"`
	Size   uint64 `json:"size"`
	Owner  []byte `json:"owner"`

	Path      string       `json:"path,omitempty"`
	Revision  uint64       `json:"revision,omitempty"`
	FirstWipe uint64       `json:"first_wipe,omitempty"`
	Wipes     []wipeRecord `json:"wipes,omitempty"` // only in format 1
}

// wipeRecord is the JSON of a journal record "wipe/VERSION".
type wipeRecord struct {
	Tenant  string `json:"tenant"`
	Pattern string `json:"pattern"`
	Version uint64 `json:"version,omitempty"` // only in format 1
}

func (l *Ledger) writeJSON(name string, record any) {
	value, _ := json.Marshal(record) // cannot fail for these types
	l.changes = append(l.changes, journal.Change{Name: name, Value: value})
}

func (l *Ledger) writePool() {
	l.writeJSON(poolName, poolRecord{Format, l.Pool.String(), l.reserved, l.revisions.gaps})
}

func (l *Ledger) writeQuota(tenant string, bytes int64) {
	c := journal.Change{Name: quotaPrefix + tenant}
	if bytes > 0 {
		c.Value = strconv.AppendInt(nil, bytes, 10)
	}
	l.changes = append(l.changes, c)
}

func (l *Ledger) writeSegment(s *Segment) {
	l.writeJSON(segmentPrefix+s.ID.String(), segmentRecord{
		Name: s.Name, Engine: s.Engine, Disk: s.Disk, Size: s.Size, Owner: s.Owner, Path: s.Path, Revision: s.revision, FirstWipe: s.firstWipe,
	})
}

// storeWipe adds a wipe, and also writes its journal record if write is set. It deletes the record of a wipe that this one makes obsolete.
func (l *Ledger) storeWipe(key wipeKey, version uint64, write bool) error {
	added, obsolete, err := l.wipes.add(key, version)
	if added != nil && write {
		l.writeJSON(added.name(), wipeRecord{Tenant: key.tenant, Pattern: key.pattern})
	}
	if obsolete != nil {
		l.changes = append(l.changes, journal.Change{Name: obsolete.name()})
	}
	return err
}

func partName(base string, part, parts int) string { return fmt.Sprintf("%s/%d/%d", base, part, parts) }

// writeParts writes a copy of a filter, and returns the names of its records.
func (l *Ledger) writeParts(base string, f Filter) (names []string) {
	parts := slices.Collect(slices.Chunk(slices.Clone(f), journal.MaxValue))
	for i, part := range parts {
		names = append(names, partName(base, i, len(parts)))
		l.changes = append(l.changes, journal.Change{Name: names[i], Value: part})
	}
	return names
}

// joinParts reassembles the filter whose first part is the record named first, and returns it with the names of its records. It returns nil
// if first is not a first part, or if a part is missing.
func joinParts(first string, records map[string][]byte) (base string, f Filter, names []string) {
	at := strings.LastIndex(first, "/0/")
	if at < 0 {
		return "", nil, nil
	}
	parts, _ := strconv.Atoi(first[at+len("/0/"):])
	for i := range parts {
		name := partName(first[:at], i, parts)
		if len(records[name]) == 0 {
			return "", nil, nil
		}
		f, names = append(f, records[name]...), append(names, name)
	}
	return first[:at], f, names
}

func (l *Ledger) deleteRecords(names []string) {
	for _, name := range names {
		l.changes = append(l.changes, journal.Change{Name: name})
	}
}

// writeFilter stores the filter of a segment. It overwrites any stored filter, which has the same size and a subset of the keys.
func (l *Ledger) writeFilter(s *Segment) {
	s.stored = l.writeParts(filterPrefix+s.ID.String(), s.filter)
}

func (l *Ledger) deleteFilter(s *Segment) {
	l.deleteRecords(s.stored)
	s.stored = nil
}

// Load builds a new master's ledger from the journal's records. All segments start as absent. Without records, it creates a new pool. The
// ledger's changes must be durable before any version is used.
func Load(records map[string][]byte) (*Ledger, error) {
	l := &Ledger{Pool: protocol.NewID(), Quotas: map[string]int64{}, segments: map[protocol.ID]*Segment{}, logs: map[string]*keyLog{}, MaxTombstones: maxTombstones}
	if len(records) > 0 {
		if err := l.decodePool(records[poolName]); err != nil {
			return nil, err
		}
		var err error
		if l.next, err = l.revisions.start(records[revisionName], l.next); err != nil {
			return nil, fmt.Errorf("the record %q is malformed: %w", revisionName, err)
		}
	}
	l.reserved = l.next + versionBlock
	l.writePool() // first, so that an earlier release refuses a state that is partly migrated
	names := slices.Sorted(maps.Keys(records))
	for _, name := range names {
		if err := l.decode(name, records[name]); err != nil {
			return nil, fmt.Errorf("the record %.100q is malformed: %w", name, err)
		}
	}
	l.loadFilters(names, records)
	l.loadLogs(names, records)
	return l, nil
}

func parseID(text string) (protocol.ID, error) {
	b, err := hex.DecodeString(text)
	if err != nil || len(b) != len(protocol.ID{}) {
		return protocol.ID{}, errors.New("not an ID")
	}
	return protocol.ID(b), nil
}

func (l *Ledger) decodePool(value []byte) (err error) {
	var r poolRecord
	err = json.Unmarshal(value, &r)
	if r.Format > Format {
		return fmt.Errorf("it has format %d, and this release reads formats up to %d; use a later release", r.Format, Format)
	}
	if err == nil {
		l.next, l.revisions.gaps = r.Reserved, r.Gaps
		l.Pool, err = parseID(r.ID)
	}
	if err != nil {
		return fmt.Errorf("the record %q is missing or malformed: %w", poolName, err)
	}
	return nil
}

func (l *Ledger) decode(name string, value []byte) (err error) {
	switch kind, rest, _ := strings.Cut(name, "/"); kind + "/" {
	case quotaPrefix:
		l.Quotas[rest], err = strconv.ParseInt(string(value), 10, 64)
	case segmentPrefix:
		err = l.decodeSegment(rest, value)
	case wipePrefix:
		err = l.decodeWipe(rest, value)
	case tombstonePrefix:
		var serial uint64
		serial, err = strconv.ParseUint(rest, 16, 64)
		if err == nil && !l.tombstones.decode(serial, value) {
			err = errors.New("wrong length")
		}
	}
	return err
}

func (l *Ledger) decodeSegment(name string, value []byte) error {
	var r segmentRecord
	id, err := parseID(name)
	if err = errors.Join(err, json.Unmarshal(value, &r)); err != nil {
		return err
	}
	s := &Segment{ID: id, MountInfo: protocol.MountInfo{Name: r.Name, Engine: r.Engine, Disk: r.Disk, Size: r.Size}, Owner: r.Owner, absent: true}
	s.Path, s.revision, s.firstWipe = r.Path, r.Revision, r.FirstWipe
	l.segments[id], l.absent = s, append(l.absent, s)
	if len(r.Wipes) == 0 {
		return nil
	}
	s.firstWipe = r.Wipes[0].Version
	for _, w := range r.Wipes {
		if err := l.storeWipe(wipeKey{w.Tenant, w.Pattern, id}, w.Version, true); err != nil {
			return err
		}
		s.firstWipe = min(s.firstWipe, w.Version)
	}
	l.writeSegment(s)
	return nil
}

func (l *Ledger) decodeWipe(name string, value []byte) error {
	var r wipeRecord
	var only protocol.ID
	number, segment, restricted := strings.Cut(name, "/")
	version, err := strconv.ParseUint(number, 16, 64)
	if restricted && err == nil {
		only, err = parseID(segment)
	}
	if err = errors.Join(err, json.Unmarshal(value, &r)); err != nil {
		return err
	}
	return l.storeWipe(wipeKey{r.Tenant, r.Pattern, only}, version, false)
}

// loadFilters joins the parts of each complete filter, and deletes all other parts.
func (l *Ledger) loadFilters(names []string, records map[string][]byte) {
	used := map[string]bool{}
	for _, name := range names {
		if !strings.HasPrefix(name, filterPrefix) {
			continue
		}
		base, filter, parts := joinParts(name, records)
		id, _ := parseID(strings.TrimPrefix(base, filterPrefix))
		if s := l.segments[id]; s != nil && s.filter == nil {
			s.filter, s.stored = filter, parts
			for _, part := range parts {
				used[part] = true
			}
		}
	}
	for _, name := range names {
		if strings.HasPrefix(name, filterPrefix) && !used[name] {
			l.changes = append(l.changes, journal.Change{Name: name})
		}
	}
}
