// Package plan chooses how an operation is done.
package plan

// Costs is what a host has measured of itself. All are nanoseconds.
type Costs struct {
	Hop     float64 `json:"hop"`     // until a word that one core has stored is seen by another that spins
	Switch  float64 `json:"switch"`  // to give a core to another process that waits for it
	Copy    float64 `json:"copy"`    // a byte, copied in the last-level cache
	Reduce  float64 `json:"reduce"`  // a byte of one source, summed as f32 there
	Latency float64 `json:"latency"` // of a small frame over TCP, besides Message
	Message float64 `json:"message"` // that a rank spends to send one small frame and to receive one
	Byte    float64 `json:"byte"`    // and on each byte more, sent and received
	Wire    float64 `json:"wire"`    // a byte on the host's network interface, which its ranks share; 0: it sets no limit
}
