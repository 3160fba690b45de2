// Package chaos runs ranks as real processes through a program that is drawn from a seed. It injects faults into the processes, their hosts
// and the network, and checks with package history that every promise was kept. It implements serry chaos, and the tests in
// cmd/serry/internal/proof use it.
package chaos

import "errors"

// CalmSteps is the number of steps after which a rank reports how often it has reached each fault point.
const CalmSteps = 10

// ErrNoFaultpoints means that this binary was built without fault points.
var ErrNoFaultpoints = errors.New("chaos: killing ranks at named points needs a binary with fault points: run go build -tags faultpoint -o serry-faultpoint ./cmd/serry, then pass --faultpoint ./serry-faultpoint")
