package master

import (
	"github.com/serry-project/serry/internal/base/storeport"
	"github.com/serry-project/serry/store/internal/catalog"
)

func init() { storeport.Open = openWatch }

// watch implements storeport.Watch. It is bound to one leader, and fails once that leader's term has ended.
type watch struct {
	leader *leader
	watch  *catalog.Watch
}

func openWatch(master any, observe storeport.Observer) (storeport.Watch, error) {
	l, err := master.(*Master).leading()
	if err != nil {
		return nil, err
	}
	w := &watch{leader: l}
	if err := l.with(func(c *catalog.Catalog) { w.watch = c.NewWatch(observe) }); err != nil {
		return nil, err
	}
	return w, nil
}

func (w *watch) Scan() (done bool, err error) {
	err = w.leader.with(func(*catalog.Catalog) { done = w.watch.Scan() })
	return done, err
}

// Close ends the watch. It locks the catalog directly, because leader.with would skip the call while the lease in etcd is in doubt.
func (w *watch) Close() {
	w.leader.mu.Lock()
	defer w.leader.mu.Unlock()
	w.watch.End()
}
