// Package proof is a test suite for the core guarantees, with real processes. Ranks run a varied program, and one is killed at each fault
// point. The tests compare the survivors' outcomes, members, epochs and bits with each other, and with the expected results.
package proof
