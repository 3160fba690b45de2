package mesh

import (
	"fmt"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/transport/rails"
)

// openRails opens the RDMA ports and returns their measured costs, or the zero value if there are no usable ports.
func (m *Mesh) openRails() (_ plan.RDMACosts, err error) {
	m.rails, err = rails.Open(m.cfg.Links, "", m.log)
	if m.rails == nil {
		return plan.RDMACosts{}, err
	}
	c, err := m.rails.Measure()
	if err != nil && m.rails.Forced() {
		return plan.RDMACosts{}, fmt.Errorf("RDMA is forced, and cannot be used: %w", err)
	}
	if err != nil {
		m.log.Warn("RDMA is not available; using TCP between hosts", "reason", err)
		m.rails.Close()
		m.rails = nil
		return plan.RDMACosts{}, nil
	}
	return plan.RDMACosts(c), nil
}
