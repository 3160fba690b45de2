package master

import (
	"context"

	"github.com/serry-project/serry/store/internal/journal"
)

// LeadWith makes the master start again, with the given journal.
func (m *Master) LeadWith(j journal.Journal) error {
	if err := m.leader.Swap(nil).close(); err != nil {
		return err
	}
	return m.lead(context.Background(), j)
}
