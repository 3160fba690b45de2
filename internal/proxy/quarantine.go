package proxy

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"time"

	"github.com/serry-project/serry/internal/proxy/failover"
)

const crashingCode = "request_crashes_instances"

// crashing puts a call that has reached Config.MaxCrashes into quarantine, and returns its error.
func (c *call) crashing(last *failure) *failure {
	fleet, digest := c.proxy.fleet, c.digest()
	fleet.decide(func(now time.Time) { fleet.quarantine.Add(now, digest) })
	f := c.crashError("this request")
	f.detail = last.Error() + "; --max-crashes sets the limit"
	return f
}

// rememberIfDeadly keeps the repetitions of a failed call from the last instance, if the call was kept from that.
func (c *call) rememberIfDeadly() {
	fleet, deadly := c.proxy.fleet, false
	fleet.decide(func(time.Time) { deadly = c.course.Deadly(false) })
	if deadly {
		digest := c.digest()
		fleet.decide(func(now time.Time) { fleet.deadly.Add(now, digest) })
	}
}

// quarantined returns the error of a call that equals one in quarantine, and otherwise nil.
func (c *call) quarantined() *failure {
	fleet, known, refused := c.proxy.fleet, false, false
	fleet.decide(func(now time.Time) { known = !fleet.quarantine.Empty(now) || !fleet.deadly.Empty(now) })
	if known {
		digest := c.digest()
		fleet.decide(func(now time.Time) {
			refused = fleet.quarantine.Holds(now, digest)
			if fleet.deadly.Holds(now, digest) {
				c.course.Inherit(now)
			}
		})
	}
	if !refused {
		return nil
	}
	c.proxy.metrics.rejections.WithLabelValues(crashingCode).Inc()
	return c.crashError("an equal request")
}

func (c *call) crashError(which string) *failure {
	f := fail(http.StatusInternalServerError, crashingCode,
		"instances have repeatedly died, hung or closed the connection while they had %s; it may be the cause, and is refused for %g minutes",
		which, failover.QuarantineTime.Minutes())
	f.own = true
	return f
}

func (c *call) digest() failover.Digest {
	hash, header := sha256.New(), c.http.Header
	fmt.Fprintf(hash, "%q %q %q ", c.api.path, header.Get("Authorization"), header.Get(anthropicKeyHeader))
	hash.Write(c.request.encode(nil, ""))
	return failover.Digest(hash.Sum(nil))
}
